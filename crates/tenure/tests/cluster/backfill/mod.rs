//! Flows fill their gaps from the histories of their feeds.

mod exchange;

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use serde_json::json;
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::size::size;

use self::exchange::{APIS, Exchange, OLD_TRADES};
use crate::support::{
    cluster::{Bed, figure, until},
    person::{json_of, says, write},
};

const LONG_TIMEOUT: Duration = Duration::from_secs(180);
/// Each history allows this many requests in any second. Each of three nodes is configured with a quarter of it.
const MAX_REQUESTS_PER_SECOND: usize = 120;
const UNFILLED: &str = "SELECT count(*) FROM tenure_gaps WHERE records IN ('missing', 'unknown') OR ended_at IS NULL";
const FILLED: &str = "SELECT count(*) FROM tenure_gaps WHERE records = 'backfilled'";
const POSITIONS: &str = "SELECT sum(position::bigint)::bigint FROM tenure_flow_fence";
const LOST: &str = "SELECT sum(lost)::bigint FROM (SELECT max(n) - min(n) + 1 - count(DISTINCT n) AS lost FROM trades GROUP BY flow) AS flows";

async fn number(bed: &Bed, sql: &str) -> i64 {
    bed.database().await.query_one(sql, &[]).await.map_or(-1, |row| row.get::<_, Option<i64>>(0).unwrap_or(-1))
}

async fn becomes(bed: &Bed, sql: &str, expected: i64) {
    let database = bed.database().await;
    let has_value =
        async || database.query_one(sql, &[]).await.is_ok_and(|row| row.get::<_, Option<i64>>(0) == Some(expected));
    until(&format!("`{sql}` is {expected}"), LONG_TIMEOUT, has_value).await;
}

