//! Compares a node that runs only standbys with the node that holds the same flows, over the same period.

#[allow(dead_code, reason = "the benchmarks use the other functions")]
#[path = "../../../../benches/harness/cpu.rs"]
mod cpu;

use std::{
    collections::BTreeMap,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tenure_testbed::{
    proxy::{FaultProxy, Towards},
    size::size,
};
use tokio::time::sleep;

use super::{ContinuityBed, Mode, Variant};
use crate::support::cluster::figure;

const HOLDER: usize = 1;
const STANDBY: usize = 2;
const RATE: f64 = 20.0;
const MAX_CPU_RATIO: f64 = 0.5;
/// With fewer feeds, a node uses much of its CPU time for other work, so the ratio is not checked.
const MIN_FEEDS_FOR_RATIO: usize = 100;

/// Returns the bytes that each open connection to a port has carried in both directions, by the client's address.
fn traffic_of(port: u16) -> BTreeMap<String, u64> {
    let sockets = Command::new("ss").args(["-HtinO", "state", "established", &format!("sport = :{port}")]).output();
    let bytes = |field: &str| match field.split_once(':')? {
        ("bytes_acked" | "bytes_received", count) => count.parse::<u64>().ok(),
        _ => None,
    };
    let connection = |line: &str| {
        let mut fields = line.split_whitespace().skip(3);
        Some((fields.next()?.to_owned(), fields.filter_map(bytes).sum()))
    };
    String::from_utf8_lossy(&sockets.expect("ss runs").stdout).lines().filter_map(connection).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_uses_at_most_half_as_much_cpu_as_the_holder() {
    let variants = Variant::each(&[Mode::Standby], size(4, 100) / 2);
    // The long form outlasts the default window, so that it includes the cost of discarding old records.
    let period = Duration::from_secs(size(3, 120) as u64);
    let mut bed = ContinuityBed::without_flows(&["server", "worker"], variants, RATE).await;
    let sent = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&sent);
    let proxy = FaultProxy::scripted(bed.live.bed.postgres.port(), move |link| {
        loop {
            let (towards, bytes) = link.receive()?;
            // The message `X` only closes a connection, which the node may still have from its time as a holder.
            if towards == Towards::Server && bytes != b"X\0\0\0\x04" {
                counter.fetch_add(bytes.len(), Ordering::Relaxed);
            }
            link.send(towards, &bytes)?;
        }
    });
    let proxied = proxy.url(&bed.live.bed.url);
    let direct = std::mem::replace(&mut bed.live.bed.url, proxied);
    bed.add_node("worker").await;
    bed.live.bed.url = direct;
    bed.run().await;
    bed.gather_on("n2").await;
    bed.checkpoint().await;

    let processes = [HOLDER, STANDBY].map(|node| bed.live.bed.fleet.process(node).expect("a process").id());
    let (cpu_before, sent_before) = (processes.map(cpu::of_process), sent.load(Ordering::Relaxed));
    let api = bed.live.bed.fleet.plan_of(STANDBY).api.port();
    let traffic_before = traffic_of(api);
    sleep(period).await;
    let growth = |(client, bytes): (String, u64)| bytes - traffic_before.get(&client).unwrap_or(&0);
    let traffic = traffic_of(api).into_iter().map(growth).sum::<u64>();
    let per_record = traffic as f64 / (bed.variants.len() as f64 * RATE * period.as_secs_f64());
    let [holder, standby] = [0, 1].map(|node| cpu::of_process(processes[node]).saturating_sub(cpu_before[node]));
    let (ratio, bytes) = (standby.div_duration_f64(holder), sent.load(Ordering::Relaxed) - sent_before);
    figure(format!(
        "{} feeds of {RATE} records per second for {period:?}: the holder used {holder:.2?} of CPU time and the \
         standby {standby:.2?}, a ratio of {ratio:.2}; the two nodes exchanged {per_record:.0} bytes per record; \
         the standby sent {bytes} bytes to the database",
        bed.variants.len()
    ));
    bed.assert_complete("the same feeds").await;
    assert_eq!(bytes, 0);
    assert!(traffic > 0, "the holder announces its commits to the standby");
    assert!(bed.variants.len() < MIN_FEEDS_FOR_RATIO || ratio <= MAX_CPU_RATIO);
}
