//! Tests when transactions start, and how large they are.

use super::*;

/// Returns a committer whose transactions take `took` milliseconds, just after flow `x` has committed alone.
fn paced(took: u64) -> Scenario {
    let mut s = Scenario { may_wait: true, ..Scenario::new(2) };
    for batch in 1..=40 {
        s.after(1000);
        s.submit("x", 1);
        s.after(took);
        assert_eq!(s.done(batch), ["x: 1 committed"]);
    }
    s
}

#[test]
fn the_delay_between_transactions_grows_with_their_duration() {
    for (took, interval) in [(0, 5..=5), (1, 49..=50), (2, 99..=100), (40, 150..=150)] {
        let mut s = paced(took);
        let started = s.now.0 - took;
        assert_eq!(s.submit("a", 1), NOTHING);
        assert_eq!(s.submit("b", 2), NOTHING);
        let due = s.machine.wake(s.now).unwrap();
        assert!(interval.contains(&(due.0 - started)), "after {took} ms: {}", due.0 - started);
        assert_eq!(s.after(due.0 - s.now.0 - 1), NOTHING);
        assert_eq!(s.after(1), ["writer 0: 41 commits a[0..1] b[0..2] as n41"]);
    }
}

#[test]
fn a_batch_is_sent_without_delay_if_only_one_flow_is_writing() {
    assert_eq!(paced(10).submit("x", 1), ["writer 0: 41 commits x[0..1] as n41"]);
}

#[test]
fn the_first_batch_after_an_idle_period_is_sent_without_delay() {
    let mut s = paced(10);
    s.after(MAX_COMMIT_INTERVAL.as_millis() as u64);
    assert_eq!(s.submit("a", 1), ["writer 0: 41 commits a[0..1] as n41"]);
}

#[test]
fn an_urgent_batch_is_sent_immediately_together_with_all_waiting_batches() {
    let mut s = paced(10);
    assert_eq!(s.submit("a", 1), NOTHING);
    s.may_wait = false;
    assert_eq!(s.submit("b", 1), ["writer 0: 41 commits a[0..1] b[0..1] as n41"]);
    s.may_wait = true;
    assert_eq!(s.submit("c", 1), NOTHING);
    assert_eq!(s.after(100), NOTHING);
}

#[test]
fn a_waiting_batch_is_sent_immediately_if_its_flow_requests_a_flush() {
    let mut s = paced(10);
    assert_eq!(s.submit("a", 1), NOTHING);
    assert_eq!(s.step(Input::Hurry(flow("x"))), NOTHING, "that flow has no batch");
    assert_eq!(s.step(Input::Hurry(flow("a"))), ["writer 0: 41 commits a[0..1] as n41"]);
}

/// Submits `rows` rows to each of `tables` tables while the only writer is busy, and frees the writer.
fn gathered_tables(tables: usize, rows: usize) -> Scenario {
    let names: Vec<String> = (0..tables).map(|n| format!("t{n}")).collect();
    Scenario::gathered(&names.iter().map(|name| (name.as_str(), name.as_str(), rows)).collect::<Vec<_>>())
}

#[test]
fn a_transaction_has_a_limited_number_of_tables() {
    let mut s = gathered_tables(MAX_TABLES + 1, 1);
    s.after(5);
    let effects = s.done(2);
    assert_eq!(effects.len(), MAX_TABLES + 1);
    assert_eq!(effects[MAX_TABLES], format!("writer 0: 3 commits t{MAX_TABLES}[0..1] as n3"));
}

#[test]
fn a_slow_transaction_on_a_single_table_lowers_the_row_limit() {
    let mut one_table = gathered_tables(1, 10_000);
    one_table.after(5000);
    one_table.done(2);
    assert_eq!((one_table.machine.pace.max_rows, one_table.machine.table_allowance()), (2000, Duration::ZERO));

    let mut many_tables = gathered_tables(100, 100);
    many_tables.after(5000);
    many_tables.done(2);
    assert_eq!(many_tables.machine.pace.max_rows, MAX_ROWS);
    assert!(many_tables.machine.table_allowance() > Duration::from_secs(5));
    assert!(many_tables.machine.flows.is_empty());
}
