//! Contract tests for the guarantees of the fence, which every database sink must pass.

use std::sync::Arc;

use serde_json::{Value, json};
use tenure_codec::record::{Batch, Position, RecordHash};
use tenure_connector::sink::{ClaimError, FlowSink};
use tenure_document::{flow::reason::Code, token::Token};
use tenure_flow_rules::grant::{ClaimContext, Grant};

use super::sinks::{
    Database, at, claimed, committed, document, fenced, grant, open, rows, sinks, spec, token_in, write,
};

/// Defines a module `fence` with one test for each guarantee below. The expression must create an empty database for
/// each test.
#[macro_export]
macro_rules! fence_contract {
    ($database:expr) => {
        $crate::fence_contract!($database;
            rows_and_position_land_together_and_the_next_claim_reads_them
            the_next_holder_gets_the_hash_of_the_last_record
            a_stale_token_and_a_stale_sequence_write_nothing
            a_fence_never_goes_back
            a_fence_is_raised_without_the_users_table
            a_fence_keeps_what_the_next_claim_goes_on_from
            a_fence_is_raised_anew_where_somebody_removed_the_tables
            a_table_that_does_not_fit_keeps_no_flow_from_being_fenced_off
            a_position_counts_for_the_rows_that_it_is_about_and_for_no_others
            a_flow_resumes_under_another_spelling_and_in_each_earlier_table
            a_position_field_resumes_where_it_ended_unless_the_flow_is_reset
            flows_that_return_to_a_dropped_table_all_start_again
        );
    };
    ($database:expr; $($promise:ident)+) => {
        mod fence {
            $(
                #[tokio::test]
                async fn $promise() {
                    $crate::support::fence::$promise(&$database).await;
                }
            )+
        }
    };
}

