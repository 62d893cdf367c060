//! Replays 10,000 rejected records in PostgreSQL, and kills the flow's holder in the middle of the replay.

use std::{process::Stdio, thread, time::Duration};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    person::{command, json_of, says, write},
};

const REJECTED: u64 = 10_000;
/// The table rejects this many of them, and the codec rejects the others. Each row that the table rejects costs several
/// transactions, so a larger share would make the test slow.
const REJECTED_BY_TABLE: u64 = 250;
/// The number of records that the feed sends at once. Each row that the table rejects is followed by a valid record.
const BACKLOG: u64 = REJECTED + REJECTED_BY_TABLE;
/// The number of valid records that follow the backlog, at 25 per second.
const LIVE_RECORDS: u64 = 4_000;

fn record(seq: u64) -> String {
    let (day, price) = match seq % (BACKLOG / REJECTED_BY_TABLE) {
        // The table rejects this price until its constraint is dropped.
        1 if seq <= BACKLOG => ("2026-01-13", -1),
        // The codec rejects this date until the document has `date_order: dmy`.
        0 | 3.. if seq <= BACKLOG => ("13/01/2026", 1),
        _ => ("2026-01-13", 1),
    };
    format!("{}\n", json!({ "seq": seq, "on": day, "data": { "price": price } }))
}

fn upstream() -> Upstream {
    Upstream::start(|mut client| {
        for seq in client.position() + 1..=BACKLOG + LIVE_RECORDS {
            client.send(record(seq));
            if seq > BACKLOG {
                thread::sleep(Duration::from_millis(40));
            }
        }
    })
}

fn document(upstream: &Upstream, date_order: &str) -> Value {
    let day = json!({ "at": "/on", "type": "date", "date_order": date_order });
    let columns = json!({ "seq": { "at": "/seq", "type": "bigint" }, "day": day, "price": "/data/price" });
    json!({
        "id": "f",
        "source": upstream.tcp(),
        "codec": { "ndjson": { "position": { "at": "/seq", "order": "increasing" } } },
        "sink": { "postgres": { "url": { "env": "PG_URL" }, "table": "trades", "columns": columns } },
    })
}

fn sql(bed: &Bed, statement: &str) -> String {
    bed.postgres.sql(&bed.url, statement)
}

fn number(bed: &Bed, query: &str) -> u64 {
    sql(bed, query).parse().unwrap_or_default()
}

async fn live_feed_advances(bed: &Bed) {
    let latest = || number(bed, "SELECT max(seq) FROM trades");
    let goal = latest().max(BACKLOG) + 10;
    until("the live feed is stored", TIMEOUT, || async { latest() >= goal }).await;
}

/// Makes the commit that stores the middle rejected record wait for the advisory lock 1.
fn block_the_middle_commit(bed: &Bed) {
    let middle = REJECTED / 2;
    let seq = format!("SELECT encode(raw, 'escape')::json->>'seq' FROM tenure_rejected ORDER BY id OFFSET {middle}");
    let trigger = format!(
        "CREATE FUNCTION wait_for_the_test() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER halfway AFTER INSERT ON trades INITIALLY DEFERRED
             FOR EACH ROW WHEN (NEW.seq = {}) EXECUTE FUNCTION wait_for_the_test()",
        number(bed, &format!("{seq} LIMIT 1"))
    );
    sql(bed, &trigger);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_10_000_replayed_records_is_stored_once_although_the_holder_is_killed_halfway() {
    let (bed, upstream) = (&mut Bed::new(3, 0, &FeedPlan::new(1)).await, upstream());
    // The table has no unique key, so it would accept a duplicate.
    sql(bed, "CREATE TABLE trades (seq bigint, day date, price int CONSTRAINT positive CHECK (price > 0))");
    write(bed, "flow.json", document(&upstream, "mdy"));
    says(bed, "apply -f flow.json", 0, "created");
    live_feed_advances(bed).await;
    let by_cause = "SELECT count(*) FILTER (WHERE error LIKE '%not a valid date%'),
                           count(*) FILTER (WHERE error LIKE '%positive%') FROM tenure_rejected";
    assert_eq!(sql(bed, by_cause), "9750|250");
    assert_eq!(json_of(bed, "flow rejected f --limit 1")["total"], REJECTED);

    sql(bed, "ALTER TABLE trades DROP CONSTRAINT positive");
    write(bed, "flow.json", document(&upstream, "dmy"));
    says(bed, "apply -f flow.json", 0, "updated");
    block_the_middle_commit(bed);
    let lock = bed.database().await;
    lock.batch_execute("SELECT pg_advisory_lock(1)").await.expect("the lock is taken");

    let holder = bed.even().await["f"].node.clone().expect("a holder");
    let holder = bed.fleet.number(&holder).expect("a node");
    let mut replay = command(bed, (holder + 1) % 3, "flow rejected f --replay --yes");
    let mut replay = replay.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the command starts");
    let waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = 1 AND NOT granted";
    until("the replay is committing the middle record", TIMEOUT, || async { number(bed, waiting) > 0 }).await;
    let remaining = || number(bed, "SELECT count(*) FROM tenure_rejected");
    let at_kill = remaining();
    assert!((REJECTED / 2..REJECTED / 2 + 100).contains(&at_kill), "{at_kill} records remain");
    assert!(replay.try_wait().expect("the command's status").is_none(), "the command waits for the replay");
    bed.kill(holder);
    figure(format!("killed {} in a commit, with {at_kill} of {REJECTED} records left", bed.fleet.name(holder)));
    drop(lock);

    let output = tokio::time::timeout(TIMEOUT, tokio::task::spawn_blocking(|| replay.wait_with_output())).await;
    let output = output.expect("the command finishes").expect("no panic").expect("the command's output");
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    figure(format!("$ tenure flow rejected f --replay --yes\n{text}"));
    assert!(output.status.success() && text.contains("10000 replayed, 0 rejected again"), "{text}");
    assert_eq!(number(bed, "SELECT count(*) FROM tenure_rejected"), 0);

    live_feed_advances(bed).await;
    let balance = "SELECT min(seq), max(seq) - count(DISTINCT seq), count(*) - count(DISTINCT seq),
                          count(*) FILTER (WHERE price = -1), count(*) FILTER (WHERE day IS DISTINCT FROM '2026-01-13')
                   FROM trades";
    assert_eq!(sql(bed, balance), "1|0|0|250|0", "first record, holes, duplicates, negative prices, wrong dates");
    figure(format!("{} rows: no holes, no duplicates, nothing rejected", number(bed, "SELECT count(*) FROM trades")));
    says(bed, "verify -f flow.json --sequence seq --cluster", 0, "no violations");
}
