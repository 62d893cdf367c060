//! Tests of how a server handles crashes, disk failures and corruption.

use std::{
    fs,
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures_util::future::join_all;
use tenure_store::{Committed, Entry, Store, Txn};
use tenure_store_embedded::{
    BackendError, Embedded, EngineConfig, EngineError, LogBackend, StorageBackend, WriterMode,
};

use crate::support::{self, FatalRecorder, done, get, put};

fn alone(dir: &Path) -> EngineConfig {
    EngineConfig::new(dir.join("data"), "alone", "127.0.0.1:0")
}

/// Returns the configuration of a single server that records fatal errors instead of aborting, and the recorder for
/// those errors.
fn recording_fatals(dir: &Path) -> (EngineConfig, FatalRecorder) {
    let noted = FatalRecorder::default();
    (EngineConfig { fatal: noted.hook(), ..alone(dir) }, noted)
}

async fn start(config: &EngineConfig) -> Embedded {
    Embedded::start(config.clone()).await.expect("the server starts")
}

/// Reads the entries with a prefix. On a busy machine, the first read after a start can time out.
async fn entries(store: &Arc<dyn Store>, prefix: &str) -> Vec<Entry> {
    support::wait_for("a read", || async { store.read(vec![prefix.into()]).await.ok() }).await.entries
}

async fn corruption_error(config: &EngineConfig) -> String {
    match Embedded::start(config.clone()).await {
        Ok(_) => panic!("it started"),
        Err(e @ EngineError::Damaged { .. }) => e.to_string(),
        Err(other) => panic!("refused for another reason: {other}"),
    }
}

/// A small deterministic RNG, so that a failure can be reproduced from its seed.
struct Rng(u64);

impl Rng {
    fn next_below(&mut self, below: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % below.max(1)
    }
}

/// A simulated disk with a volatile cache. A crash keeps all synced data and a random subset of the unsynced sectors.
#[derive(Clone, Debug, Default)]
struct FakeDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    durable: Vec<u8>,
    current: Vec<u8>,
    unsynced: Vec<Unsynced>,
    /// Number of syncs that still succeed. After that, every write and sync fails.
    syncs_left: Option<u64>,
    dead: bool,
}

#[derive(Debug)]
enum Unsynced {
    Len(usize),
    Bytes(usize, Vec<u8>),
}

const SECTOR: usize = 512;

impl FakeDisk {
    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn backend(&self) -> LogBackend {
        let disk = self.clone();
        LogBackend::new(move |_| Ok(Box::new(disk.clone())))
    }

    fn die_after(&self, syncs: u64) {
        self.state().syncs_left = Some(syncs);
    }

    /// Returns the disk as the next start would find it after a crash.
    fn after_a_crash(&self, rng: &mut Rng) -> FakeDisk {
        let state = self.state();
        let mut image = state.durable.clone();
        for write in &state.unsynced {
            match write {
                Unsynced::Len(len) if rng.next_below(2) == 0 => image.resize(*len, 0),
                Unsynced::Len(_) => {}
                Unsynced::Bytes(at, bytes) => {
                    for (n, sector) in bytes.chunks(SECTOR).enumerate() {
                        if rng.next_below(2) == 0 {
                            write_at(&mut image, at + n * SECTOR, sector);
                        }
                    }
                }
            }
        }
        FakeDisk(Arc::new(Mutex::new(DiskState { durable: image.clone(), current: image, ..DiskState::default() })))
    }
}

fn write_at(image: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    if image.len() < at + bytes.len() {
        image.resize(at + bytes.len(), 0);
    }
    image[at..at + bytes.len()].copy_from_slice(bytes);
}

impl DiskState {
    fn check(&self) -> io::Result<()> {
        if self.dead { Err(io::Error::other("the disk is gone")) } else { Ok(()) }
    }
}

impl StorageBackend for FakeDisk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state().current.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.state();
        let at = offset as usize;
        let bytes = state.current.get(at..at + out.len()).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut state = self.state();
        state.check()?;
        state.current.resize(len as usize, 0);
        state.unsynced.push(Unsynced::Len(len as usize));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.state();
        state.check()?;
        match &mut state.syncs_left {
            Some(0) => {
                state.dead = true;
                return Ok(state.check()?);
            }
            Some(left) => *left -= 1,
            None => {}
        }
        for write in std::mem::take(&mut state.unsynced) {
            match write {
                Unsynced::Len(len) => state.durable.resize(len, 0),
                Unsynced::Bytes(at, bytes) => write_at(&mut state.durable, at, &bytes),
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.state();
        state.check()?;
        write_at(&mut state.current, offset as usize, data);
        state.unsynced.push(Unsynced::Bytes(offset as usize, data.to_vec()));
        Ok(())
    }
}

