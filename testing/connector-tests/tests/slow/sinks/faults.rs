//! Contract tests for lost responses, outages and locks, which every sink with a server must pass.

use serde_json::{Value, json};
use tenure_document::flow::reason::Code;

use super::commit_faults::{CommitFaults, Cut};
use crate::support::{
    conflicts::number_column,
    eventually,
    sinks::{
        Claim, Database, at, claimed, committed, document, failure, finite_spec, first_claim, grant, open, rows, sinks,
        spec, start_write, with_rejected, write,
    },
    tables::{Tables, numbered, plain, routed},
};

/// Defines a module `faults` with one test for each guarantee below. The expression must create an empty database for
/// each test. Add `locks` for a database in which a table can be locked.
#[macro_export]
macro_rules! fault_contract {
    ($database:expr $(, $locks:ident)?) => {
        $crate::contract_tests!(faults, $crate::sinks::faults, $database;
            a_batch_is_stored_once_if_its_commit_or_the_response_is_lost
            an_outage_fails_a_write_only_if_its_records_can_be_sent_again
        );
        $($crate::contract_tests!($locks, $crate::sinks::faults, $database;
            a_lock_fails_a_write_only_if_its_records_can_be_sent_again
        );)?
    };
}

/// A database that is reached over the network.
pub(crate) trait Server: Database + Sized {
    /// Returns this database at the address of a new proxy.
    fn behind_proxy(&self) -> (Self, CommitFaults);
}

pub(crate) trait TableLocks: Database {
    /// Locks the table `t` against writes, until the result is dropped.
    async fn lock_table(&self) -> impl Sized;
}

pub(crate) async fn a_batch_is_stored_once_if_its_commit_or_the_response_is_lost(database: &impl Server) {
    let (proxied, faults) = database.behind_proxy();
    let (sink, g) = first_claim(proxied.handle(&sinks("a/1"), "f")).await;
    // A driver may repeat a commit once by itself. After a second cut, the sink must determine the outcome.
    let cuts = [Cut::BeforeTheLastMessage, Cut::BeforeTheResponse].into_iter().flat_map(|cut| [(cut, 1), (cut, 2)]);
    for (seq, (cut, times)) in (1..).zip(cuts) {
        (0..times).for_each(|_| faults.cut_once(cut));
        let batch = at(&seq.to_string(), with_rejected(rows([seq as i64]), &format!("bad {seq}")));
        assert_eq!(write(&sink, &g, seq, batch).await, committed(1, 1));
        assert!(faults.cancel_cuts() < times, "the connection was not cut");
    }
    assert_eq!(database.numbers(), [1, 2, 3, 4]);
    assert_eq!(sink.archive().unwrap().count_rejected(&g.flow, None).await, Ok(4));
    assert_eq!(sink.claim(&grant("f", 2, 2)).await, claimed(4, Some("4")));
}

pub(crate) async fn each_table_gets_a_batch_once_if_its_commit_or_the_response_is_lost(
    database: &(impl Server + Tables),
) {
    let (proxied, faults) = database.behind_proxy();
    let flow = routed(&proxied, "f", &plain(&["a", "b"]));
    let (sink, g) = first_claim(open(&sinks("a/1"), &flow)).await;
    for (seq, cut) in (1..).zip([Cut::BeforeTheLastMessage, Cut::BeforeTheResponse]) {
        faults.cut_once(cut);
        assert_eq!(write(&sink, &g, seq, at(&seq.to_string(), numbered(&flow, [seq as i64]))).await, committed(1, 0));
        assert!(faults.has_cut(), "the connection was not cut");
    }
    assert_eq!(database.numbers_in(["a", "b"]), ["1 2"; 2]);
    assert_eq!(sink.claim(&grant("f", 2, 2)).await, claimed(2, Some("2")));
}

pub(crate) async fn an_outage_fails_a_write_only_if_its_records_can_be_sent_again(database: &impl Server) {
    let (proxied, faults) = database.behind_proxy();
    let flows = claim_each_kind(&proxied).await;
    faults.proxy.cut();
    assert_only_one_batch_is_kept(database, &flows, Code::SinkUnreachable, || faults.proxy.restore()).await;
}

pub(crate) async fn a_lock_fails_a_write_only_if_its_records_can_be_sent_again(database: &impl TableLocks) {
    let flows = claim_each_kind(database).await;
    let lock = database.lock_table().await;
    assert_only_one_batch_is_kept(database, &flows, Code::SinkSlow, || drop(lock)).await;
}

/// Claims two finite flows, a live flow and an `ingest` flow, which all write to the table `t`.
async fn claim_each_kind(database: &dyn Database) -> [Claim; 4] {
    let (sinks, sink): (_, Value) = (sinks("a/1"), database.sink(number_column()));
    let mut pushed = document("f3", sink.clone(), json!({ "ndjson": {} }));
    pushed["source"] = json!({ "ingest": { "token": { "value": "a token of sufficient length" } } });
    let pushed = crate::support::spec(&pushed.to_string());
    let specs = [finite_spec("f0", sink.clone()), finite_spec("f1", sink.clone()), spec("f2", sink), pushed];
    let flows = specs.map(|spec| (open(&sinks, &spec), grant(spec.id.as_str(), 1, 1)));
    for (sink, grant) in &flows {
        sink.claim(grant).await.unwrap();
    }
    flows
}

/// Writes a batch with each flow during a fault, stops the second flow, and then calls `end_fault`.
async fn assert_only_one_batch_is_kept(
    database: &dyn Database,
    flows: &[Claim; 4],
    code: Code,
    end_fault: impl FnOnce(),
) {
    let [kept, stopped, live, pushed] = [0, 1, 2, 3].map(|n| start_write(&flows[n], 1, rows([n as i64])));
    // The status of a flow has `code`, but PostgreSQL has always failed a locked write with `sink_refuses`.
    let is_expected = |found: Code| found == code || (code, found) == (Code::SinkSlow, Code::SinkRefuses);
    for write in [live, pushed] {
        assert!(is_expected(failure(write.await.unwrap()).code));
    }
    eventually("the fault is reported", || flows[0].0.blocked().is_some_and(|it| it.code == code)).await;
    flows[1].0.begin_stop();
    assert!(is_expected(failure(stopped.await.unwrap()).code));
    end_fault();
    assert_eq!((kept.await.unwrap(), database.numbers()), (committed(1, 0), vec![0]));
    eventually("the fault is no longer reported", || flows[0].0.blocked().is_none()).await;
}
