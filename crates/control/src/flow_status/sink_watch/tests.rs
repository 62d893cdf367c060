//! Tests when sinks are read, and what the results mean.

use serde_json::{Value, json};
use tenure_document::token::Token;
use tenure_flow_rules::gap::{GapKey, GapKind, GapRecords, reasons};

use super::*;

fn document(flow: usize, sink: Value) -> Shared<Document> {
    let source = json!({"tcp": {"address": "h:1"}});
    let document = json!({"id": format!("f{flow}"), "source": source, "codec": {"lines": {}}, "sink": sink});
    Shared::from(serde_json::from_value::<Document>(document).unwrap())
}

fn in_database(flow: usize, database: usize) -> Shared<Document> {
    document(flow, json!({"sqlite": {"path": format!("{database}.db"), "table": "t"}}))
}

fn waiting(counts: &[(usize, u64)]) -> SinkFindings {
    let counts = counts.iter().map(|(flow, count)| (in_database(*flow, 0).id.clone(), *count)).collect();
    SinkFindings { losses: Some(BTreeMap::new()), waiting: Some(counts) }
}

#[derive(Default)]
struct Node {
    watch: SinkWatch,
    second: u64,
    is_starting: bool,
}

impl Node {
    fn with_flows(flows: usize, databases: usize) -> Node {
        let mut node = Node::default();
        (0..flows).for_each(|flow| node.watch.started(Moment(0), &in_database(flow, flow % databases), None));
        node
    }

    fn now(&self) -> Moment {
        Moment(self.second * 1000)
    }

    /// Lets time pass, and completes each read at once. Returns the second and the number of flows of each read.
    fn run(&mut self, seconds: u64, findings: &SinkFindings) -> Vec<(u64, usize)> {
        let mut reads = Vec::new();
        for _ in 0..seconds {
            self.second += 1;
            let now = self.now();
            for read in self.watch.due_reads(now, self.is_starting) {
                reads.push((self.second, read.flows.len()));
                self.watch.finished(now, read, findings);
            }
        }
        reads
    }

    fn change(&mut self, flow: usize, database: usize) {
        let now = self.now();
        self.watch.changed(now, &in_database(flow, database), 1);
    }

    fn health(&self, flow: usize) -> DataHealth {
        self.watch.health(&in_database(flow, 0).id)
    }

    fn details(&self, flow: usize) -> Vec<String> {
        self.health(flow).problems.into_iter().map(|problem| problem.detail).collect()
    }
}

#[test]
fn a_sink_database_is_queried_only_once_if_all_its_flows_are_healthy() {
    let mut node = Node::with_flows(100, 2);
    assert_eq!(node.health(0), DataHealth::UNREAD);
    assert_eq!(node.run(3600, &waiting(&[])), [(2, 50), (2, 50)]);
    assert_eq!(node.health(0), DataHealth::GOOD);
    assert!(node.watch.in_databases.is_empty() && node.watch.pauses.is_empty());
}

#[test]
fn the_first_sink_query_runs_after_a_timeout_if_flows_are_still_starting() {
    let mut node = Node { is_starting: true, ..Node::with_flows(3, 1) };
    assert_eq!(node.run(100, &waiting(&[])), [(32, 3)]);
}

#[test]
fn queries_to_many_sink_databases_are_rate_limited() {
    let mut node = Node::with_flows(300, 300);
    assert_eq!(node.run(3, &waiting(&[])), [[(2, 1); 4], [(3, 1); 4]].concat());
    node.change(99, 99);
    node.run(1, &waiting(&[(99, 5)]));
    assert_eq!(node.health(99).waiting, Some(5));
}

#[test]
fn the_sink_is_queried_periodically_only_for_flows_with_a_data_problem() {
    let mut node = Node::with_flows(10, 1);
    assert_eq!(node.run(130, &waiting(&[(3, 28)])), [(2, 10), (62, 1), (122, 1)]);
    assert_eq!(node.details(3), ["28 rejected records have not been replayed yet"]);
    node.change(3, 0);
    assert_eq!(node.run(600, &waiting(&[])), [(131, 1)]);
    assert_eq!(node.health(3), DataHealth::GOOD);
}

#[test]
fn the_sink_is_queried_again_if_a_flow_changes_during_a_slow_query() {
    let mut node = Node { second: 2, ..Node::with_flows(1, 1) };
    let read = node.watch.due_reads(Moment(2000), false).remove(0);
    node.change(0, 0);
    assert_eq!(node.run(3, &waiting(&[])), []);
    node.watch.finished(Moment(5000), read, &waiting(&[]));
    assert_eq!(node.run(40, &waiting(&[(0, 1)])), [(35, 1)]);
    assert_eq!(node.details(0), ["1 rejected record has not been replayed yet"]);
}