async fn running(exchange: &Exchange, nodes: usize, flows: usize) -> Bed {
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(1));
    let limit = |address| format!("\"{address}\" = \"{}/s\"\n", MAX_REQUESTS_PER_SECOND / 4);
    let limits = String::from_iter(exchange.histories.iter().map(|history| limit(history.address)));
    let settings = write(&bed, "limits.toml", format!("[connection-limits]\n{limits}"));
    for _ in 0..nodes {
        let node = bed.plan("all");
        bed.fleet.plan_mut(node).env.push(("TENURE_CONFIG".to_owned(), settings.clone()));
        bed.start(node).await;
    }
    bed.fleet.voters(nodes, LONG_TIMEOUT).await.unwrap();
    bed.api().apply(&Vec::from_iter((0..flows).map(|number| exchange.flow(number)))).await.unwrap();
    becomes(&bed, "SELECT count(DISTINCT flow) FROM trades", flows as i64).await;
    bed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_record_is_lost_in_outages_although_holders_are_killed_during_backfills() {
    let (exchange, flows, outages) = (Exchange::open(), size(12, 100), size(2, 20));
    let (mut bed, market, mut kills) = (running(&exchange, 3, flows).await, &exchange.market, 0);
    for outage in 0..outages {
        exchange.have_outage(flows).await;
        let requests = market.requests.load(Relaxed);
        until("the backfills begin", LONG_TIMEOUT, async || market.requests.load(Relaxed) > requests).await;
        if outage % 4 == 0 {
            bed.kill(kills % 3);
            bed.start(kills % 3).await;
            kills += 1;
        }
        // A flow that fails again within seconds would back off for longer each time.
        becomes(&bed, UNFILLED, 0).await;
    }
    exchange.until_read(flows).await;
    becomes(&bed, UNFILLED, 0).await;
    let last = market.close();
    becomes(&bed, &format!("SELECT count(*) FROM trades WHERE n = {last}"), flows as i64).await;
    becomes(&bed, UNFILLED, 0).await;

    let (lost, filled) = (number(&bed, LOST).await, number(&bed, FILLED).await);
    let doubled = number(&bed, "SELECT count(*) - count(DISTINCT (flow, n)) FROM trades").await;
    let busiest = |history: &tenure_testbed::upstream::Upstream| {
        let times = history.times();
        let within_a_second =
            |first: usize| times[first..].iter().take_while(|at| (**at - times[first]).as_secs() == 0).count();
        (0..times.len()).map(within_a_second).max().unwrap_or_default()
    };
    let (busiest, rows) =
        (exchange.histories.iter().map(busiest).max().unwrap(), number(&bed, "SELECT count(*) FROM trades").await);
    figure(format!(
        "{flows} flows, {outages} outages, {kills} kills: {filled} gaps filled in {} requests, at most {busiest} a second \
         to one history; {rows} rows, {lost} lost, {doubled} doubled",
        market.requests.load(Relaxed)
    ));
    assert_eq!((lost, doubled, number(&bed, "SELECT count(*) FROM tenure_rejected").await), (0, 0, 0));
    assert!(filled >= (flows * outages) as i64 && busiest <= MAX_REQUESTS_PER_SECOND);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_history_that_starts_too_late_leaves_the_gap_open_with_a_warning() {
    let exchange = Exchange::open();
    let mut bed = running(&exchange, 1, APIS.len()).await;
    exchange.market.pruned_before.store(exchange.market.newest() + 8, Relaxed);
    exchange.have_outage(APIS.len()).await;
    let api = bed.api();
    for flow in (0..APIS.len()).map(|number| format!("f{number}")) {
        let has_warning = async || api.flow(&flow).await.unwrap()["problems"].to_string().contains("starts too late");
        until("the flow warns", LONG_TIMEOUT, has_warning).await;
    }
    // A flow that reconnects during the outage can have further gaps.
    let first_gaps =
        "SELECT DISTINCT ON (flow) records FROM tenure_gaps WHERE records IS NOT NULL ORDER BY flow, started_at";
    let unfilled = format!("SELECT count(*) FROM ({first_gaps}) AS gaps WHERE records IN ('missing', 'unknown')");
    assert_eq!(number(&bed, &unfilled).await, APIS.len() as i64);
    let lost = number(&bed, "SELECT max(n) - min(n) + 1 - count(*) FROM trades WHERE flow = 'f0'").await;
    says(&mut bed, "flow history f0", 0, &format!("{lost} missing; backfill incomplete"));
    says(&mut bed, "flow backfill f0 --from 1 --to 50", 1, "starts too late");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_can_fill_a_range_before_the_first_start_of_a_flow() {
    let exchange = Exchange::open();
    let mut bed = running(&exchange, 1, APIS.len()).await;
    let last = exchange.market.close();
    becomes(&bed, &format!("SELECT count(*) FROM trades WHERE n = {last}"), APIS.len() as i64).await;
    let positions = number(&bed, POSITIONS).await;
    for (index, api) in APIS.into_iter().enumerate() {
        let [from, to] =
            [100, 2_300].map(|trade| if api.is_timed() { exchange.market.time_of(trade) } else { api.id(trade) });
        let done = json_of(&mut bed, &format!("flow backfill f{index} --from {from} --to {to}"));
        assert_eq!((&done["records"], &done["percent"]), (&json!(2_201), &json!(100)), "{api:?}");
        let old = format!("FROM trades WHERE flow = 'f{index}' AND n < {OLD_TRADES} - 100");
        assert_eq!(
            (
                number(&bed, &format!("SELECT count(*) {old}")).await,
                number(&bed, &format!("SELECT min(n) {old}")).await
            ),
            (2_201, 100)
        );
    }
    assert!(positions > 0 && number(&bed, POSITIONS).await == positions, "a page must not move a flow's position");
    says(&mut bed, "flow history f0", 0, "Backfill was requested");
    says(&mut bed, "flow backfill f0 --from 9 --to 1", 1, "`from` is after `to`");
    says(&mut bed, "flow backfill f2 --from yesterday --to now", 1, "`from` must be a time such as");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_record_of_the_history_is_replayed_with_the_codec_of_the_history() {
    let exchange = Exchange::open();
    let mut bed = running(&exchange, 1, 1).await;
    let alter = async |bed: &Bed, change: &str| {
        bed.database().await.batch_execute(&format!("ALTER TABLE trades {change}")).await.unwrap()
    };
    alter(&bed, "ADD CONSTRAINT unlucky CHECK (n <> 13)").await;
    says(&mut bed, "flow backfill f0 --from 10 --to 20", 0, "had 11 records");
    says(&mut bed, "flow rejected f0 --replay", 0, "rejected again");
    alter(&bed, "DROP CONSTRAINT unlucky").await;
    says(&mut bed, "flow rejected f0 --replay", 0, "");
    assert_eq!(number(&bed, "SELECT sum(id + n)::bigint FROM trades WHERE n < 100").await, 2 * 165);
}

#[test]
fn try_compares_the_history_with_the_feed_and_explain_describes_it() {
    let (exchange, directory) = (Exchange::open(), tempfile::tempdir().unwrap());
    let run = |flow: &serde_json::Value, line: &str| {
        std::fs::write(directory.path().join("flow.yaml"), flow.to_string()).unwrap();
        let mut command = std::process::Command::new(crate::support::cluster::program());
        let output = command.args(line.split(' ')).current_dir(&directory).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    for number in [1, 3] {
        let (code, text) = run(&exchange.flow(number), "try flow.yaml --backfill");
        assert!(code == 0 && text.contains(": complete after") && !text.contains("warning"), "{text}");
    }
    for (pointer, value, expected) in [
        ("/backfill/columns/id", "/time", "records would be stored twice"),
        ("/backfill/columns/id", "/none", "no value for the key column id"),
        ("/backfill/codec/ndjson/position", "/none", "no record with a position"),
    ] {
        let mut flow = exchange.flow(0);
        *flow.pointer_mut(pointer).unwrap() = value.into();
        let (code, text) = run(&flow, "try flow.yaml --backfill");
        assert!(code == 1 && text.contains(expected), "{text}");
    }
    let (_, text) = run(&exchange.flow(2), "explain -f flow.yaml");
    assert!(text.contains("backward by time") && text.contains("an outage of the upstream"), "{text}");
}
