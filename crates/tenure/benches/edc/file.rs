//! Pushes a large binary file through one replica of each data plane.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use tenure_testbed::server::Postgres;

use crate::{
    harness::{
        self,
        contestants::CURRENT,
        cpu,
        results::{Goal, Results},
    },
    replicas::{Payload, Product, Replicas},
    rig::endpoints::{self, Endpoints, FILE_TYPE},
    support::cluster::until,
};

const EDC: &str = "EDC";
const TOTAL_TIME: &str = "seconds from the start request to the last byte";
const COPY_TIME: &str = "seconds from the request at the source to the last byte";
const CPU_TIME: &str = "CPU seconds of the data plane's process";
const PEAK_MEMORY: &str = "peak resident memory of the process since its start, in MiB";
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1800);

pub(crate) async fn measure(dir: &Path, postgres: &Postgres, endpoints: &Endpoints) {
    let megabytes = harness::positive("TENURE_BENCH_MEGABYTES", 1000);
    let bytes = megabytes as u64 * 1_000_000;
    let (checksum, mut results) = (endpoints::checksum(bytes), Results::default());
    let mut contestants = [
        (CURRENT, Replicas::start(Product::Tenure, 1, dir, postgres, endpoints).await),
        (EDC, Replicas::start(Product::Edc, 1, dir, postgres, endpoints).await),
    ];
    // Round 0 is not recorded. It lets the JVM compile its code.
    for round in 0..=harness::rounds() {
        for (contestant, replicas) in &mut contestants {
            let name = format!("{contestant}-{round}").to_lowercase();
            let figures = push(replicas, endpoints, &name, bytes, &checksum).await;
            if round > 0 {
                results.record(contestant, &figures);
            }
        }
        contestants.reverse();
    }
    let goals = [(TOTAL_TIME, 1.0), (COPY_TIME, 1.0), (PEAK_MEMORY, 0.25)];
    let title = format!("a file of {megabytes} MB through HttpData-PUSH; every copy had the SHA-256 {checksum}");
    results.print(&title, &goals.map(|(figure, ratio)| (figure, Goal::MaxRatio(ratio, EDC))));
}

async fn push(
    replicas: &mut Replicas<'_>,
    endpoints: &Endpoints,
    name: &str,
    bytes: u64,
    checksum: &str,
) -> [(&'static str, f64); 4] {
    let process = replicas.process_id(0);
    endpoints.release(name);
    let (start, cpu_before) = (Instant::now(), cpu::of_process(process));
    replicas.push(0, name, Payload::File(bytes)).await;
    let is_reported = |end| !endpoints.deliveries(&format!("control/transferprocess/{name}/{end}")).is_empty();
    until("the transfer ends", TRANSFER_TIMEOUT, async || is_reported("complete") || is_reported("fail")).await;
    let cpu = cpu::of_process(process) - cpu_before;

    let deliveries = endpoints.deliveries(name);
    let [delivery] = &deliveries[..] else { panic!("{name} arrived {} times", deliveries.len()) };
    assert_eq!(delivery.checksum.as_deref(), Some(checksum), "{name}: {} bytes arrived", delivery.bytes);
    assert_eq!(delivery.headers["content-type"], format!("{FILE_TYPE}{name}"));
    [
        (TOTAL_TIME, (delivery.at - start).as_secs_f64()),
        (COPY_TIME, (delivery.at - endpoints.reads(name)[0].at).as_secs_f64()),
        (CPU_TIME, cpu.as_secs_f64()),
        (PEAK_MEMORY, peak_mebibytes(process)),
    ]
}

fn peak_mebibytes(process: u32) -> f64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("the status of the process");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the process is alive");
    peak.trim_end_matches("kB").trim().parse::<f64>().expect("a number") / 1024.0
}
