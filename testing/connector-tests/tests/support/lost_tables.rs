//! Contract tests for a database that loses Tenure's tables or the user's table between two runs of the real pipeline.

use std::sync::{Arc, atomic::Ordering};

use serde_json::json;
use tenure_connector::{
    gauge::Gauge,
    stop::{Stop, StopSignal},
};
use tenure_document::flow::Spec;
use tenure_flow_rules::{
    gap::{Gap, GapRecords, reasons},
    grant::{ClaimContext, Grant},
    last_commit::LastCommit,
    supervisor::Exit,
};
use tenure_pipeline::connectors::{Connectors, Setup};
use tenure_sources::{exec::ExecList, opener::Sources};
use tenure_testbed::feed::RecordFeed;

use super::{
    archive::{gaps_when, id},
    eventually,
    sinks::{Database, grant, open, sinks},
    world,
};

/// Defines the tests of this module for one database.
#[macro_export]
macro_rules! lost_tables_contract {
    ($database:expr) => {
        $crate::contract_tests!(lost_tables, $crate::support::lost_tables, $database;
            a_flow_without_a_fence_continues_only_if_the_shared_table_has_its_own_rows
            a_flow_that_knows_no_position_waits_and_names_the_commands
            a_flow_reports_once_that_its_table_was_created_again
        );
    };
}

/// A flow that resumes, and stores its ID in each row. Each run is on a new node.
struct Flow {
    spec: Arc<Spec>,
    feed: RecordFeed,
    epoch: u64,
    last_commit: Option<LastCommit>,
}

impl Flow {
    fn new(id: &str, database: &dyn Database) -> Flow {
        let feed = RecordFeed::resuming();
        let document = json!({
            "id": id,
            "params": { "feed": format!("{id}'s \\ $feed") },
            "source": feed.upstream.tcp(),
            "codec": { "ndjson": { "position": { "at": "/seq", "order": "increasing" } } },
            "sink": database.sink(json!({ "n": "/n", "feed": { "param": "feed" } })),
        });
        Flow { spec: super::spec(&document.to_string()), feed, epoch: 0, last_commit: None }
    }

    /// Sends the numbers, and runs the flow until it has committed them and `has_gaps` holds, or until it fails.
    async fn run(&mut self, numbers: &[i64], has_gaps: fn(&[Gap]) -> bool) -> Exit {
        numbers.iter().for_each(|n| self.feed.send(json!({ "n": n })));
        self.epoch += 1;
        let (flow, sinks) = (self.spec.id.as_str(), Arc::new(sinks(&format!("n{}", self.epoch))));
        let opener = Arc::new(Sources::new(ExecList::default()));
        let node = Connectors::new(Setup { world: world(), opener, sinks: sinks.clone() });
        let context = ClaimContext { last_commit: self.last_commit.take(), ..ClaimContext::default() };
        let grant = Grant { context: Some(Arc::new(context)), ..grant(flow, self.epoch, self.epoch.into()) };
        let (stop, gauge, token) = (StopSignal::new(), Arc::new(Gauge::default()), grant.token);
        let run = tokio::spawn(node.run(grant, self.spec.clone(), stop.clone(), gauge.clone(), Arc::new(drop)));
        let sent = self.feed.sent().to_string();
        let has_all =
            || gauge.committed.load(Ordering::Relaxed) > 0 && gauge.position().is_some_and(|it| *it.0 == sent);
        eventually("the records are committed", || has_all() || run.is_finished()).await;
        gaps_when(&open(&sinks, &self.spec), &[flow], has_gaps).await;
        stop.raise(Stop::Flush);
        let exit = run.await.unwrap();
        self.last_commit = node.last_commit(&id(flow), token);
        exit
    }
}

fn numbers(database: &dyn Database) -> Vec<i64> {
    let mut numbers = Vec::from_iter(database.select(&["n"]).iter().map(|row| row[0].parse::<i64>().unwrap()));
    numbers.sort_unstable();
    numbers
}

pub(crate) async fn a_flow_without_a_fence_continues_only_if_the_shared_table_has_its_own_rows(
    database: &dyn Database,
) {
    let (mut kept, mut lost) = (Flow::new("kept", database), Flow::new("lost", database));
    lost.run(&[11, 12], |_| true).await;
    database.drop_table("t");
    kept.run(&[1, 2], |_| true).await;
    database.drop_table("tenure_flow_fence");

    let is_reported = |gaps: &[Gap]| gaps.iter().any(|gap| gap.reason == reasons::FENCE_LOST);
    assert_eq!(kept.run(&[3], is_reported).await, Exit::Stopped);
    assert_eq!(lost.run(&[13], |_| true).await, Exit::Stopped);
    assert_eq!(numbers(database), [1, 2, 3, 11, 12, 13]);
}

pub(crate) async fn a_flow_that_knows_no_position_waits_and_names_the_commands(database: &dyn Database) {
    let mut flow = Flow::new("f", database);
    flow.run(&[1, 2], |_| true).await;
    database.drop_table("tenure_flow_fence");
    flow.last_commit = LastCommit::unknown(&flow.spec, 0, grant("f", 1, 1).token);

    // The second holder finds the fence that the first has created.
    for number in [3, 4] {
        let Exit::Failed(reason) = flow.run(&[number], |_| true).await else { panic!("the flow has started again") };
        assert!(["flow seek f POSITION", "flow restart f --from-start"].iter().all(|it| reason.detail.contains(it)));
    }
    assert_eq!(numbers(database), [1, 2]);
}

pub(crate) async fn a_flow_reports_once_that_its_table_was_created_again(database: &dyn Database) {
    let mut flow = Flow::new("f", database);
    flow.run(&[1, 2], |_| true).await;
    database.drop_table("t");

    let is_reported = |gaps: &[Gap]| {
        matches!(gaps, [gap] if gap.reason == reasons::TABLE_CREATED
            && (gap.records, gap.position_after.as_deref()) == (Some(GapRecords::Missing), Some("2")))
    };
    for number in [3, 4] {
        flow.run(&[number], is_reported).await;
    }
    assert_eq!(numbers(database), [3, 4]);
}
