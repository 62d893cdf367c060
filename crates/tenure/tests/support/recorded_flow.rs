//! Continues a flow from the position, gaps and rejected records that an earlier release left in its sink.
//! `released/README.md` describes the fixtures.

use std::{fs, ops::RangeInclusive, path::PathBuf};

use rusqlite::Connection;
use serde_json::{Value, json};
use tenure_fleet::fleet::Fleet;

use super::{
    cluster::{TIMEOUT, until},
    upgraded::{NOW, THEN, assert_keeps, assert_same_flows, extract, get, read_json, start_in, succeeds},
};

/// The address of the broker or the object store in the recorded documents.
pub(crate) const RECORDED_ADDRESS: &str = "127.0.0.1:19300";
/// Requests the longest period that the API supports, which must include the time of the recording.
const ALL_GAPS: &str = "/v1/flows/f/gaps?since=3650d";
const REJECTED: &str = "/v1/flows/f/rejected";
/// Describes the table `trades` in the same way in every database.
const SUMMARY: &str =
    "SELECT concat(count(*), ' rows, ', count(DISTINCT seq), ' distinct, up to ', max(seq)) FROM trades";

/// Returns valid records with the given numbers.
pub(crate) fn records(numbers: RangeInclusive<i64>) -> impl Iterator<Item = String> {
    numbers.map(|seq| json!({ "seq": seq, "data": { "on": "01/01/2026", "px": 1.5 } }).to_string())
}

/// A directory with the recorded data of the flow `f`.
pub(crate) struct RecordedFlow {
    dir: tempfile::TempDir,
}

impl RecordedFlow {
    /// Extracts a connector's archive, and writes the file from which an `exec` source reads.
    pub(crate) fn extract(version: &str, connector: &str) -> RecordedFlow {
        // A test that opens the archives of several releases shows this if it fails.
        println!("opening the {connector} fixture of release {version}");
        let flow = RecordedFlow { dir: extract(version, &format!("{connector}.tar.gz")) };
        let feed = String::from_iter(records(1..=NOW).map(|record| record + "\n"));
        fs::write(flow.path("feed.ndjson"), feed).expect("the feed is written");
        flow
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect("a recorded file")
    }

    /// Changes the address of the broker or the object store in the document that [`RecordedFlow::start`] applies.
    pub(crate) fn set_address(&self, address: &str) {
        let document = self.read("flow.json").replace(RECORDED_ADDRESS, address);
        fs::write(self.path("flow.json"), document).expect("the document is written");
    }

    /// Runs a statement that returns one text value.
    pub(crate) fn query_sqlite(&self, sql: &str) -> String {
        Connection::open(self.path("feeds.db")).and_then(|sink| sink.query_row(sql, [], |row| row.get(0))).expect(sql)
    }

