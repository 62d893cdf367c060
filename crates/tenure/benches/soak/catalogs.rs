//! Two catalogs whose lists keep changing. One lists the feeds with even numbers, and the other lists the rest.
//!
//! The feed server has a few more feeds than the lists. The unlisted feeds are a window that moves with each change, so
//! the number of rows is constant. The first rows to be added are new, and the later ones have been removed before.

use std::{
    fmt::Write,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_fleet::client::Api;
use tokio::time::sleep;

use crate::harness::{contestants::Contestant, feeds, postgres, records};

const NAMES: [&str; 2] = ["even", "odd"];
/// Number of changes after which a removed row returns.
const UNLISTED_CHANGES: usize = 10;
/// Number of reads of a list between two changes. A flow is removed when three reads have lacked its row.
const READS_PER_CHANGE: u32 = 6;
/// The first value of each row's `max_line`. An edit increases it, which changes the flow's codec.
const FIRST_MAX_LINE: u64 = 65_536;
/// Maximum time for the flows to follow the last change. It allows for several waves.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Catalogs {
    dir: TempDir,
    /// The row of each feed.
    rows: Vec<Row>,
    /// Number of rows that one change adds, that it removes, and that it edits.
    rows_per_change: usize,
    /// Number of rows that have been removed so far, which is also the start of the window.
    removed: usize,
}

struct Row {
    is_listed: bool,
    max_line: u64,
}

impl Catalogs {
    /// Writes lists with `listed` rows in all, which will be changed `changes` times.
    pub(crate) fn new(listed: usize, changes: usize) -> Catalogs {
        // Remove at most half of the rows in a run, because a catalog limits the removals in one day.
        let rows_per_change = (listed / 500).min(listed / 2 / changes).max(1);
        let unlisted = rows_per_change * UNLISTED_CHANGES;
        let rows = (0..unlisted + listed).map(|feed| Row { is_listed: feed >= unlisted, max_line: FIRST_MAX_LINE });
        let dir = tempfile::tempdir().expect("a temporary directory");
        let catalogs = Catalogs { dir, rows: rows.collect(), rows_per_change, removed: 0 };
        catalogs.write();
        catalogs
    }

    /// Returns the number of feeds, including the unlisted ones.
    pub(crate) fn total_feeds(&self) -> usize {
        self.rows.len()
    }

    /// Creates the catalogs. Only the first one gets the contestant's sink options.
    pub(crate) async fn apply(&self, api: &Api, source: &Value, contestant: &Contestant, change_interval: Duration) {
        let every = format!("{}s", (change_interval / READS_PER_CHANGE).as_secs().max(1));
        for name in NAMES {
            let mut flow = feeds::flow(0, source, &postgres::sink("trades"));
            flow["id"] = "${feed}".into();
            flow["params"]["feed"] = "${feed}".into();
            flow["codec"]["ndjson"]["max_line"] = "${max_line}".into();
            if name == NAMES[0] {
                contestant.configure(&mut flow);
            }
            let catalog = json!({
                "catalog": name,
                "from": { "file": { "path": self.path(name) } },
                "every": every,
                "removals": { "after": every, "most": "100%" },
                "flow": flow,
            });
            let body = Some(("application/json", catalog.to_string()));
            let response = api.call(Method::PUT, &format!("/v1/catalogs/{name}"), body).await;
            response.unwrap_or_else(|error| panic!("cannot apply the catalog {name}: {error}"));
        }
    }

    /// Adds, removes and edits some rows.
    pub(crate) fn change(&mut self) {
        let (total, unlisted) = (self.rows.len(), self.rows_per_change * UNLISTED_CHANGES);
        for first in self.removed..self.removed + self.rows_per_change {
            self.rows[first % total].is_listed = true;
            self.rows[(first + unlisted) % total].is_listed = false;
            self.rows[(first + total / 2) % total].max_line += 1;
        }
        self.removed += self.rows_per_change;
        self.write();
    }

    pub(crate) fn list_all(&mut self) {
        self.rows.iter_mut().for_each(|row| row.is_listed = true);
        self.write();
    }

    pub(crate) fn summary(&self) -> String {
        format!("{0} rows were added, {0} removed and {0} edited", self.removed)
    }

    /// Waits until the flows match the rows. Returns the IDs of those that still differ after [`SETTLE_TIMEOUT`].
    pub(crate) async fn outdated_flows(&self, api: &Api) -> Vec<String> {
        let (start, mut suspects) = (Instant::now(), Vec::from_iter(self.rows.iter().enumerate()));
        while !suspects.is_empty() && start.elapsed() < SETTLE_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            let flows = api.flows().await.expect("the flows are listed");
            for (feed, row) in std::mem::take(&mut suspects) {
                let id = records::name(feed);
                let is_current = match (row.is_listed, flows.contains_key(&id)) {
                    (true, true) if row.max_line != FIRST_MAX_LINE => max_line(api, &id).await == row.max_line,
                    (is_listed, exists) => is_listed == exists,
                };
                suspects.extend((!is_current).then_some((feed, row)));
            }
        }
        suspects.into_iter().map(|(feed, _)| records::name(feed)).collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.csv"))
    }

    fn write(&self) {
        for (parity, name) in NAMES.into_iter().enumerate() {
            let mut text = "feed,max_line\n".to_owned();
            for (feed, row) in self.rows.iter().enumerate().filter(|(feed, row)| feed % 2 == parity && row.is_listed) {
                writeln!(text, "{},{}", records::name(feed), row.max_line).expect("writing to memory succeeds");
            }
            let draft = self.path("draft");
            fs::write(&draft, text).and_then(|()| fs::rename(&draft, self.path(name))).expect("the list is written");
        }
    }
}

async fn max_line(api: &Api, id: &str) -> u64 {
    let flow = api.flow(id).await.expect("the flow is readable");
    flow["spec"]["codec"]["ndjson"]["max_line"].as_u64().unwrap_or_else(|| panic!("the flow has no max_line: {flow}"))
}
