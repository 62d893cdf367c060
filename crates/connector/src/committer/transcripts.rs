//! Transcript tests of the committer. Each step's effects are rendered as text, one line per effect.

use tenure_codec::record::{Position, PositionTag, RecordHash};
use tenure_document::flow::reason::Code;

use super::*;

mod pacing;

/// A payload that has only a row count, and a flag that allows it to wait.
#[derive(Debug)]
pub(super) struct Rows(pub(super) usize, pub(super) bool);

impl Payload for Rows {
    fn rows(&self) -> usize {
        self.0
    }
    fn rejected(&self) -> usize {
        0
    }
    fn weight(&self) -> usize {
        self.0 * 10
    }
    fn may_wait(&self) -> bool {
        self.1
    }
    fn outlasts(&self, _: &Reason) -> bool {
        self.0 == KEPT_ROWS
    }
    fn tag(&self) -> PositionTag {
        if self.0 == TAGGED_ROWS { RecordHash::of("a").at(&Position("7".into())) } else { PositionTag::default() }
    }
}

/// A batch with this many rows cannot be read again.
const KEPT_ROWS: usize = 71;
/// A batch with this many rows has a tag.
const TAGGED_ROWS: usize = 73;
const HOLDER: Holder = Holder(7);

fn token() -> Token {
    Token::first(1, 1)
}

/// A committer with a fake clock, and readable names for its tickets and nonces.
struct Scenario {
    machine: Committer<Rows>,
    now: Moment,
    tickets: Vec<String>,
    nonces: Vec<Nonce>,
    /// Whether the next submissions may wait for other flows.
    may_wait: bool,
}

impl Scenario {
    fn new(writers: usize) -> Scenario {
        Scenario {
            machine: Committer::new(writers, Rng::from_seed(1)),
            now: Moment(1000),
            tickets: Vec::new(),
            nonces: Vec::new(),
            may_wait: false,
        }
    }

    /// Builds a scenario in which `loads` have just been sent together as batch 2. They were queued while the only
    /// writer was busy. Each load is a tuple of (target, flow, rows).
    fn gathered(loads: &[(&str, &str, usize)]) -> Scenario {
        let mut s = Scenario::new(1);
        s.submit("x", 1);
        for (target, flow, rows) in loads {
            s.submit_to(target, flow, *rows, None);
        }
        s.after(5);
        s.done(1);
        s
    }

    fn after(&mut self, ms: u64) -> Vec<String> {
        self.now = Moment(self.now.0 + ms);
        self.step(Input::Tick)
    }

    fn submit(&mut self, flow: &str, rows: usize) -> Vec<String> {
        self.submit_to("t", flow, rows, None)
    }

    fn submit_to(&mut self, target: &str, flow: &str, rows: usize, until: Option<u64>) -> Vec<String> {
        self.submit_under(until.map(|until| Validity::until(Moment(until))), target, flow, rows)
    }

    fn submit_under(&mut self, until: Option<Validity>, target: &str, flow: &str, rows: usize) -> Vec<String> {
        self.tickets.push(flow.to_owned());
        let submission = Submission {
            ticket: Ticket(self.tickets.len() as u64 - 1),
            flow: FlowId::new(flow).unwrap(),
            token: token(),
            holder: HOLDER,
            origin: 0,
            seq: 5,
            target: target.into(),
            until,
            load: Rows(rows, self.may_wait),
        };
        self.step(Input::Submit(submission.into()))
    }

    fn done(&mut self, batch: u64) -> Vec<String> {
        self.result(batch, WorkResult::Done { rejected_rows: Vec::new() })
    }

    fn refused(&mut self, batch: u64) -> Vec<String> {
        self.result(
            batch,
            WorkResult::Rejected(RowRejection { error: "no".into(), target: None, row: None, fault: Fault::Row }),
        )
    }

    fn result(&mut self, batch: u64, result: WorkResult) -> Vec<String> {
        self.step(Input::WorkResult(BatchId(batch), result))
    }

    fn step(&mut self, input: Input<Rows>) -> Vec<String> {
        let effects = self.machine.step(self.now, input);
        effects.into_iter().map(|effect| self.describe(effect)).collect()
    }

    fn nonce(&self, number: usize) -> Nonce {
        self.nonces[number - 1]
    }

