//! Feeds whose records have no ID or differ by connection. The long form has 50 kills, freezes and deployments.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tenure_testbed::{
    live_feeds::{LiveFeedRules, RecordContent},
    size::size,
};

use super::{
    ContinuityBed, Losses, Mode, Repeats, Variant,
    status::{has_warning, warns_about_connections},
};
use crate::support::cluster::figure;

const ROLES: &[&str] = &["server", "worker", "worker"];
const RATE: f64 = 10.0;

/// Only the feeds of the flows without a position or a key repeat their lines.
fn content(variant: Variant) -> RecordContent {
    if variant.repeats == Repeats::Sequence { RecordContent::Repeating } else { RecordContent::Unique }
}

/// Starts the flows, and returns the number of records that each feed has produced before its first subscription.
async fn start_with_repeated_lines(mode: Mode) -> (ContinuityBed, Vec<u64>) {
    let mut bed = ContinuityBed::without_flows(ROLES, Variant::combine(&[mode], Repeats::ALL, 2), RATE).await;
    for feed in bed.feeds() {
        bed.live
            .feeds
            .set_rules(feed, LiveFeedRules { content: content(bed.variants[feed]), ..LiveFeedRules::DISTANT });
    }
    bed.run().await;
    bed.checkpoint().await;
    let unsent = Vec::from_iter(bed.live.feeds.counts().iter().map(|feed| feed.unsent));
    (bed, unsent)
}

/// Stops the feeds, and asserts that the table has each line as often as its feed has produced it.
async fn assert_table_equals_feeds(bed: &mut ContinuityBed, unsent: &[u64], situation: &str) {
    bed.checkpoint().await;
    bed.live.feeds.stop_production();
    let mut lines: BTreeMap<(usize, u64), u64> = BTreeMap::new();
    for (feed, counts) in bed.live.feeds.counts().iter().enumerate() {
        for number in unsent[feed] + 1..=counts.produced() {
            *lines.entry((feed, content(bed.variants[feed]).seq(number))).or_default() += 1;
        }
    }
    // The long form has too many lines for one command.
    bed.live.sql("CREATE TABLE expected (feed bigint, seq bigint, produced bigint)");
    let rows = Vec::from_iter(lines.iter().map(|((feed, seq), count)| format!("({feed},{seq},{count})")));
    for rows in rows.chunks(5_000) {
        bed.live.sql(&format!("INSERT INTO expected VALUES {}", rows.join(",")));
    }
    let differences = "SELECT feed, seq, produced, stored FROM expected \
                       FULL JOIN (SELECT feed, seq, count(*) AS stored FROM trades GROUP BY feed, seq) AS counts \
                       USING (feed, seq) WHERE produced IS DISTINCT FROM stored ORDER BY feed, seq LIMIT 50";
    bed.wait_for_rows("each line is stored as often as it was produced", differences, "").await;
    // A second connection could still store its copies of the last lines.
    bed.settle().await;
    assert_eq!(bed.live.sql(differences), "", "{}", bed.ledger());
    assert_eq!(bed.rejected("%"), 0);
    let (records, distinct) = (lines.values().sum::<u64>(), lines.len());
    figure(format!("{situation}: the table equals the feeds, with {records} lines of which {distinct} are distinct"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_keeps_the_count_of_repeated_lines_through_kills_freezes_and_deployments() {
    let (mut bed, unsent) = start_with_repeated_lines(Mode::Standby).await;
    let (events, last_feed) = (size(3, 50), bed.variants.len() - 1);
    for event in 0..events {
        // The last two feeds repeat their lines.
        let holder = bed.holder_of(last_feed - event % 2).await;
        match event % 3 {
            0 => {
                bed.live.bed.kill(holder);
                bed.wait_for_failover(holder).await;
                bed.live.bed.start(holder).await;
            }
            1 => {
                bed.live.bed.fleet.freeze(holder).expect("the process is stopped");
                bed.wait_for_failover(holder).await;
                bed.live.bed.fleet.thaw(holder).expect("the process continues");
            }
            _ => bed.replace_workers().await,
        }
    }
    bed.settle().await;
    assert_table_equals_feeds(&mut bed, &unsent, &format!("{events} kills, freezes and deployments")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overlap_keeps_the_count_of_repeated_lines_through_a_restart_and_a_deployment() {
    let (mut bed, unsent) = start_with_repeated_lines(Mode::Overlap).await;
    bed.restart_flows().await;
    bed.wait_for_delays("restarted", 1).await;
    bed.replace_workers().await;
    bed.settle().await;
    assert_table_equals_feeds(&mut bed, &unsent, "a restart and a deployment").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_that_differ_by_connection_are_merged_by_a_key_and_are_otherwise_never_stored_twice() {
    let variants = Variant::combine(&[Mode::Overlap, Mode::Standby], Repeats::ALL, 1);
    let mut bed = ContinuityBed::with_long_sessions(ROLES, variants.clone(), RATE).await;
    let rules = LiveFeedRules { content: RecordContent::Counted, ..LiveFeedRules::DISTANT };
    bed.feeds().for_each(|feed| bed.live.feeds.set_rules(feed, rules));
    bed.apply(|feed, document| {
        document["sink"]["postgres"]["columns"]["pad"] = json!("/sent");
        if variants[feed].repeats == Repeats::Key {
            document["sink"]["postgres"]["key"] = json!(["feed", "seq"]);
        }
    })
    .await;
    bed.checkpoint().await;
    let checkpoint = bed.checkpoint().await;
    let is_compared = |feed: usize, flow: &Value| {
        let (Variant { mode, repeats }, is_split) = (variants[feed], flow.to_string().contains("differ by connection"));
        match (mode, repeats) {
            // The position may or may not serve as the records' identity.
            (_, Repeats::Position) => flow["state"] == "running",
            (Mode::Standby, Repeats::Key) => !is_split && flow["standby"]["ready"] == true,
            (_, Repeats::Key) => flow["state"] == "running" && flow["reason"].is_null(),
            (Mode::Standby, Repeats::Sequence) => is_split && has_warning(flow, "no_standby"),
            (_, Repeats::Sequence) => is_split && warns_about_connections(flow),
        }
    };
    let has_standby = |feed: usize| variants[feed].mode == Mode::Standby;
    bed.until_each("each standby is compared", |feed, flow| !has_standby(feed) || is_compared(feed, flow)).await;

    let before = bed.live.sql("SELECT now()");
    bed.restart_flows().await;
    // A move for balance also carries out the restart, and then gives the gap its reason.
    let restarted = format!("SELECT count(DISTINCT flow) FROM tenure_gaps WHERE ended_at > '{before}'");
    bed.wait_for_rows("each flow has restarted", &restarted, &variants.len().to_string()).await;
    bed.until_each("each flow reports the comparison", is_compared).await;
    bed.replace_workers().await;
    bed.until_each("each flow reports the comparison on its new node", is_compared).await;

    let rejected = |feed: usize| bed.rejected(&ContinuityBed::id(feed));
    let losses = bed.final_losses(&checkpoint, rejected).await;
    let total = losses.iter().copied().sum::<Losses>();
    figure(format!("records that differ by connection: {total}, rejected {}", bed.rejected("%")));
    for (feed, Losses { lost, doubled, .. }) in losses.into_iter().enumerate() {
        let (variant, rejected) = (variants[feed], rejected(feed));
        let is_acceptable = doubled == 0 && lost <= rejected && (variant.repeats != Repeats::Key || rejected == 0);
        assert!(is_acceptable, "{variant:?}: lost {lost}, doubled {doubled}, rejected {rejected}\n{}", bed.ledger());
    }
}
