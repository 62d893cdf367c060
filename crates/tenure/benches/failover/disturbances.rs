//! Causes disturbances that can look like a node failure although no node dies. Checks that no feed loses its client
//! connection as a result.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::Path,
    process::Command,
    thread::available_parallelism,
    time::{Duration, Instant},
};

use tenure_document::moment::Moment;
use tenure_fleet::fleet::Fleet;
use tokio::{task::JoinSet, time::sleep};

use crate::{VICTIMS, support::cluster::Bed};

/// Number of busy threads per CPU core, enough to leave each node only a small share of the CPU.
const BUSY_THREADS_PER_CORE: usize = 4;
/// Number of bytes written between two `fsync` calls.
const BLOCK_BYTES: usize = 1 << 20;
/// Time for which a node is frozen. It is shorter than the session TTL (5 s), so the node keeps its session.
const FREEZE_PERIOD: Duration = Duration::from_secs(3);
/// Time to wait after a disturbance. It is longer than the session TTL, so any node wrongly considered dead has been
/// replaced by then.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(6);

/// Overloads the CPU and disk for `length`, freezes one node of each kind, and resets all connections between nodes.
pub(crate) async fn disturb(bed: &mut Bed, length: Duration) {
    let since = bed.server.now();
    storm(bed.fleet.dir(), length).await;
    assert_no_reader_changed(bed, since, &format!("{length:?} of CPU and disk overload")).await;
    for victim in VICTIMS {
        // Record the time before choosing the node to freeze. `find` may freeze a leader while it chooses, and the
        // check below must cover that freeze too.
        let since = bed.server.now();
        let node = victim.find(bed).await;
        bed.fleet.freeze(node).expect("the process is stopped");
        sleep(FREEZE_PERIOD).await;
        bed.fleet.thaw(node).expect("the process goes on");
        assert_no_reader_changed(bed, since, &format!("SIGSTOP of {victim:?} for {FREEZE_PERIOD:?}")).await;
    }
    let since = bed.server.now();
    let reset = reset_connections(&bed.fleet);
    assert_no_reader_changed(bed, since, &format!("{reset} connections between nodes reset")).await;
}

/// Asserts that no feed has lost a client connection after `since`, and prints how many have.
async fn assert_no_reader_changed(bed: &mut Bed, since: Moment, what: &str) {
    sleep(OBSERVATION_PERIOD).await;
    let changed = bed.left_since(since).len();
    println!("{what}: {changed} feeds changed their reader");
    assert_eq!(changed, 0, "feeds changed their reader although no node died");
    bed.even().await;
}

/// Keeps all CPU cores and the disk that holds `dir` busy for `length`.
async fn storm(dir: &Path, length: Duration) {
    let end = Instant::now() + length;
    let mut work: JoinSet<io::Result<()>> = JoinSet::new();
    for _ in 0..BUSY_THREADS_PER_CORE * available_parallelism().map_or(2, usize::from) {
        work.spawn_blocking(move || {
            while Instant::now() < end {}
            Ok(())
        });
    }
    for name in ["storm1", "storm2"] {
        let path = dir.join(name);
        work.spawn_blocking(move || write_and_sync(&path, end));
    }
    while let Some(done) = work.join_next().await {
        done.expect("the load thread does not panic").expect("the write succeeds");
    }
}

fn write_and_sync(path: &Path, end: Instant) -> io::Result<()> {
    let (file, block) = (File::create(path)?, vec![7_u8; BLOCK_BYTES]);
    while Instant::now() < end {
        // Always write at the same offset, to keep the disk busy without filling it.
        file.write_all_at(&block, 0)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Resets only the connections to the nodes' peer addresses, and returns their number.
fn reset_connections(fleet: &Fleet) -> usize {
    let peers: Vec<String> = fleet.all().map(|node| format!("dst {}", fleet.plan_of(node).peer)).collect();
    let ss = Command::new("ss").args(["-K", "-t", "-n", "-H", &peers.join(" or ")]).output();
    let ss = ss.expect("ss, which resets connections, can be run");
    let reset = String::from_utf8_lossy(&ss.stdout).lines().count();
    let stderr = String::from_utf8_lossy(&ss.stderr);
    assert!(reset > 0, "ss -K reset no connections; it requires root and kernel support: {}", stderr.trim());
    reset
}