    fn describe(&mut self, effect: Effect<Rows>) -> String {
        match effect {
            Effect::Do { batch, writer, work } => format!("writer {writer}: {} {}", batch.0, self.describe_work(work)),
            Effect::Cancel { batch, writer } => format!("writer {writer}: cancel {}", batch.0),
            Effect::Reply(part, written) => {
                let ticket = part.ticket;
                let outcome = match written {
                    Written::Committed { rows, rejected: 0 } => format!("{rows} committed"),
                    Written::Committed { rows, rejected } => format!("{rows} committed, {rejected} rejected"),
                    Written::Fenced { by } => format!("fenced by {by}"),
                    Written::Failed(reason) => format!("failed: {reason}"),
                };
                format!("{}: {outcome}", self.tickets[ticket.0 as usize])
            }
        }
    }

    fn describe_work(&mut self, work: Work<Rows>) -> String {
        match work {
            Work::Commit { nonce, members, until: _ } => {
                self.nonces.push(nonce);
                let members: Vec<String> = members.iter().map(member).collect();
                format!("commits {} as n{}", members.join(" "), self.nonces.len())
            }
            Work::Probe(probed) => format!("tries {}", member(&probed)),
            Work::ReadFences(flows) => {
                let flows: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
                format!("reads fences of {}", flows.join(" "))
            }
        }
    }
}

fn member(member: &Member<Rows>) -> String {
    let rows: Vec<String> = member.rows.iter().map(|range| format!("{}..{}", range.start, range.end)).collect();
    format!("{}[{}]", member.submission.flow, rows.join(","))
}

fn stored(token: Token, seq: u64, nonce: Nonce) -> StoredFence {
    StoredFence { token, holder: HOLDER, seq, nonce }
}

fn flow(name: &str) -> FlowId {
    FlowId::new(name).unwrap()
}

fn fences_read(rows: &[(&str, StoredFence)]) -> WorkResult {
    WorkResult::FencesRead(rows.iter().map(|(name, row)| (flow(name), *row)).collect())
}

fn lost() -> Reason {
    Reason::new(Code::SinkUnreachable, "gone")
}

const NOTHING: [&str; 0] = [];

#[test]
fn batches_are_combined_into_one_transaction_while_all_writers_are_busy() {
    let mut s = Scenario::new(1);
    assert_eq!(s.submit("b", 3), ["writer 0: 1 commits b[0..3] as n1"]);
    assert_eq!(s.submit("c", 1), NOTHING);
    assert_eq!(s.submit("a", 2), NOTHING);
    assert_eq!(s.after(7), NOTHING);
    assert_eq!(s.done(1), ["b: 3 committed", "writer 0: 2 commits a[0..2] c[0..1] as n2"]);
    assert_eq!(s.done(2), ["a: 2 committed", "c: 1 committed"]);
}

#[test]
fn only_a_full_batch_skips_the_short_delay_between_transactions() {
    let mut s = Scenario::new(3);
    assert_eq!(s.submit("a", 1), ["writer 0: 1 commits a[0..1] as n1"]);
    assert_eq!(s.submit("b", 1), NOTHING);
    assert_eq!(s.machine.wake(s.now), Some(Moment(1005)));
    assert_eq!(s.after(5), ["writer 1: 2 commits b[0..1] as n2"]);
    assert_eq!(s.submit("c", MAX_ROWS), ["writer 2: 3 commits c[0..20000] as n3"]);
}

#[test]
fn a_flow_has_at_most_one_transaction_in_progress() {
    let mut s = Scenario::new(2);
    assert_eq!(s.submit("a", 1), ["writer 0: 1 commits a[0..1] as n1"]);
    assert_eq!(s.submit("a", 2), NOTHING);
    assert_eq!(s.after(50), NOTHING);
    assert_eq!(s.done(1), ["a: 1 committed", "writer 0: 2 commits a[0..2] as n2"]);
}

#[test]
fn a_fenced_flow_is_removed_from_the_batch_and_the_other_flows_are_retried() {
    let mut s = Scenario::new(1);
    s.submit("x", 1);
    s.submit("a", 1);
    s.submit("b", 1);
    s.after(5);
    assert_eq!(s.done(1), ["x: 1 committed", "writer 0: 2 commits a[0..1] b[0..1] as n2"]);
    let newer = Token::first(1, 9);
    let fenced = WorkResult::Fenced(vec![(flow("a"), Some(stored(newer, 8, Nonce(1))))]);
    assert_eq!(s.result(2, fenced), ["a: fenced by 1.9.0", "writer 0: 3 commits b[0..1] as n3"]);
}