#[test]
fn a_very_slow_sink_query_postpones_the_next_periodic_query() {
    let mut node = Node { second: 102, ..Node::with_flows(1, 1) };
    let read = node.watch.due_reads(Moment(2000), false).remove(0);
    node.watch.finished(Moment(102_000), read, &waiting(&[(0, 1)]));
    assert_eq!(node.run(1010, &waiting(&[(0, 1)])), [(1102, 1)]);
}

#[test]
fn a_failed_sink_query_is_retried_with_backoff() {
    let mut node = Node::with_flows(1, 1);
    node.run(2, &SinkFindings { losses: None, ..waiting(&[(0, 7)]) });
    let seconds = Vec::from_iter(node.run(200, &SinkFindings::default()).into_iter().map(|(second, _)| second));
    assert_eq!(seconds, [6, 14, 30, 62, 122, 182]);
    assert_eq!((node.health(0).missing, node.health(0).waiting), (None, Some(7)));
}

#[test]
fn the_cached_rejected_record_count_is_discarded_when_a_flow_switches_databases() {
    let (mut node, former) = (Node::with_flows(1, 1), in_database(0, 0));
    node.run(2, &waiting(&[(0, 7)]));
    node.watch.started(Moment(2000), &in_database(0, 0), Some(&*former));
    assert_eq!(node.health(0).waiting, Some(7));
    let read = node.watch.due_reads(Moment(62_000), false).remove(0);
    node.watch.started(Moment(62_000), &in_database(0, 1), Some(&*former));
    assert!(node.watch.finished(Moment(62_100), read, &waiting(&[(0, 7)])).is_empty());
    assert_eq!(node.health(0), DataHealth::UNREAD);
}

#[test]
fn the_lost_and_rejected_record_counts_of_a_stdout_sink_expire_after_a_day() {
    let (mut node, printed) = (Node::default(), document(0, json!({"stdout": {}})));
    node.watch.started(Moment(0), &printed, None);
    [2, 3].into_iter().for_each(|count| node.watch.changed(Moment(0), &printed, count));
    assert_eq!([0, 9, 9].map(|count| node.watch.lost(Moment(1000), &printed, count)), [true, true, false]);
    assert_eq!(node.run(100, &waiting(&[])), []);
    let undelivered = "5 rejected records have not been delivered; see rejected/f0.ndjson in the node's data directory";
    assert_eq!(node.details(0), ["at least 9 records went missing in the last 24 hours", undelivered]);
    assert_eq!(node.watch.expire(Moment(0).after(KNOWN_LOSS_WINDOW)).len(), 1);
    assert_eq!((node.health(0).missing, node.health(0).waiting), (Some(9), Some(0)));
    node.watch.expire(Moment(1000).after(KNOWN_LOSS_WINDOW));
    assert_eq!(node.health(0), DataHealth::GOOD);
}

#[test]
fn a_gap_is_reported_as_data_loss_only_if_records_are_known_to_be_missing() {
    let detail = |gaps: &[(&str, GapRecords, Option<u64>)]| {
        let mut loss = KnownLoss::default();
        for &(reason, records, missing) in gaps {
            loss.add(&Gap {
                flow: FlowId::new("f").unwrap(),
                key: GapKey { token: Token::first(1, 1), seq: 0, part: 0 },
                kind: GapKind::Failure,
                reason: reason.to_owned(),
                detail: String::new(),
                last_error: None,
                started_at: 0,
                is_start_exact: true,
                ended_at: Some(1),
                last_commit_at: None,
                position_before: None,
                position_after: None,
                records: Some(records),
                missing,
                backfill: None,
            });
        }
        loss.problem().map(|problem| problem.detail)
    };
    let harmless = [
        (reasons::SEEK, GapRecords::Unknown, None),
        ("source_closed", GapRecords::Unknown, None),
        ("holder_gone", GapRecords::Replayed, None),
        (reasons::SINK_STALLED, GapRecords::Delayed, None),
    ];
    assert_eq!(detail(&harmless), None);
    let counted =
        [("source_closed", GapRecords::Missing, Some(200)), (reasons::BACKLOG_FULL, GapRecords::Missing, Some(31))];
    assert_eq!(detail(&counted).unwrap(), "231 records went missing in the last 24 hours");
    let backlog = [("holder_gone", GapRecords::Missing, Some(21))];
    assert_eq!(detail(&backlog).unwrap(), "at least 21 records went missing in the last 24 hours");
    let rewind = [(reasons::SEEK, GapRecords::Missing, Some(19))];
    assert_eq!(detail(&rewind).unwrap(), "19 records went missing in the last 24 hours");
    let late = (reasons::STORED_LATE, GapRecords::Delayed, None);
    assert_eq!(detail(&[late]), None);
    let session = [("gap", GapRecords::Unknown, None)];
    assert_eq!(detail(&session).unwrap(), "an unknown number of records went missing in the last 24 hours");
}