pub(crate) async fn rows_and_position_land_together_and_the_next_claim_reads_them(database: &dyn Database) {
    let sinks = sinks("a/1");
    let (sink, g) = (database.handle(&sinks, "f"), grant("f", 1, 1));
    assert_eq!(sink.claim(&g).await, claimed(0, None));
    assert_eq!(write(&sink, &g, 1, at(r"p'1\", rows(0..3))).await, committed(3, 0));
    assert_eq!(write(&sink, &g, 2, rows(3..4)).await, committed(1, 0));
    assert_eq!(sink.claim(&g).await, claimed(2, Some(r"p'1\")), "claiming again changes nothing");
    assert_eq!(database.numbers(), [0, 1, 2, 3]);
    let restarted = Grant { origin: 5, ..grant("f", 2, 1) };
    assert_eq!(sink.claim(&restarted).await, claimed(2, None), "a greater origin forgets the position");
    assert_eq!(token_in(database, &sinks).await, Some(Token::first(1, 2)));
}

pub(crate) async fn the_next_holder_gets_the_hash_of_the_last_record(database: &dyn Database) {
    let (sinks, position) = (sinks("a/1"), Position("7".into()));
    // The last batch has no tag, like those of earlier releases.
    for (seq, record) in (1..).zip([Some(RecordHash::of("a")), Some(RecordHash::of("b")), None]) {
        let (sink, g) = (database.handle(&sinks, "f"), grant("f", 2 * seq, 1));
        sink.claim(&g).await.unwrap();
        let tag = record.map(|record| record.at(&position)).unwrap_or_default();
        assert_eq!(write(&sink, &g, seq, Batch { tag, ..at("7", rows(0..0)) }).await, committed(0, 0));
        let next = database.handle(&sinks, "f").claim(&grant("f", 2 * seq + 1, 2)).await.unwrap();
        assert_eq!((next.seq, next.tag.record_at(&position)), (seq, record));
    }
}

pub(crate) async fn a_stale_token_and_a_stale_sequence_write_nothing(database: &dyn Database) {
    let (one, two) = (sinks("a/1"), sinks("b/2"));
    let (old, new) = (database.handle(&one, "f"), database.handle(&two, "f"));
    let (g1, g2) = (grant("f", 1, 1), grant("f", 2, 2));
    old.claim(&g1).await.unwrap();
    assert_eq!(write(&old, &g1, 1, rows(0..1)).await, committed(1, 0));
    assert_eq!(new.claim(&g2).await, claimed(1, None));
    assert_eq!(write(&old, &g1, 2, rows(1..2)).await, fenced(2));
    assert_eq!(old.claim(&g1).await, Err(ClaimError::Higher(Token::first(1, 2))));
    let clone = grant("f", 2, 3);
    assert_eq!(old.claim(&clone).await, Err(ClaimError::Higher(Token::first(1, 2))), "same token, other holder");
    assert_eq!(write(&new, &g2, 2, rows(2..3)).await, committed(1, 0));
    assert_eq!(write(&new, &g2, 2, rows(3..4)).await, fenced(2), "same token, stale sequence");
    assert_eq!(database.numbers(), [0, 2]);
}

pub(crate) async fn a_fence_never_goes_back(database: &dyn Database) {
    let sinks = sinks("a/1");
    let mut highest = 0;
    for (turn, epoch) in [3, 1, 5, 5, 4, 9, 2, 9, 8].into_iter().enumerate() {
        // Each iteration claims as a different holder. Such a claim must have a higher token than the fence, so an
        // equal token is rejected too.
        let result = database.handle(&sinks, "f").claim(&grant("f", epoch, turn as u128)).await;
        assert_eq!(result.is_ok(), epoch > highest, "epoch {epoch} after {highest}");
        highest = highest.max(epoch);
        assert_eq!(token_in(database, &sinks).await, Some(Token::first(1, highest)));
    }
}

pub(crate) async fn a_fence_is_raised_without_the_users_table(database: &dyn Database) {
    let sinks = sinks("a/1");
    let (sink, g) = (database.handle(&sinks, "f"), grant("f", 2, 2));
    assert_eq!(sink.fence(&g).await, Ok(()));
    assert_eq!(sink.fence(&g).await, Ok(()), "raising it again changes nothing");
    let higher = Err(ClaimError::Higher(Token::first(1, 2)));
    assert_eq!(sink.fence(&grant("f", 1, 1)).await, higher, "a smaller token");
    assert_eq!(sink.fence(&grant("f", 2, 3)).await, higher, "same token, other holder");
    assert_eq!(token_in(database, &sinks).await, Some(Token::first(1, 2)));
    assert_only_own_tables(database);
}

pub(crate) async fn a_fence_keeps_what_the_next_claim_goes_on_from(database: &dyn Database) {
    let sinks = sinks("a/1");
    let (sink, g) = (database.handle(&sinks, "f"), grant("f", 1, 1));
    sink.claim(&g).await.unwrap();
    assert_eq!(write(&sink, &g, 1, at("p", rows(0..1))).await, committed(1, 0));
    assert_eq!(sink.fence(&grant("f", 2, 2)).await, Ok(()));
    let next = grant("f", 3, 3);
    assert_eq!(sink.claim(&next).await, claimed(1, Some("p")));
    assert_eq!(write(&sink, &next, 2, rows(1..2)).await, committed(1, 0));
    assert_eq!(database.numbers(), [0, 1]);
}

pub(crate) async fn a_fence_is_raised_anew_where_somebody_removed_the_tables(database: &dyn Database) {
    let sinks = sinks("a/1");
    let (sink, g) = (database.handle(&sinks, "f"), grant("f", 1, 1));
    sink.claim(&g).await.unwrap();
    let stopped = grant("f", 2, 2);
    if database.drop_tables() {
        assert!(matches!(sink.fence(&stopped).await, Err(ClaimError::Failed(_))), "the missing table is reported once");
    }
    assert_eq!(sink.fence(&stopped).await, Ok(()));
    assert_only_own_tables(database);
    assert_eq!(token_in(database, &sinks).await, Some(Token::first(1, 2)));
}

pub(crate) async fn a_table_that_does_not_fit_keeps_no_flow_from_being_fenced_off(database: &dyn Database) {
    let sinks = sinks("a/1");
    let (old, g1, g2) = (database.handle(&sinks, "f"), grant("f", 1, 1), grant("f", 2, 2));
    old.claim(&g1).await.unwrap();
    assert_eq!(write(&old, &g1, 1, rows(0..1)).await, committed(1, 0));
    let changed = open(&sinks, &spec("f", database.unfit()));
    let Err(ClaimError::Failed(reason)) = changed.claim(&g2).await else { panic!() };
    assert_eq!(reason.code, Code::SinkRefuses);
    assert_eq!(token_in(database, &sinks).await, Some(Token::first(1, 1)), "a failed claim does not raise the fence");
    assert_eq!(changed.fence(&g2).await, Ok(()));
    assert_eq!(write(&old, &g1, 2, rows(1..2)).await, fenced(2));
    assert_eq!(database.numbers(), [0]);
}

pub(crate) async fn a_position_counts_for_the_rows_that_it_is_about_and_for_no_others(database: &dyn Database) {
    let sinks = sinks("a/1");
    let handle = |table: &str, codec: Value| {
        let sink = database.other_table(table, json!({"n": {"at": "/n", "type": "bigint"}}));
        open(&sinks, &super::spec(&document("f", sink, codec).to_string()))
    };
    let by = |pointer: &str| json!({"ndjson": {"position": pointer}});
    let (t, u) = (handle("t", by("/n")), handle("u", by("/n")));
    let claim = async |sink: &Arc<dyn FlowSink>, epoch| sink.claim(&grant("f", epoch, 1)).await;
    assert_eq!(claim(&t, 1).await, claimed(0, None));
    assert_eq!(write(&t, &grant("f", 1, 1), 1, at("1000", rows(0..1))).await, committed(1, 0));

    assert_eq!(claim(&u, 2).await, claimed(1, None), "nothing is in this table yet");
    assert_eq!(write(&u, &grant("f", 2, 1), 2, at("7", rows(0..1))).await, committed(1, 0));
    assert_eq!(t.fence(&grant("f", 3, 1)).await, Ok(()), "raising the fence alone does not depend on the table");
    assert_eq!(claim(&u, 4).await, claimed(2, Some("7")));
    let ordered = json!({"ndjson": {"position": {"at": "/n", "order": "increasing"}}});
    assert_eq!(claim(&handle("u", ordered), 5).await, claimed(2, Some("7")));
    assert_eq!(
        claim(&handle("u", by("/time")), 6).await,
        claimed(2, None),
        "a position from `/n` is not valid for `/time`"
    );
    // Two of these claims discarded the position. Each of them incremented the fence row's `origin` counter, so that
    // readers of the row can detect the reset.
    database.store_origin();
    assert_eq!(database.numbers(), [0, 2]);
}

fn columns() -> Value {
    json!({"n": {"at": "/n", "type": "bigint"}})
}

/// Claims the fence in a new process, for a flow that reads its position at `pointer`, and then stores a row at the position
/// `next`. Returns the position that the claim has returned, or `none`.
async fn run(sink: Value, pointer: &str, grant: &Grant, next: &str) -> String {
    let (sinks, codec) = (sinks("a/1"), json!({"ndjson": {"position": pointer}}));
    let sink = open(&sinks, &super::spec(&document(grant.flow.as_str(), sink, codec).to_string()));
    let claimed = sink.claim(grant).await.unwrap();
    assert_eq!(write(&sink, grant, claimed.seq + 1, at(next, rows(0..1))).await, committed(1, 0));
    claimed.position.map_or("none".to_owned(), |position| position.0.to_string())
}

pub(crate) async fn a_flow_resumes_under_another_spelling_and_in_each_earlier_table(database: &dyn Database) {
    let table = |name: &str| database.other_table(name, columns());
    let steps = [
        (table("t"), "none", "10"),
        (database.respelled_table(columns()), "10", "11"),
        (table("u"), "none", "20"),
        (table("t"), "11", "12"),
        (table("u"), "20", "21"),
        (table("v"), "none", "30"),
        (database.respelled_table(columns()), "12", "13"),
        (table("t"), "13", "14"),
    ];
    for (epoch, (sink, expected, next)) in (1_u64..).zip(steps) {
        assert_eq!(run(sink, "/n", &grant("f", epoch, epoch.into()), next).await, expected, "epoch {epoch}");
    }
}

pub(crate) async fn a_position_field_resumes_where_it_ended_unless_the_flow_is_reset(database: &dyn Database) {
    let sink = || database.sink(columns());
    let at_origin = |origin: u64, epoch: u64| Grant { origin, ..grant("f", epoch, 1) };
    assert_eq!(run(sink(), "/a", &at_origin(0, 1), "10").await, "none");
    assert_eq!(run(sink(), "/b", &at_origin(0, 2), "20").await, "none");
    assert_eq!(run(sink(), "/a", &at_origin(0, 3), "11").await, "10");
    assert_eq!(run(sink(), "/b", &at_origin(100, 4), "1").await, "none", "the reset arrives with the change");

    assert_eq!(run(sink(), "/c", &at_origin(100, 5), "30").await, "none");
    let sinks = sinks("b/2");
    assert_eq!(database.handle(&sinks, "f").fence(&at_origin(200, 6)).await, Ok(()));
    assert_eq!(run(sink(), "/b", &at_origin(200, 7), "2").await, "none", "a stop has passed the reset to the sink");

    let context = ClaimContext { carried: vec![format!("{} /b", table_of(sink()))], ..ClaimContext::default() };
    let carrying = Grant { context: Some(Arc::new(context)), ..at_origin(200, 8) };
    assert_eq!(run(sink(), "/d", &carrying, "3").await, "2");
}

fn table_of(sink: Value) -> String {
    spec("f", sink).sink.table().unwrap().name.to_owned()
}

pub(crate) async fn flows_that_return_to_a_dropped_table_all_start_again(database: &dyn Database) {
    for (epoch, table) in [(1, "t"), (2, "u"), (3, "t")] {
        if epoch == 3 {
            database.drop_table("t");
        }
        for flow in ["f", "g"] {
            let sink = database.other_table(table, columns());
            assert_eq!(run(sink, "/n", &grant(flow, epoch, 1), "10").await, "none", "{flow} in epoch {epoch}");
        }
    }
}

fn assert_only_own_tables(database: &dyn Database) {
    let mut tables = database.tables();
    // Some sinks count no usage, or create its table only with the first row.
    tables.retain(|table| table != "tenure_usage");
    assert_eq!(tables, ["tenure_flow_fence", "tenure_rejected"]);
}
