//! Flows whose files a loader removes from the bucket.

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::minio::{Minio, duckdb};

use super::{catch_up, s3_sink};
use crate::support::{cluster::Bed, person::says};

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
