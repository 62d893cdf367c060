//! Nobody dies, but it may look like it: no feed is to change its reader for that.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::Path,
    process::Command,
    thread::available_parallelism,
    time::{Duration, Instant},
};

use tenure_core::moment::Moment;
use tenure_fleet::fleet::Fleet;
use tokio::{task::JoinSet, time::sleep};

use crate::{VICTIMS, support::cluster::Bed};

/// Busy threads for each processor, so that a node gets a small share of it.
const BUSY_PER_CORE: usize = 4;
/// How much is written between two waits for the disk.
const BLOCK: usize = 1 << 20;
/// Shorter than a session (5 s), which such a node therefore keeps.
const FREEZE: Duration = Duration::from_secs(3);
/// Longer than a session: whoever was taken for dead has been replaced by then.
const AFTERMATH: Duration = Duration::from_secs(6);

/// A storm of that length, a frozen node of each kind, and all connections between nodes reset.
pub(crate) async fn disturb(bed: &mut Bed, length: Duration) {
    let since = bed.server.now();
    storm(bed.fleet.dir(), length).await;
    account(bed, since, &format!("{length:?} of busy processors and disks")).await;
    for victim in VICTIMS {
        // Before the choice, which may freeze a leader itself.
        let since = bed.server.now();
        let node = victim.find(bed).await;
        bed.fleet.freeze(node).expect("the process is stopped");
        sleep(FREEZE).await;
        bed.fleet.thaw(node).expect("the process goes on");
        account(bed, since, &format!("SIGSTOP of {victim:?} for {FREEZE:?}")).await;
    }
    let since = bed.server.now();
    let reset = reset_connections(&bed.fleet);
    account(bed, since, &format!("{reset} connections between nodes reset")).await;
}

/// Prints how many feeds changed their reader since then: none may have.
async fn account(bed: &mut Bed, since: Moment, what: &str) {
    sleep(AFTERMATH).await;
    let changed = bed.left_since(since).len();
    println!("{what}: {changed} feeds changed their reader");
    assert_eq!(changed, 0, "nobody had died");
    bed.even().await;
}

/// Keeps all processors busy, and the disk of that directory.
async fn storm(dir: &Path, length: Duration) {
    let end = Instant::now() + length;
    let mut work: JoinSet<io::Result<()>> = JoinSet::new();
    for _ in 0..BUSY_PER_CORE * available_parallelism().map_or(2, usize::from) {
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
        done.expect("it ends by itself").expect("the disk takes what is written");
    }
}

fn write_and_sync(path: &Path, end: Instant) -> io::Result<()> {
    let (file, block) = (File::create(path)?, vec![7_u8; BLOCK]);
    while Instant::now() < end {
        // Always to the same place: the disk is to be busy, not full.
        file.write_all_at(&block, 0)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Resets every connection to a node's peer address, and no other. Gives how many there were.
fn reset_connections(fleet: &Fleet) -> usize {
    let peers: Vec<String> = fleet.all().map(|node| format!("dst {}", fleet.plan_of(node).peer)).collect();
    let ss = Command::new("ss").args(["-K", "-t", "-n", "-H", &peers.join(" or ")]).output();
    let ss = ss.expect("ss, which resets connections, can be run");
    let reset = String::from_utf8_lossy(&ss.stdout).lines().count();
    let said = String::from_utf8_lossy(&ss.stderr);
    assert!(reset > 0, "ss -K reset no connection; it needs root and the kernel's consent: {}", said.trim());
    reset
}