#[test]
fn the_search_for_a_bad_row_stops_when_the_flow_is_fenced() {
    let mut s = Scenario::new(1);
    s.submit("a", 4);
    assert_eq!(s.refused(1), ["writer 0: 2 tries a[0..2]"]);
    let fenced = WorkResult::Fenced(vec![(flow("a"), Some(stored(Token::first(1, 9), 8, Nonce(1))))]);
    assert_eq!(s.result(2, fenced), ["a: fenced by 1.9.0"]);
}

#[test]
fn a_flow_is_fenced_if_another_process_has_written_with_the_same_token() {
    let mut s = Scenario::new(1);
    s.submit("a", 1);
    let fenced = WorkResult::Fenced(vec![(flow("a"), Some(stored(token(), 5, Nonce(1))))]);
    assert_eq!(s.result(1, fenced), ["a: fenced by 1.1.0"]);
}

#[test]
fn a_commit_whose_response_is_lost_is_confirmed_by_reading_the_fences() {
    let mut s = Scenario::gathered(&[("t", "a", 2), ("t", "b", 1)]);
    assert_eq!(s.result(2, WorkResult::Ambiguous(lost())), ["writer 0: 3 reads fences of a b"]);
    // The fence row of flow `a` holds this commit attempt's nonce. That proves that the transaction committed, for both
    // flows. Another holder has since overwritten the fence row of flow `b`.
    let seen = fences_read(&[("a", stored(token(), 5, s.nonce(2))), ("b", stored(Token::first(1, 4), 9, Nonce(3)))]);
    assert_eq!(s.result(3, seen), ["a: 2 committed", "b: 1 committed"]);
}

#[test]
fn a_nonce_with_a_tag_confirms_a_commit_only_with_the_sequence_number_of_its_batch() {
    for (seq, is_confirmed) in [(5, true), (6, false)] {
        let mut s = Scenario::gathered(&[("t", "a", TAGGED_ROWS), ("t", "b", 1)]);
        s.result(2, WorkResult::Ambiguous(lost()));
        let (nonce, newer) = (Nonce(Rows(TAGGED_ROWS, false).tag().in_nonce(s.nonce(2).0)), Token::first(1, 4));
        let replies = s.result(3, fences_read(&[("a", stored(newer, seq, nonce)), ("b", stored(newer, 9, Nonce(3)))]));
        assert_eq!(replies == ["a: 73 committed", "b: 1 committed"], is_confirmed, "{replies:?}");
    }
}

#[test]
fn a_commit_that_succeeds_just_before_its_retry_is_reported_as_committed() {
    let mut s = Scenario::new(1);
    s.submit("a", 2);
    assert_eq!(s.result(1, WorkResult::Ambiguous(lost())), ["writer 0: 2 reads fences of a"]);
    let before = stored(token(), 4, Nonce(3));
    assert_eq!(s.result(2, fences_read(&[("a", before)])), ["writer 0: 3 commits a[0..2] as n2"]);
    // The first attempt's transaction committed late: after the fence was read, but before the retry.
    let fenced = WorkResult::Fenced(vec![(flow("a"), Some(stored(token(), 5, s.nonce(1))))]);
    assert_eq!(s.result(3, fenced), ["a: 2 committed"]);
}

#[test]
fn a_duplicate_key_error_on_a_retry_does_not_reject_already_committed_rows() {
    let mut s = Scenario::new(1);
    s.submit("a", 2);
    s.result(1, WorkResult::Ambiguous(lost()));
    s.result(2, fences_read(&[("a", stored(token(), 4, Nonce(3)))]));
    // The retry gets a "duplicate key" error, because the first attempt has committed the same rows in the meantime.
    assert_eq!(s.refused(3), ["writer 0: 4 reads fences of a"]);
    assert_eq!(s.result(4, fences_read(&[("a", stored(token(), 5, s.nonce(1)))])), ["a: 2 committed"]);
}

#[test]
fn a_retry_leaves_out_the_flows_whose_rows_were_already_committed() {
    let mut s = Scenario::new(1);
    s.submit("a", 1);
    s.submit("b", 1);
    assert_eq!(s.result(1, WorkResult::Ambiguous(lost())), ["writer 0: 2 reads fences of a b"]);
    let before = stored(token(), 4, Nonce(3));
    assert_eq!(
        s.result(2, fences_read(&[("a", before), ("b", before)])),
        ["writer 0: 3 commits a[0..1] b[0..1] as n2"]
    );
    assert_eq!(s.refused(3), ["writer 0: 4 reads fences of a b"]);
    let seen = fences_read(&[("a", stored(token(), 5, s.nonce(1))), ("b", before)]);
    assert_eq!(s.result(4, seen), ["a: 1 committed", "writer 0: 5 commits b[0..1] as n3"], "b is not to blame");
}