    /// Starts a node on the recorded data directory.
    pub(crate) async fn start_node(&self, env: &[(&str, &str)]) -> Fleet {
        let env = Vec::from_iter(env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        start_in(self.dir.path(), &env).await
    }

    /// Starts a node on the recorded data directory, and resumes the suspended flow.
    pub(crate) async fn start(&self, env: &[(&str, &str)]) -> Fleet {
        let fleet = self.start_node(env).await;
        assert_same_flows(fleet.api(0), self.dir.path()).await;
        if self.path("usage.json").exists() {
            let recorded = read_json(&self.path("usage.json"));
            let [from, to] = ["from", "to"].map(|field| recorded[field].as_str().expect("a date"));
            let usage = succeeds(&fleet, &format!("usage --by flow --from {from} --to {to} --output json"));
            assert_keeps(&usage.parse().expect("JSON"), &recorded);
        }
        succeeds(&fleet, "apply -f flow.json");
        succeeds(&fleet, "flow resume f");
        fleet
    }

    /// Checks that the flow stores each record after [`THEN`] once, lists its recorded gaps and rejected records, and
    /// replays those records. `query` runs a statement in the sink.
    pub(crate) async fn assert_continues(&self, env: &[(&str, &str)], query: impl Fn(&str) -> String) {
        let all_but = |rejected: i64, last: i64| format!("{0} rows, {0} distinct, up to {last}", last - rejected);
        assert_eq!(query(SUMMARY), all_but(3, THEN));
        let fleet = self.start(env).await;
        let new_records = format!("{SUMMARY} WHERE seq > {THEN}");
        let all_new = format!(" {} distinct", NOW - THEN);
        until("the new records are stored", TIMEOUT, async || query(&new_records).contains(&all_new)).await;
        assert_eq!(query(SUMMARY), all_but(3, NOW));

        self.assert_gaps_continue(&fleet).await;
        self.replay(&fleet).await;
        assert_eq!(query(SUMMARY), all_but(1, NOW));
        let replayed =
            "seq = 3 AND day = '2026-01-13' AND price = 1.5 OR seq = 5 AND day = '2026-01-01' AND price IS NULL";
        assert_eq!(query(&format!("{SUMMARY} WHERE {replayed}")), "2 rows, 2 distinct, up to 5");
    }

    /// Checks that an SQLite sink gets each record once and in order, and the backlog with its recorded arrival times.
    pub(crate) async fn assert_backlog_is_stored(&self) {
        assert_each_record_once(|sql| self.query_sqlite(sql)).await;
        let order = self.query_sqlite("SELECT group_concat(seq) FROM (SELECT seq FROM trades ORDER BY rowid)");
        assert_eq!(order, Vec::from_iter((1..=NOW).map(|seq| seq.to_string())).join(","));
        let recorded = "SELECT count(*) || ' rows' FROM trades
                        WHERE unixepoch(day) - (SELECT unixepoch(day) FROM trades WHERE seq = 1) BETWEEN 0 AND 60";
        assert_eq!(self.query_sqlite(recorded), format!("{THEN} rows"), "the rows that arrived during the recording");
    }

    async fn assert_gaps_continue(&self, fleet: &Fleet) {
        let recorded = list(&read_json(&self.path("gaps.json"))["gaps"]);
        let gaps = async || list(&get(fleet.api(0), ALL_GAPS).await["gaps"]);
        until("the suspension during the upgrade is a closed gap", TIMEOUT, async || {
            gaps()
                .await
                .iter()
                .skip(recorded.len())
                .any(|gap| gap["reason"] == "suspended" && !gap["ended_at"].is_null())
        })
        .await;
        assert_same_entries(&gaps().await[..recorded.len()], &recorded);
    }

    async fn replay(&self, fleet: &Fleet) {
        let (api, recorded) = (fleet.api(0), list(&read_json(&self.path("rejected.json"))["records"]));
        assert_same_entries(&list(&get(api, REJECTED).await["records"]), &recorded);

        let mut document = read_json(&self.path("flow.json"));
        for sink in document["sink"].as_object_mut().expect("a sink").values_mut() {
            sink["columns"]["day"]["date_order"] = json!("dmy");
            sink["empty_as_null"] = json!(true);
        }
        api.put(&document).await.expect("the corrected document is accepted");
        let output = succeeds(fleet, "flow rejected f --replay");
        assert!(output.contains("2 replayed"), "{output}");
        assert_eq!(get(api, REJECTED).await["total"], recorded.len() - 2);
    }
}

/// Waits until the table `trades` has the records up to [`NOW`], and checks that it has each of them once.
pub(crate) async fn assert_each_record_once(query: impl Fn(&str) -> String) {
    until("every record is stored", TIMEOUT, async || query(SUMMARY).contains(&format!(" {NOW} distinct"))).await;
    assert_eq!(query(SUMMARY), format!("{NOW} rows, {NOW} distinct, up to {NOW}"));
}

fn list(array: &Value) -> Vec<Value> {
    array.as_array().expect("an array").clone()
}

/// Checks that every recorded field is unchanged. An entry may have gained fields, and a gap's title is not stored.
fn assert_same_entries(current: &[Value], recorded: &[Value]) {
    assert!(recorded.len() >= 2 && current.len() == recorded.len(), "{current:#?} differs from {recorded:#?}");
    for (now, then) in current.iter().zip(recorded) {
        for (field, value) in then.as_object().expect("an object").iter().filter(|(field, _)| *field != "title") {
            assert_eq!(now[field], *value, "{field} of {then}");
        }
    }
}
