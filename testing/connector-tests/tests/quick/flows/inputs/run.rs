//! Runs one flow with real sources and sinks, and restarts it after each failure, as a node would.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use rusqlite::{Connection, OpenFlags};
use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_connector::stop::StopSignal;
use tenure_document::{
    flow::{OnLeaseLoss, reason::Code},
    moment::Moment,
};
use tenure_flow_rules::supervisor::Exit;
use tenure_pipeline::connectors::{Connectors, Setup};
use tenure_sinks::registry::Sinks;
use tokio::{task::JoinHandle, time::sleep};

use crate::support::{TIMEOUT, grant, spec, world};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RESTART_DELAY: Duration = Duration::from_millis(50);

pub(super) struct Run {
    dir: TempDir,
    /// How each attempt has ended.
    exits: Arc<Mutex<Vec<Exit>>>,
    task: JoinHandle<()>,
}

impl Run {
    /// Starts the flow. If it has an SQLite sink, it gets a new database.
    pub(super) fn start(document: &Value) -> Run {
        let (dir, mut document) = (TempDir::new().unwrap(), document.clone());
        if let Some(sqlite) = document["sink"].get_mut("sqlite") {
            sqlite["path"] = json!(dir.path().join("feeds.db"));
        }
        let (flow, exits) = (spec(&document.to_string()), Arc::new(Mutex::new(Vec::new())));
        let sinks = Arc::new(Sinks::new("tenure/test/1", world()));
        let opener = Arc::new(crate::flows::sources::sources());
        let (connectors, ended) = (Connectors::new(Setup { world: world(), opener, sinks }), Arc::clone(&exits));
        let task = tokio::spawn(async move {
            let mut grant = grant(OnLeaseLoss::RideThrough, 1);
            grant.validity.set(Moment(u64::MAX));
            loop {
                let attempt =
                    connectors.run(grant.clone(), flow.clone(), StopSignal::new(), Arc::default(), Arc::new(drop));
                let exit = attempt.await;
                let has_failed = matches!(exit, Exit::Failed(_));
                ended.lock().unwrap().push(exit);
                if !has_failed {
                    return;
                }
                grant.token = grant.token.next_attempt();
                sleep(RESTART_DELAY).await;
            }
        });
        Run { dir, exits, task }
    }

    pub(super) fn exits(&self) -> Vec<Exit> {
        self.exits.lock().unwrap().clone()
    }

    /// Waits until an attempt has failed with a reason that contains `expected`, and returns the reason's code.
    pub(super) async fn failure(&self, expected: &str) -> Code {
        let find = || {
            self.exits().into_iter().find_map(|exit| match exit {
                Exit::Failed(reason) if reason.detail.contains(expected) => Some(reason.code),
                _ => None,
            })
        };
        self.until(&format!("the flow fails with {expected:?}"), || find().is_some()).await;
        find().unwrap()
    }

    /// Waits until a finite feed has been stored to its end.
    pub(super) async fn completes(&self) {
        self.until("the flow completes", || self.exits().contains(&Exit::Finished)).await;
    }

    /// Returns a column of the sink as text, or an empty list if the table does not exist yet.
    pub(super) fn select(&self, column: &str, table: &str) -> Vec<String> {
        let read = || {
            let sink = Connection::open_with_flags(self.dir.path().join("feeds.db"), OpenFlags::SQLITE_OPEN_READ_ONLY)?;
            let mut query = sink.prepare(&format!("SELECT coalesce(cast({column} AS text), 'NULL') FROM {table}"))?;
            query.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()
        };
        read().unwrap_or_default()
    }

    pub(super) fn rejected(&self) -> Vec<String> {
        self.select("error || ': ' || cast(raw AS text)", "tenure_rejected")
    }

    /// Waits until at least `count` rows are stored, and returns their values in `column`.
    pub(super) async fn rows(&self, column: &str, count: usize) -> Vec<String> {
        self.until(&format!("{count} rows are stored"), || self.select(column, "t").len() >= count).await;
        self.select(column, "t")
    }

    pub(super) async fn until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let start = Instant::now();
        while !condition() {
            assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}; last exit: {:?}", self.exits().pop());
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.task.abort();
    }
}