#[test]
fn only_the_bad_row_is_rejected_when_a_transaction_with_several_flows_fails() {
    let mut s = Scenario::new(1);
    s.submit("x", 1);
    for name in ["a", "b", "c", "d"] {
        s.submit(name, 4);
    }
    s.after(5);
    assert_eq!(s.done(1).last().unwrap(), "writer 0: 2 commits a[0..4] b[0..4] c[0..4] d[0..4] as n2");
    assert_eq!(s.refused(2), ["writer 0: 3 commits a[0..4] b[0..4] as n3"]);
    assert_eq!(s.done(3), ["a: 4 committed", "b: 4 committed", "writer 0: 4 commits c[0..4] d[0..4] as n4"]);
    assert_eq!(s.refused(4), ["writer 0: 5 commits c[0..4] as n5"]);
    assert_eq!(s.refused(5), ["writer 0: 6 tries c[0..2]"]);
    assert_eq!(s.done(6), ["writer 0: 7 tries c[0..4]"]);
    assert_eq!(s.refused(7), ["writer 0: 8 tries c[0..3]"]);
    assert_eq!(s.refused(8), ["writer 0: 9 tries c[0..2,3..4]"]);
    assert_eq!(s.done(9), ["writer 0: 10 commits c[0..2,3..4] as n6"]);
    assert_eq!(s.done(10), ["c: 3 committed, 1 rejected", "writer 0: 11 commits d[0..4] as n7"]);
    assert_eq!(s.done(11), ["d: 4 committed"]);
}

#[test]
fn the_search_for_a_bad_row_is_short_if_the_sink_identifies_the_table_and_row() {
    let mut s = Scenario::gathered(&[("t", "a", 100), ("t", "b", 100), ("u", "c", 100)]);
    let named = |row| {
        WorkResult::Rejected(RowRejection {
            error: "no".into(),
            target: Some("t".into()),
            row: Some((Ticket(2), row)),
            fault: Fault::Row,
        })
    };
    assert_eq!(s.result(2, named(50)), ["writer 0: 3 commits b[0..100] as n3"]);
    assert_eq!(s.result(3, named(50)), ["writer 0: 4 tries b[0..50]"]);
    assert_eq!(s.done(4), ["writer 0: 5 tries b[0..51]"]);
    assert_eq!(s.result(5, named(50)), ["writer 0: 6 tries b[0..50,51..100]"]);
    assert_eq!(s.done(6), ["writer 0: 7 commits b[0..50,51..100] as n4"]);
    assert_eq!(s.done(7)[..1], ["b: 99 committed, 1 rejected"]);
}

#[test]
fn retrying_batches_with_bad_rows_leaves_a_writer_free_for_other_flows() {
    let mut s = Scenario::new(2);
    s.submit("a", 4);
    assert_eq!(s.refused(1), ["writer 0: 2 tries a[0..2]"]);
    s.after(5);
    assert_eq!(s.submit("b", 4), ["writer 1: 3 commits b[0..4] as n2"]);
    assert_eq!(s.refused(3), ["writer 1: 4 tries b[0..2]"], "a bisection that has started continues");
    assert_eq!(s.done(4), ["writer 1: 5 tries b[0..4]"]);
    let again = WorkResult::Retry { target: Some("t".into()), reason: lost() };
    assert_eq!(s.result(5, again), NOTHING);
    assert_eq!(s.after(100), NOTHING, "the other suspect is still at work");
    assert_eq!(s.submit_to("u", "c", 1, None), ["writer 1: 6 commits c[0..1] as n3"]);
}

#[test]
fn only_the_flows_that_write_to_a_missing_table_fail() {
    let mut s = Scenario::gathered(&[("t", "a", 9), ("u", "b", 9)]);
    let unfit =
        WorkResult::TableUnusable { target: Some("t".into()), reason: Reason::new(Code::SinkRefuses, "no table t") };
    assert_eq!(s.result(2, unfit), ["a: failed: sink_refuses: no table t"]);
    assert_eq!(s.after(5), ["writer 0: 3 commits b[0..9] as n3"]);
}

