//! Flows whose files a loader removes from the bucket.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, SystemTime},
};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::{
    minio::{Minio, duckdb},
    proxy::{FaultProxy, Towards},
    size::size,
};

use super::{catch_up, s3_sink};
use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    person::{move_to, says},
};

/// Applies one flow for each feed. `settings` replace those of the sink.
pub(crate) async fn apply_lake_flows(bed: &mut Bed, server: &Minio, bucket: &str, settings: &Value) {
    let mut sink = s3_sink(server, bucket, &json!({ "feed": "/feed", "seq": { "at": "/seq", "type": "bigint" } }));
    sink["s3"].as_object_mut().expect("a sink").extend(settings.as_object().expect("settings").clone());
    let flow = |feed| {
        let mut flow = bed.document(feed);
        flow["sink"] = sink.clone();
        flow
    };
    let flows = Vec::from_iter((0..bed.all_feeds().len()).map(flow));
    assert_eq!(bed.api().apply(&flows).await.expect("a response").failed, 0);
}

/// Checks that the files which `query` reads with DuckDB have every record of the feeds once. Returns their number.
pub(crate) fn assert_each_row_once(bed: &Bed, query: impl Fn(&str) -> String) -> u64 {
    let found = query("SELECT count(*), count(DISTINCT seq), max(seq) FROM '**/*.parquet' GROUP BY feed ORDER BY feed");
    let sent = bed.server.produced();
    assert_eq!(found, Vec::from_iter(sent.values().map(|last| format!("{last}\t{last}\t{last}"))).join("\n"));
    sent.values().sum()
}

/// Moves data files out of a bucket. A file that appears twice under one name is kept twice.
struct Loader<'l> {
    server: &'l Minio,
    bucket: &'l str,
    dir: tempfile::TempDir,
    files: usize,
}