/// Commits until a commit fails. Returns `from` plus the number of successful commits.
async fn commit_until_failure(store: &Arc<dyn Store>, from: u64) -> u64 {
    let mut count = from;
    loop {
        let txn = Txn::new().put(format!("k/{count:06}"), count.to_le_bytes());
        match store.commit(txn).await {
            Committed::Done(_) => count += 1,
            Committed::Refused(_) | Committed::Unavailable(_) | Committed::Unknown(_) => return count,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_commits_survive_a_crash_that_tears_and_loses_unsynced_writes() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut rng = Rng(0x7e4a_11c3);
    let mut disk = FakeDisk::default();
    let mut acknowledged = 0;
    for round in 0..30 {
        let (config, noted) = recording_fatals(dir.path());
        // Take frequent snapshots, to check that they stay consistent with the surviving log.
        let config = EngineConfig { log_backend: disk.backend(), snapshot_entries: 40, ..config };
        let server = start(&config).await;
        let store = server.store();
        let found = entries(&store, "k/").await;
        assert!(found.len() as u64 >= acknowledged, "round {round}: {} of {acknowledged}", found.len());
        for (n, entry) in found.iter().enumerate() {
            assert_eq!(*entry.value, (n as u64).to_le_bytes(), "round {round}");
        }
        disk.die_after(2 + rng.next_below(60));
        acknowledged = commit_until_failure(&store, found.len() as u64).await;
        assert!(noted.happened(), "a failed sync must end the process");
        server.shutdown().await;
        disk = disk.after_a_crash(&mut rng);
    }
    assert!(acknowledged > 100, "too few commits were acknowledged: {acknowledged}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_commit_is_acknowledged_after_a_disk_sync_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk = FakeDisk::default();
    let (config, noted) = recording_fatals(dir.path());
    let server = start(&EngineConfig { log_backend: disk.backend(), ..config }).await;
    let store = server.store();
    put(&store, "a", "1").await;
    disk.die_after(0);
    assert!(matches!(store.commit(Txn::new().put("a", *b"2")).await, Committed::Unknown(_)));
    assert!(!matches!(store.commit(Txn::new().put("a", *b"3")).await, Committed::Done(_)));
    let fatal = noted.first().expect("the fatal hook was triggered");
    assert!(fatal.what.contains("raft.redb"), "{fatal}");
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_failure_at_startup_is_reported_as_an_io_error_not_as_corruption() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk = FakeDisk::default();
    let (config, _noted) = recording_fatals(dir.path());
    let config = EngineConfig { log_backend: disk.backend(), ..config };
    let server = start(&config).await;
    put(&server.store(), "a", "1").await;
    server.shutdown().await;
    disk.state().dead = true;
    match Embedded::start(config.clone()).await {
        Err(EngineError::Io { .. }) => {}
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("it started without a disk"),
    }
    disk.state().dead = false;
    let server = start(&config).await;
    assert!(get(&server.store(), "a").await.is_some());
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_data_survives_a_restart_with_and_without_a_snapshot() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = EngineConfig { snapshot_entries: 50, ..alone(dir.path()) };
    for round in 0..4 {
        let server = start(&config).await;
        let store = server.store();
        for n in 0..30 {
            put(&store, &format!("{round}/{n}"), "x").await;
        }
        assert_eq!(entries(&store, "").await.len(), (round + 1) * 30);
        server.shutdown().await;
    }
    assert!(!snapshots(&config).is_empty(), "120 entries make a snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_usage_stays_bounded_however_much_is_committed() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = EngineConfig { snapshot_entries: 300, ..alone(dir.path()) };
    let server = start(&config).await;
    let store = server.store();
    let mut sizes = Vec::new();
    for round in 0..20 {
        for _ in 0..10 {
            let value = vec![round; 2_000];
            let writes = (0..60).map(|n| store.commit(Txn::new().put(format!("k{n}"), value.as_slice())));
            join_all(writes).await.into_iter().for_each(|committed| {
                done(committed);
            });
        }
        sizes.push(used(&config.data_dir));
    }
    server.shutdown().await;
    // The test commits 24 MB, but the server only needs to keep two snapshots and the last 600 log entries. The limit
    // of 8 MiB leaves room for unused space in the log file.
    assert!(sizes.iter().all(|bytes| *bytes < 8 * 1024 * 1024), "the data directory grows: {sizes:?}");
    assert!(snapshots(&config).len() <= 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_entries_trigger_a_snapshot_at_the_byte_threshold() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = EngineConfig { snapshot_bytes: 1024 * 1024, ..alone(dir.path()) };
    let server = start(&config).await;
    let store = server.store();
    for n in 0..12u8 {
        done(store.commit(Txn::new().put("large", vec![n; 256 * 1024])).await);
    }
    support::wait_for("a snapshot", || async { (!snapshots(&config).is_empty()).then_some(()) }).await;
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_from_before_a_restart_count_towards_the_byte_threshold() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = EngineConfig { snapshot_bytes: 1024 * 1024, ..alone(dir.path()) };
    for run in 0..2u8 {
        let server = start(&config).await;
        assert!(snapshots(&config).is_empty());
        for _ in 0..3 {
            done(server.store().commit(Txn::new().put("large", vec![run; 256 * 1024])).await);
        }
        if run == 1 {
            support::wait_for("a snapshot", || async { (!snapshots(&config).is_empty()).then_some(()) }).await;
        }
        server.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_in_the_log_never_silently_loses_a_commit() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = alone(dir.path());
    let server = start(&config).await;
    for n in 0..60 {
        put(&server.store(), &format!("k/{n}"), &"v".repeat(200)).await;
    }
    server.shutdown().await;
    let log = config.data_dir.join("raft.redb");
    let original = fs::read(&log).expect("the log");
    let written: Vec<usize> = (0..original.len()).filter(|at| original[*at] != 0).collect();
    let mut rng = Rng(0x51ed_270b);
    let mut refused = 0;
    for _ in 0..80 {
        let at = written[rng.next_below(written.len() as u64) as usize];
        let mut bad = original.clone();
        bad[at] ^= 1 << rng.next_below(8);
        fs::write(&log, &bad).expect("written");
        match Embedded::start(config.clone()).await {
            Err(EngineError::Damaged { file, .. }) => {
                assert_eq!(file, log);
                refused += 1;
            }
            Err(other) => panic!("byte {at}: {other}"),
            Ok(server) => {
                let there = entries(&server.store(), "k/").await.len();
                assert_eq!(there, 60, "byte {at}");
                server.shutdown().await;
            }
        }
    }
    // Most bit flips are harmless, because much of the file consists of unused pages left by earlier transactions.
    assert!(refused >= 5, "only {refused} flips were refused");
    let mut bad = original.clone();
    let copies: Vec<usize> = original.windows(4).enumerate().filter(|(_, w)| w == b"k/37").map(|(at, _)| at).collect();
    assert!(!copies.is_empty());
    copies.iter().for_each(|at| bad[*at] ^= 1);
    fs::write(&log, &bad).expect("written");
    corruption_error(&config).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_startup_error_for_a_damaged_data_directory_includes_a_remedy() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = EngineConfig { snapshot_entries: 20, ..alone(dir.path()) };
    let server = start(&config).await;
    for n in 0..100 {
        put(&server.store(), &format!("k/{n}"), "v").await;
    }
    support::wait_for("a snapshot", || async { (!snapshots(&config).is_empty()).then_some(()) }).await;
    server.shutdown().await;
    let at = |name: &str| config.data_dir.join(name);
    let newest = snapshots(&config).pop().expect("a snapshot");
    type Damage = fn(&Path);
    let cases: [(&Path, Damage); 5] = [
        (&at("raft.redb"), |file| fs::remove_file(file).expect("removed")),
        (&at("raft.redb"), |file| fs::write(file, b"").expect("emptied")),
        (&at("member.id"), |file| fs::remove_file(file).expect("removed")),
        (&at("member.id"), |file| flip(file, 20)),
        (&newest, |file| flip(file, 200)),
    ];
    for (file, damage) in cases {
        let sound = fs::read(file).expect("the file");
        damage(file);
        let text = corruption_error(&config).await;
        assert!(text.contains("empty this server's data directory and restart it"), "{text}");
        fs::write(file, sound).expect("put back");
    }
    let saved: Vec<_> = snapshots(&config).into_iter().map(|path| (fs::read(&path).expect("read"), path)).collect();
    saved.iter().for_each(|(_, path)| fs::remove_file(path).expect("removed"));
    assert!(corruption_error(&config).await.contains("no snapshot covers"));
    saved.iter().for_each(|(bytes, path)| fs::write(path, bytes).expect("put back"));
    let server = start(&config).await;
    assert!(get(&server.store(), "k/99").await.is_some());
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_first_join_failed_can_start_from_scratch_in_the_same_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = EngineConfig { join: vec!["127.0.0.1:1".into()], ..alone(dir.path()) };
    let impatient = tenure_store_embedded::RaftTiming {
        join: std::time::Duration::from_millis(200),
        ..tenure_store_embedded::RaftTiming::default()
    };
    let nobody = Embedded::start(EngineConfig { timing: impatient, ..config.clone() }).await;
    assert!(matches!(nobody, Err(EngineError::Join { .. })));
    let server = start(&EngineConfig { join: Vec::new(), ..config }).await;
    put(&server.store(), "a", "1").await;
    server.shutdown().await;
}

#[tokio::test]
async fn a_log_file_left_incomplete_by_the_first_startup_is_recreated() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = alone(dir.path());
    let log = dir.path().join("data/raft.redb");
    fs::create_dir_all(dir.path().join("data")).expect("a data directory");
    fs::write(&log, vec![0; 8192]).expect("written");
    let server = start(&config).await;
    put(&server.store(), "a", "1").await;
    server.shutdown().await;
    // The server has now written its identity file, so a zero-filled log file means that the log was lost.
    fs::write(&log, vec![0; 8192]).expect("written");
    assert!(matches!(Embedded::start(config).await, Err(EngineError::Damaged { .. })));
}

#[tokio::test]
async fn a_log_written_by_an_async_task_survives_restarts() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = EngineConfig { log_writer: WriterMode::Task, snapshot_entries: 20, ..alone(dir.path()) };
    for round in 0..3 {
        let server = start(&config).await;
        for n in 0..15 {
            put(&server.store(), &format!("{round}/{n}"), "x").await;
        }
        assert_eq!(entries(&server.store(), "").await.len(), (round + 1) * 15);
        server.shutdown().await;
    }
}

#[tokio::test]
async fn binding_to_a_wildcard_address_requires_an_advertised_address() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = EngineConfig { bind: "0.0.0.0:0".into(), ..alone(dir.path()) };
    assert!(matches!(Embedded::start(config.clone()).await, Err(EngineError::Config { .. })));
    let config = EngineConfig { advertise: Some("127.0.0.1:7071".into()), ..config };
    start(&config).await.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_server_cannot_use_a_data_directory_that_is_in_use() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = alone(dir.path());
    let server = start(&config).await;
    match Embedded::start(config.clone()).await {
        Err(e @ EngineError::InUse { .. }) => assert!(e.to_string().contains("in use by another process")),
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("both started"),
    }
    server.shutdown().await;
    start(&config).await.shutdown().await;
}

fn flip(file: &Path, at: u64) {
    let mut file = fs::OpenOptions::new().read(true).write(true).open(file).expect("opened");
    let mut byte = [0];
    file.seek(SeekFrom::Start(at)).and_then(|_| file.read_exact(&mut byte)).expect("read");
    byte[0] ^= 0x10;
    file.seek(SeekFrom::Start(at)).and_then(|_| file.write_all(&byte)).expect("written");
}

fn snapshots(config: &EngineConfig) -> Vec<std::path::PathBuf> {
    let mut found: Vec<_> = fs::read_dir(&config.data_dir)
        .expect("the data directory")
        .map(|item| item.expect("an item").path())
        .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("snapshot-")))
        .filter(|path| path.extension().is_none())
        .collect();
    found.sort();
    found
}

fn used(dir: &Path) -> u64 {
    let items = fs::read_dir(dir).expect("the data directory");
    items.filter_map(|item| item.ok()?.metadata().ok()).map(|meta| meta.len()).sum()
}