#[test]
fn a_table_that_has_failed_gets_transactions_of_its_own() {
    let mut s = Scenario::gathered(&[("t", "a", 9), ("u", "b", 9)]);
    let unfit = WorkResult::TableUnusable { target: Some("t".into()), reason: Reason::new(Code::SinkRefuses, "no") };
    s.result(2, unfit);
    let mut started = [s.submit_to("t", "c", 9, None), s.after(5)].concat();
    started.extend([s.done(3), s.after(100)].concat());
    started.retain(|line| line.contains("commits"));
    assert!(started.len() == 2 && started[0].contains("b[0..9] as") && !started[0].contains("c["), "{started:?}");
}

#[test]
fn the_batches_that_wait_for_a_locked_table_share_one_transaction() {
    let mut s = Scenario::new(2);
    s.submit("a", 1);
    let locked = WorkResult::Retry { target: Some("t".into()), reason: Reason::new(Code::SinkRefuses, "t is locked") };
    s.result(1, locked);
    assert_eq!(s.after(500), ["writer 0: 2 commits a[0..1] as n2"]);
    for flow in ["b", "c"] {
        assert_eq!([s.submit(flow, 1), s.after(500)].concat(), NOTHING);
    }
    let started = s.done(2).concat();
    assert!(started.contains("b[0..1]") && started.contains("c[0..1]") && !started.contains("writer 1"), "{started}");
}

#[test]
fn a_locked_table_delays_its_own_flows_only() {
    let mut s = Scenario::gathered(&[("t", "a", 9), ("u", "b", 9)]);
    let locked = WorkResult::Retry { target: Some("t".into()), reason: Reason::new(Code::SinkRefuses, "t is locked") };
    assert_eq!(s.result(2, locked.clone()), NOTHING);
    assert_eq!(s.after(5), ["writer 0: 3 commits b[0..9] as n3"]);
    assert_eq!(s.done(3), ["b: 9 committed"]);
    assert_eq!(s.after(100), ["writer 0: 4 commits a[0..9] as n4"]);
    s.now = s.now.after(RETRY_TIMEOUT);
    assert_eq!(s.result(4, locked), ["a: failed: sink_refuses: t is locked"]);
}

#[test]
fn a_flow_with_a_locked_fence_is_retried_separately_and_does_not_delay_other_flows() {
    let mut s = Scenario::new(2);
    s.submit("x", 1);
    s.submit("a", 1);
    s.submit("b", 1);
    s.after(5);
    let held =
        || WorkResult::FenceLocked { flows: vec![flow("a")], reason: Reason::new(Code::SinkRefuses, "a is held") };
    assert_eq!(s.result(2, held()), ["writer 1: 3 commits b[0..1] as n3"]);
    assert_eq!(s.done(3), ["b: 1 committed"]);
    assert_eq!(s.after(100), ["writer 1: 4 commits a[0..1] as n4"]);
    s.now = s.now.after(RETRY_TIMEOUT);
    assert_eq!(s.result(4, held()), ["a: failed: sink_refuses: a is held"]);
}

#[test]
fn writes_are_retried_during_a_short_outage_and_fail_after_the_retry_timeout() {
    let mut s = Scenario::new(1);
    s.submit("a", 1);
    let refused = || WorkResult::Retry { target: None, reason: lost() };
    assert_eq!(s.result(1, refused()), ["writer 0: 2 commits a[0..1] as n2"], "the first retry is immediate");
    assert_eq!(s.result(2, refused()), NOTHING);
    assert_eq!(s.machine.wake(s.now), Some(s.now.after(Duration::from_millis(100))));
    assert_eq!(s.after(100), ["writer 0: 3 commits a[0..1] as n3"]);
    assert_eq!(s.submit("b", 1), NOTHING);
    s.now = s.now.after(RETRY_TIMEOUT);
    assert_eq!(s.result(3, refused()), ["a: failed: sink_unreachable: gone", "b: failed: sink_unreachable: gone"]);
    assert_eq!(s.submit("c", 1), NOTHING);
    assert_eq!(s.after(200), ["writer 0: 4 commits c[0..1] as n4"]);
    assert_eq!(s.done(4), ["c: 1 committed"]);
}

#[test]
fn a_batch_that_cannot_be_read_again_is_retried_alone_until_the_longer_timeout() {
    let mut s = Scenario::gathered(&[("t", "kept", KEPT_ROWS), ("t", "a", 1)]);
    let refused = || WorkResult::Retry { target: None, reason: lost() };
    s.result(2, refused());
    s.now = s.now.after(RETRY_TIMEOUT);
    assert_eq!(s.result(3, refused()), ["a: failed: sink_unreachable: gone"]);
    s.submit("b", 1);
    assert_eq!(s.after(1000), ["writer 0: 4 commits kept[0..71] as n4"]);
    assert_eq!(s.result(4, refused()), NOTHING);
    assert_eq!(s.after(200), ["writer 0: 5 commits b[0..1] as n5"], "another flow gets its turn");
    assert_eq!(s.done(5)[0], "b: 1 committed");
    s.now = s.now.after(MAX_RETRY_TIMEOUT);
    s.after(0);
    assert_eq!(s.result(6, refused()), ["kept: failed: sink_unreachable: gone"]);
}

