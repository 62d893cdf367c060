//! Kills a server repeatedly while it commits, and checks that no acknowledged commit is lost.
//!
//! The test runs its own binary as the victim, in a separate process on a real disk.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, ChildStdout, Stdio},
    time::Duration,
};

use tenure_store::Txn;
use tenure_store_embedded::{Embedded, EngineConfig};

use crate::support::done;

const DIR: &str = "TENURE_TEST_VICTIM_DIR";
const ROUNDS: usize = 25;

fn config(dir: &Path) -> EngineConfig {
    // Take frequent snapshots, so that kills also hit snapshots and log purges.
    EngineConfig { snapshot_entries: 150, ..EngineConfig::new(dir, "victim", "127.0.0.1:0") }
}

/// The child process that the test kills. It keeps committing increasing numbers, and prints each number once its
/// commit is acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn helper_process_writes_until_it_is_killed() {
    let Ok(dir) = std::env::var(DIR) else { return };
    let server = Embedded::start(config(Path::new(&dir))).await.expect("the victim starts");
    let store = server.store();
    let found = store.read(vec!["n/".into()]).await.expect("a read").entries;
    let sound = found.iter().enumerate().all(|(n, entry)| *entry.value == (n as u64).to_le_bytes());
    println!("found {} {sound}", found.len());
    for n in found.len() as u64..u64::MAX {
        let at = done(store.commit(Txn::new().put(format!("n/{n:08}"), n.to_le_bytes())).await);
        println!("done {n} {at}");
    }
}

fn start_victim(dir: &Path) -> (Child, BufReader<ChildStdout>) {
    let mut victim = tenure_testbed::this_binary::test(helper_process_writes_until_it_is_killed)
        .env(DIR, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .expect("the victim runs");
    let stdout = BufReader::new(victim.stdout.take().expect("the victim's stdout"));
    (victim, stdout)
}

/// Finds the next line that contains `kind`, and returns the number and the word that follow it.
fn next_report(stdout: &mut BufReader<ChildStdout>, kind: &str) -> Option<(u64, String)> {
    let mut line = String::new();
    while stdout.read_line(&mut line).ok()? > 0 {
        // The last line of a killed process may be truncated.
        if let (true, Some(rest)) = (line.ends_with('\n'), line.split(kind).nth(1)) {
            let mut words = rest.split_whitespace();
            let number = words.next()?.parse().ok()?;
            return Some((number, words.next()?.to_owned()));
        }
        line.clear();
    }
    None
}

#[test]
fn acknowledged_commits_survive_when_the_process_is_killed() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut acknowledged = 0;
    let mut pause = 0x2545_f491_u64;
    for round in 0..ROUNDS {
        let (mut victim, mut stdout) = start_victim(dir.path());
        let (found, sound) = next_report(&mut stdout, "found ").expect("the victim found its data");
        assert!(found >= acknowledged, "round {round}: {acknowledged} acknowledged, {found} found");
        assert_eq!(sound, "true", "round {round}");
        pause = pause.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        // Kill the child process after a random number of commits, partway through the next commit. Counting commits
        // instead of time makes the test independent of the machine's speed.
        let enough = (pause >> 33) % 40;
        let (kill, killed) = std::sync::mpsc::channel::<()>();
        let killer = std::thread::spawn(move || {
            // Wait until the main thread drops the sender, which is the signal to kill the child process. The sender is
            // also dropped if the child exits unexpectedly. The next iteration of the test would detect that.
            let _either = killed.recv();
            std::thread::sleep(Duration::from_micros((pause >> 40) % 5_000));
            victim.kill().expect("killed");
            victim.wait().expect("gone");
        });
        let mut kill = (enough > 0).then_some(kill);
        while let Some((number, _)) = next_report(&mut stdout, "done ") {
            acknowledged = number + 1;
            if acknowledged >= found + enough {
                kill = None;
            }
        }
        drop(kill);
        killer.join().expect("the killer ends");
    }
    assert!(acknowledged > 300, "only {acknowledged} commits in {ROUNDS} rounds");
}
