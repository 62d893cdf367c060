//! Tests the `s3` sink against a real MinIO server. DuckDB reads the files.

mod holders;
mod loaders;
mod restores;
mod stores;
mod upgrade;
mod values;

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tenure_connector::{sink::FlowSink, world::World};
use tenure_document::moment::Moment;
use tenure_sinks::registry::Sinks;
use tenure_testbed::{
    minio::{ACCESS_KEY, Minio, SECRET_KEY},
    proxy::FaultProxy,
};

use super::{commit_faults::CommitFaults, faults::Server};
use crate::support::{
    sinks::{Claim, Database, first_claim, open, select_with, sinks, spec},
    world,
};

static SERVER: LazyLock<Minio> = LazyLock::new(Minio::start);

// The other tests of the two contracts drop, alter or list tables.
crate::fence_contract!(super::Lake::on(&super::SERVER);
    rows_and_position_land_together_and_the_next_claim_reads_them
    the_next_holder_gets_the_hash_of_the_last_record
    a_stale_token_and_a_stale_sequence_write_nothing
    a_fence_never_goes_back
    a_fence_keeps_what_the_next_claim_goes_on_from
    a_flow_resumes_under_another_spelling_and_in_each_earlier_table
    a_position_field_resumes_where_it_ended_unless_the_flow_is_reset
);
crate::archive_contract!(super::Lake::on(&super::SERVER);
    a_claim_opens_a_gap_at_the_last_commit_and_a_later_event_closes_it
    a_stop_is_recorded_after_the_last_handle_is_dropped
    a_rejected_claim_records_no_gap
    the_gaps_of_many_flows_are_all_recorded
    only_the_newest_gaps_of_a_flow_are_kept
    gaps_are_selected_by_flow_window_and_limit
    reads_of_missing_tables_are_empty_and_create_nothing
    rejected_records_are_paged_and_counted
    one_read_of_rejected_records_has_a_limited_size
    a_replay_deletes_and_stores_in_one_transaction
    a_fenced_replay_deletes_nothing
    any_text_stays_text
);

crate::value_contract!(super::Lake::on(&super::SERVER));
crate::fault_contract!(super::Lake::on(&super::SERVER));

const STATE: &str = "t/_tenure/f/newest.json";

/// A clock that starts at midnight on 1 March 2030, and that only the test advances. Its timers fire almost at once.
#[derive(Default)]
struct SteppedClock(AtomicU64);

impl SteppedClock {
    fn advance_minutes(&self, minutes: u64) {
        self.0.fetch_add(minutes * 60_000, Ordering::Relaxed);
    }

    fn sinks(self: &Arc<Self>) -> Sinks {
        Sinks::new("tenure/a/1", self.clone())
    }
}

impl World for SteppedClock {
    fn now(&self) -> Moment {
        Moment(1 + self.0.load(Ordering::Relaxed))
    }

    fn unix_micros(&self) -> i64 {
        (1_898_553_600_000 + self.now().0 as i64) * 1000
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        world().sleep(span.min(Duration::from_millis(20)))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        world().spawn(task);
    }
}

/// One test's bucket.
struct Lake<'s> {
    server: &'s Minio,
    bucket: String,
    endpoint: String,
}

impl Lake<'_> {
    fn on(server: &Minio) -> Lake<'_> {
        Lake { server, bucket: server.bucket(), endpoint: server.endpoint() }
    }

    /// Opens the flow `f` in a process of its own, with `settings` in place of the default ones.
    fn open(&self, settings: Value) -> Arc<dyn FlowSink> {
        self.open_in(&sinks("a/1"), settings)
    }

    fn open_in(&self, sinks: &Sinks, settings: Value) -> Arc<dyn FlowSink> {
        let mut sink = self.sink(json!({ "n": { "at": "/n", "type": "bigint" } }));
        sink["s3"].as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
        open(sinks, &spec("f", sink))
    }

    fn open_through(&self, proxy: &FaultProxy) -> Arc<dyn FlowSink> {
        self.open(json!({ "endpoint": format!("http://{}", proxy.address) }))
    }

    async fn claim(&self) -> Claim {
        first_claim(self.open(json!({}))).await
    }

    /// Returns the number of files of the flow `f`.
    fn files(&self) -> usize {
        self.tables().iter().filter(|key| key.starts_with("t/f/")).count()
    }

    fn delete_file(&self, number: usize) {
        self.run(&format!("DELETE t/f/{number:012}.parquet"));
    }

    /// Returns the state object of the flow `f`.
    fn state(&self) -> Value {
        self.server.request(&[], &format!("{}/{STATE}", self.bucket)).parse().unwrap()
    }
}

impl Server for Lake<'_> {
    fn behind_proxy(&self) -> (Self, CommitFaults) {
        let faults = CommitFaults::start(self.server.port);
        let endpoint = format!("http://{}", faults.proxy.address);
        (Lake { server: self.server, bucket: self.bucket.clone(), endpoint }, faults)
    }
}

impl Database for Lake<'_> {
    fn sink(&self, columns: Value) -> Value {
        json!({ "s3": {
            "url": format!("s3://{}/t", self.bucket), "endpoint": self.endpoint, "columns": columns,
            "access_key": { "value": ACCESS_KEY }, "secret_key": { "value": SECRET_KEY },
        } })
    }

    fn handle(&self, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink> {
        open(sinks, &spec(flow, self.sink(json!({ "n": { "at": "/n", "type": "bigint" } }))))
    }

    fn numbers(&self) -> Vec<i64> {
        let numbers = self.server.query(&self.bucket, "SELECT n FROM 't/*/*.parquet' ORDER BY n");
        numbers.lines().map(|line| line.parse().unwrap()).collect()
    }

    fn select(&self, columns: &[&str]) -> Vec<Vec<String>> {
        let query = |sql: &str| self.server.query(&self.bucket, sql);
        select_with(columns, "'t/*/*.parquet'", |name| format!("{name}::text"), query)
    }

    fn tables(&self) -> Vec<String> {
        self.server.keys(&self.bucket)
    }

    /// Sends a request, which is given as its method and key.
    fn run(&self, request: &str) {
        let (method, key) = request.split_once(' ').unwrap();
        self.server.request(&["-X", method], &format!("{}/{key}", self.bucket));
    }

    fn break_table(&self) {
        let quota = ["-X", "PUT", "-d", r#"{"quota":1,"size":1,"quotatype":"hard"}"#];
        self.server.request(&quota, &format!("minio/admin/v3/set-bucket-quota?bucket={}", self.bucket));
    }

    fn respelled_table(&self, columns: Value) -> Value {
        self.other_table("t/", columns)
    }

    fn other_table(&self, prefix: &str, columns: Value) -> Value {
        let mut sink = self.sink(columns);
        sink["s3"]["url"] = json!(format!("s3://{}/{prefix}", self.bucket));
        sink
    }
}