#[test]
fn a_write_of_a_strict_flow_is_cancelled_when_the_lease_expires() {
    let mut s = Scenario::new(1);
    s.submit("x", 1);
    s.submit_to("t", "strict", 1, Some(1100));
    s.submit_to("t", "fenced", 1, None);
    s.submit_to("t", "waiting", 1, Some(1100));
    s.after(5);
    assert_eq!(s.done(1).last().unwrap(), "writer 0: 2 commits fenced[0..1] strict[0..1] waiting[0..1] as n2");
    assert_eq!(s.submit_to("t", "late", 1, Some(1100)), NOTHING);
    assert_eq!(s.machine.wake(s.now), Some(Moment(1100)));
    let unconfirmed = "failed: lease_doubtful: the node could not renew its session in time; the write was \
        abandoned before the sink responded";
    assert_eq!(
        s.after(95),
        [
            format!("late: {unconfirmed}"),
            "writer 0: cancel 2".to_owned(),
            format!("strict: {unconfirmed}"),
            format!("waiting: {unconfirmed}"),
        ]
    );
    assert_eq!(s.result(2, WorkResult::Ambiguous(lost())), ["writer 0: 3 reads fences of fenced"]);
}

#[test]
fn a_write_of_a_strict_flow_continues_as_long_as_the_lease_is_renewed() {
    let mut s = Scenario::new(1);
    let session = Validity::until(Moment(1100));
    s.submit_under(Some(session.clone()), "t", "a", 1);
    s.submit_under(Some(session.clone()), "t", "b", 1);
    session.set(Moment(1200));
    assert_eq!(s.after(100), NOTHING, "it was renewed");
    assert_eq!(s.machine.wake(s.now), Some(Moment(1200)));
    assert_eq!(s.done(1)[0], "a: 1 committed");
    session.set(Moment(0));
    assert_eq!(s.machine.wake(s.now), Some(Moment(1101)), "it was lost");
    let unconfirmed = "b: failed: lease_doubtful: the node could not renew its session in time; the write was \
        abandoned before the sink responded";
    assert_eq!(s.after(1), ["writer 0: cancel 2", unconfirmed]);
    assert_eq!(s.machine.wake(s.now), None);
}

#[test]
fn a_flow_cannot_start_a_write_while_its_abandoned_write_is_still_running() {
    let mut s = Scenario::new(2);
    s.submit_to("t", "a", 1, Some(1100));
    assert_eq!(s.after(100).len(), 2);
    assert_eq!(s.submit("a", 2), NOTHING);
    assert_eq!(s.after(50), NOTHING);
    assert_eq!(s.done(1), ["writer 0: 2 commits a[0..2] as n2"]);
}

#[test]
fn a_withdrawn_batch_is_dropped_unless_it_was_already_sent() {
    let mut s = Scenario::new(1);
    s.submit("a", 1);
    s.submit("b", 1);
    s.submit("c", 1);
    assert_eq!(s.step(Input::Withdraw(flow("b"), Ticket(1))), NOTHING);
    assert_eq!(s.step(Input::Withdraw(flow("a"), Ticket(0))), NOTHING, "too late: it may land");
    s.submit("b", 5);
    s.after(5);
    assert_eq!(s.done(1)[1..], ["writer 0: 2 commits b[0..5] c[0..1] as n2"]);
}

#[test]
fn a_flow_fails_if_the_sink_rejects_a_batch_of_individually_valid_rows() {
    let mut s = Scenario::new(1);
    s.submit("a", 2);
    s.refused(1);
    s.done(2);
    assert_eq!(s.done(3), ["a: failed: sink_refuses: t rejects a batch as a whole, but accepts each of its rows"]);
}

#[test]
fn rows_rejected_during_a_successful_write_are_reported_to_the_flow() {
    let mut s = Scenario::new(1);
    s.submit("a", 5);
    assert_eq!(s.result(1, WorkResult::Done { rejected_rows: vec![(Ticket(0), 2)] }), ["a: 3 committed, 2 rejected"]);
}