impl<'l> Loader<'l> {
    fn of(server: &'l Minio, bucket: &'l str) -> Loader<'l> {
        Loader { server, bucket, dir: tempfile::tempdir().expect("a temporary directory"), files: 0 }
    }

    fn load(&mut self) {
        for key in self.server.keys(self.bucket).into_iter().filter(|key| key.ends_with(".parquet")) {
            self.files += 1;
            let (copy, object) = (self.dir.path().join(format!("{}/{key}", self.files)), key.replace('=', "%3D"));
            let object = format!("{}/{object}", self.bucket);
            self.server.request(&["--create-dirs", "--output", &copy.to_string_lossy()], &object);
            self.server.request(&["-X", "DELETE"], &object);
        }
    }

    fn query(&self, sql: &str) -> String {
        duckdb(self.dir.path(), sql)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspended_flow_resumes_after_a_loader_has_removed_its_files() {
    let (server, bed) = (Minio::start(), &mut Bed::new(1, 0, &FeedPlan { rate: 50.0, ..FeedPlan::new(1) }).await);
    let bucket = server.bucket();
    let mut loader = Loader::of(&server, &bucket);
    apply_lake_flows(bed, &server, &bucket, &json!({})).await;
    catch_up(bed, None).await;
    says(bed, "flow suspend f000", 0, "suspended");
    loader.load();
    says(bed, "flow resume f000", 0, "");
    bed.server.stop_production();
    catch_up(bed, None).await;
    loader.load();
    assert_each_row_once(bed, |sql| loader.query(sql));
    assert_eq!(loader.query("SELECT min(num_rows) > 0 FROM parquet_file_metadata('**/*.parquet')"), "true");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_changes_its_layout_and_resumes_from_the_files_of_the_other_one() {
    let (server, bed) = (Minio::start(), &mut Bed::new(1, 0, &FeedPlan { rate: 50.0, ..FeedPlan::new(2) }).await);
    let bucket = server.bucket();
    apply_lake_flows(bed, &server, &bucket, &json!({})).await;
    catch_up(bed, None).await;
    apply_lake_flows(bed, &server, &bucket, &json!({ "layout": "hive", "partition": "day" })).await;
    let has_file = async |folder| server.keys(&bucket).iter().any(|key| key.starts_with(folder));
    let have_files = async || has_file("trades/flow=f000/date=").await && has_file("trades/flow=f001/date=").await;
    until("both flows have a file in the new layout", TIMEOUT, have_files).await;
    says(bed, "flow suspend f000", 0, "suspended");
    server.request(&["-X", "DELETE"], &format!("{bucket}/trades/_tenure/f000/newest.json"));
    apply_lake_flows(bed, &server, &bucket, &json!({})).await;
    says(bed, "flow resume f000", 0, "");
    bed.server.stop_production();
    catch_up(bed, None).await;
    let mut loader = Loader::of(&server, &bucket);
    loader.load();
    let in_both_layouts = "read_parquet('**/*.parquet', hive_partitioning = false)";
    assert_each_row_once(bed, |sql| loader.query(&sql.replace("'**/*.parquet'", in_both_layouts)));
    let flows = "SELECT count(DISTINCT flow) FROM '*/trades/flow=*/*/*.parquet' WHERE date IS NOT NULL";
    assert_eq!(loader.query(flows), "2");
}

/// Opens a bucket to everyone, and returns a proxy that hides the signatures. A node's clock can then show any time.
fn without_signatures(server: &Minio, bucket: &str) -> FaultProxy {
    let resources = [format!("arn:aws:s3:::{bucket}"), format!("arn:aws:s3:::{bucket}/*")];
    let statement =
        json!({ "Effect": "Allow", "Principal": { "AWS": ["*"] }, "Action": ["s3:*"], "Resource": resources });
    let policy = json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string();
    server.request(&["-X", "PUT", "-d", &policy], &format!("{bucket}?policy="));
    FaultProxy::scripted(server.port, |link| {
        loop {
            let (towards, mut bytes) = link.receive()?;
            let header = bytes.windows(16).position(|window| window == b"\r\nauthorization:");
            if let (Towards::Server, Some(header)) = (towards, header) {
                bytes[header + 2] = b'x';
            }
            link.send(towards, &bytes)?;
        }
    })
}

/// Makes the clocks of the nodes that read `file` with libfaketime show this many seconds before a midnight.
fn set_clocks_before_midnight(file: &std::path::Path, midnight: u64, seconds: u64) {
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_secs();
    let new = file.with_extension("new");
    std::fs::write(&new, format!("+{}\n", midnight - seconds - now)).expect("the offset is written");
    std::fs::rename(new, file).expect("the offset is replaced");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loader_gets_each_row_once_despite_kills_and_freezes_around_midnight() {
    const DAY: u64 = 24 * 3600;
    let (server, faults) = (Minio::start(), size(2, 50));
    let (bucket, bed) = (server.bucket(), &mut Bed::without_nodes(&[], &FeedPlan { rate: 50.0, ..FeedPlan::new(4) }));
    let (proxy, clock) = (without_signatures(&server, &bucket), bed.fleet.dir().join("clock"));
    let midnight = (SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_secs() / DAY + 2) * DAY;
    set_clocks_before_midnight(&clock, midnight, 3600);
    for role in ["server", "worker", "worker"] {
        let node = bed.plan(role);
        let env = [
            ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
            ("FAKETIME_TIMESTAMP_FILE", &clock.to_string_lossy()),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        bed.fleet.plan_mut(node).env.extend(env.map(|(name, value)| (name.to_owned(), value.to_owned())));
        bed.start(node).await;
    }
    let settings = json!({ "partition": "day", "endpoint": format!("http://{}", proxy.address) });
    apply_lake_flows(bed, &server, &bucket, &settings).await;
    catch_up(bed, None).await;

    let (mut loader, is_done) = (Loader::of(&server, &bucket), AtomicBool::new(false));
    let ids = Vec::from_iter(bed.all_feeds()).join(" ");
    let cause_faults = async {
        for fault in 0..faults {
            if fault == faults / 2 {
                set_clocks_before_midnight(&clock, midnight, 1);
            }
            let (victim, is_freeze) = (1 + fault % 2, fault % 3 == 1);
            let (name, other) = (bed.fleet.name(victim).to_owned(), bed.fleet.name(3 - victim).to_owned());
            move_to(bed, &ids, &name).await;
            // Each flow uploads at a fixed time of each second, so this varies the point of the fault.
            tokio::time::sleep(Duration::from_millis(fault as u64 * 137 % 1000)).await;
            if is_freeze { bed.fleet.freeze(victim) } else { bed.fleet.kill(victim) }.expect("the signal is sent");
            catch_up(bed, Some(&other)).await;
            if is_freeze { bed.fleet.thaw(victim).expect("the node continues") } else { bed.start(victim).await }
        }
        let state = || server.request(&[], &format!("{bucket}/trades/_tenure/f000/newest.json")).parse::<Value>();
        let has_passed = async || state().expect("JSON")["at"].as_u64() > Some(midnight * 1000);
        until("the nodes' clocks have passed midnight", TIMEOUT, has_passed).await;
        catch_up(bed, None).await;
        bed.server.stop_production();
        catch_up(bed, None).await;
        is_done.store(true, Ordering::Relaxed);
    };
    let load = async {
        while !is_done.load(Ordering::Relaxed) {
            tokio::task::block_in_place(|| loader.load());
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::join!(cause_faults, load);
    loader.load();
    let rows = assert_each_row_once(bed, |sql| loader.query(sql));
    assert_eq!(loader.query("SELECT count(DISTINCT date) FROM '**/*.parquet'"), "2");
    figure(format!(
        "{faults} kills and freezes across midnight: {rows} rows in {} loaded files, each once",
        loader.files
    ));
}
