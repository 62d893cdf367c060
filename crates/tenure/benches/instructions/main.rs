//! Counts a node's instructions and allocations for each record that it stores in PostgreSQL, with Callgrind. Unlike a
//! timing, the count is steady enough to show a change of a few per cent. It leaves out the kernel and the database.
//! The benchmark fails if the contestant `packed` exceeds a recorded figure by more than a tenth.
//!
//! Two nodes run the same flows at the same time, each with its own feeds and database. One node receives few records,
//! and the other many. Both end at the same moment, so the difference between their counts contains neither the start
//! nor the timers of an idle node. The figure is that difference, divided by the difference in records.
//!
//! A feed sends nothing new until its earlier records are stored. The slowdown under Valgrind therefore cannot merge
//! the records of a slow feed into one read. An overloaded machine still raises the figures of the slow feeds, because
//! the same records then take longer.
//!
//! ```console
//! $ cargo xtask bench instructions
//! ```
//!
//! In addition to the variables in `harness/mod.rs`, these environment variables apply:
//!
//! - `TENURE_BENCH_SHAPES`: the shapes to measure, separated by commas. The default is all of them: `fast` (one feed
//!   that sends bursts of 2,000 records), `slow` (1,000 feeds of one record per second), and `fast_live` and
//!   `slow_live` (the same, but the flows cannot resume). Valgrind is too slow for 1,000 flows in the shard, so most of
//!   them run in their own tasks. The shape `shard` has fewer slow feeds, to shorten the shard's rounds.
//! - `TENURE_BENCH_FEEDS`: the number of feeds in the shape `shard`, a multiple of 20. The default is 300.
//! - `TENURE_BENCH_CONTESTANTS`: the default is `current,packed,0.5.0`.
//! - `TENURE_BENCH_ROUNDS`: the default is 1.
//! - `TENURE_BENCH_ROWS`: the difference in records for the fast feed. The default is 300,000.
//! - `TENURE_BENCH_SECONDS`: the difference in records for each slow feed. The default is 20.

#[path = "../harness/mod.rs"]
mod harness;
mod auxv;
mod callgrind;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use tenure_testbed::server::Postgres;
use tokio::time::{MissedTickBehavior, interval};

use crate::{
    callgrind::{CountedNode, Counts},
    harness::{
        contestants::{CURRENT, Contestant, PACKED, RELEASE, in_turn},
        feeds::{self, Feeds, Plan},
        nodes::Nodes,
        postgres::{self, SinkDatabase},
        records::{self, Tally},
        results::{Goal, Results},
    },
};

const SHAPES: [&str; 5] = ["fast", "fast_live", "slow", "slow_live", "shard"];
const SHARD_FEEDS: usize = 300;
/// The instructions and allocations of [`PACKED`] in each of the shapes. Lower them when the node gets cheaper.
///
/// Slow live feeds have no figure. Valgrind delays their writes until some records go through the spool, so their
/// allocations differ by a third between runs.
const RECORDED: [Option<[f64; 2]>; 5] =
    [Some([4_872.0, 0.19]), Some([5_386.0, 0.21]), Some([28_835.0, 4.5]), None, None];
const UNITS: [&str; 2] = ["instructions", "allocations"];
const MAX_GROWTH: f64 = 1.1;
/// The counts of allocations that do not depend on the records differ by this much for each record.
const ALLOCATION_NOISE: f64 = 0.1;
const TABLE: &str = "trades";
/// Packed commits add a row to this table that belongs to no flow.
const COUNT_FENCES: &str = "SELECT count(*) FROM tenure_flow_fence WHERE flow LIKE 'f%'";
/// The interval for checking the database. The benchmark does not poll the node, which would add to the count.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The smallest loss that the benchmark is meant to show.
const GOAL: Goal = Goal::MaxRatio(1.03, RELEASE);

/// The feeds of one figure, and how they send their records.
struct Shape {
    figure: String,
    /// See [`RECORDED`].
    recorded: Option<[f64; 2]>,
    plan: Plan,
    /// Number of records that are sent together. The feeds send in turn.
    step_records: u64,
    /// Minimum time between two steps.
    step_interval: Duration,
    /// Number of steps for the node that receives few records. They include the work for each flow's first records.
    few_steps: u64,
    /// Number of further steps for the other node.
    further_steps: u64,
}

impl Shape {
    fn named(name: &str) -> Shape {
        let is_live = name.ends_with("_live");
        let (plan, kind) =
            (|feeds| Plan { is_live, ..Plan::tcp(0..feeds, 1) }, if is_live { "live" } else { "resuming" });
        let recorded = RECORDED[SHAPES.iter().position(|it| *it == name).expect("a known shape")];
        if name.starts_with("fast") {
            Shape {
                recorded,
                figure: format!("one fast feed, {kind}"),
                plan: plan(1),
                step_records: 2_000,
                step_interval: POLL_INTERVAL,
                few_steps: 10,
                further_steps: harness::positive("TENURE_BENCH_ROWS", 300_000).div_ceil(2_000) as u64,
            }
        } else {
            let feeds = if name == "shard" { harness::positive("TENURE_BENCH_FEEDS", SHARD_FEEDS) } else { 1_000 };
            assert!(feeds.is_multiple_of(20), "TENURE_BENCH_FEEDS must be a multiple of 20");
            // Twenty steps take one second, and send one record on each feed.
            Shape {
                recorded: recorded.filter(|_| name != "shard" || feeds == SHARD_FEEDS),
                figure: format!("{feeds} slow feeds, {kind}"),
                plan: plan(feeds),
                step_records: feeds as u64 / 20,
                step_interval: Duration::from_millis(50),
                few_steps: 3 * 20,
                further_steps: harness::period(20).as_secs() * 20,
            }
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if !harness::is_requested() {
        return;
    }
    callgrind::require();
    let shapes: Vec<Shape> = harness::shapes(&SHAPES, &SHAPES).into_iter().map(Shape::named).collect();
    let (contestants, rounds) =
        (Contestant::selected(&[CURRENT, PACKED, RELEASE], &[]), harness::positive("TENURE_BENCH_ROUNDS", 1));
    let mut databases = [SinkDatabase::new(Postgres::start()).await, SinkDatabase::new(Postgres::start()).await];
    auxv::disable_prctl();
    let (mut results, mut excesses) = (Results::default(), Vec::new());
    for round in 0..rounds {
        for shape in &shapes {
            eprintln!("{}: round {} of {rounds}", shape.figure, round + 1);
            for contestant in in_turn(&contestants, round) {
                let counts = measure(shape, contestant, &mut databases).await;
                for (index, (unit, count)) in UNITS.into_iter().zip(counts).enumerate() {
                    let figure = format!("{}: {unit}", shape.figure);
                    if let Some(recorded) = shape.recorded.map(|it| it[index])
                        && contestant.name == PACKED
                        && count > recorded * MAX_GROWTH + ALLOCATION_NOISE
                    {
                        excesses.push(format!("{figure} are {count:.1} instead of {recorded}"));
                    }
                    results.record(&contestant.name, &[(figure, count)]);
                }
            }
        }
    }
    let figures = Vec::from_iter(shapes.iter().map(|shape| format!("{}: {}", shape.figure, UNITS[0])));
    let goals = Vec::from_iter(figures.iter().map(|figure| (figure.as_str(), GOAL)));
    results.print("The node's work for each record, into PostgreSQL", &goals);
    println!("Every record was stored exactly once.");
    assert!(excesses.is_empty(), "the node has become more expensive:\n{}", excesses.join("\n"));
}

/// Returns the contestant's instructions and allocations per record.
async fn measure(shape: &Shape, contestant: &Contestant, [first, second]: &mut [SinkDatabase; 2]) -> [f64; 2] {
    first.reset().await;
    second.reset().await;
    let (mut few, mut many) = tokio::join!(Run::start(shape, contestant, first), Run::start(shape, contestant, second));
    tokio::join!(few.store(shape.few_steps), many.store(shape.few_steps + shape.further_steps));
    let (few, many) = tokio::join!(few.node.finish(), many.node.finish());
    eprintln!("  {}: {few:?} with few records, and {many:?} with many", contestant.name);
    assert!(many.instructions > few.instructions, "the node with more records executed fewer instructions");
    let records = (shape.further_steps * shape.step_records) as f64;
    let per_record = |count: fn(Counts) -> u64| (count(many) as f64 - count(few) as f64) / records;
    [per_record(|it| it.instructions), per_record(|it| it.allocations)]
}

/// One node with its feeds and its database.
struct Run<'a> {
    shape: &'a Shape,
    node: CountedNode,
    feeds: Feeds,
    database: &'a SinkDatabase,
}

impl<'a> Run<'a> {
    /// Starts the node, and waits until every flow has connected to its feed and claimed its fence.
    async fn start(shape: &'a Shape, contestant: &Contestant, database: &'a SinkDatabase) -> Run<'a> {
        let (feeds, count) = (Feeds::start(&shape.plan), shape.plan.feeds.len());
        let mut node = CountedNode::start(contestant, &database.url).await;
        let (source, sink) = (feeds.source(), postgres::sink(TABLE));
        node.nodes.apply(shape.plan.feeds.clone().map(|feed| feeds::flow(feed, &source, &sink))).await;
        let has_started = async || {
            feeds.readers().feeds_read == count
                && database.number("SELECT count(to_regclass('tenure_flow_fence'))").await == 1
                && database.number(COUNT_FENCES).await == count as u64
        };
        node.nodes.until("every flow has started", POLL_INTERVAL, has_started).await;
        Run { shape, node, feeds, database }
    }

    /// Sends the records of this many steps, and checks that each of them is stored exactly once.
    async fn store(&mut self, steps: u64) {
        let Run { shape, node: CountedNode { nodes, .. }, feeds, database } = self;
        let (count, total) = (shape.plan.feeds.len(), steps * shape.step_records);
        let mut ticks = interval(shape.step_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for step in 0..steps {
            let indexes = step * shape.step_records..(step + 1) * shape.step_records;
            wait_for_earlier_records(nodes, database, &shape.plan, indexes.clone()).await;
            ticks.tick().await;
            feeds.release(indexes.end);
        }
        nodes.until("all records are stored", POLL_INTERVAL, async || database.position_sum().await >= total).await;
        assert_eq!(database.tally(TABLE).await, Tally::of_first(total, count), "the rows differ from the sent records");
        assert_eq!(feeds.readers().subscriptions, count, "a flow has reconnected, which would distort the count");
    }
}

/// Waits until each feed that has a record among `indexes` has its earlier records stored.
async fn wait_for_earlier_records(nodes: &mut Nodes, database: &SinkDatabase, plan: &Plan, indexes: Range<u64>) {
    let firsts = indexes.take(plan.feeds.len()).map(|index| plan.locate(index));
    let expected: BTreeMap<usize, u64> =
        firsts.filter(|(_, seq)| *seq > 1).map(|(feed, seq)| (feed, seq - 1)).collect();
    let flows: Vec<String> = expected.keys().copied().map(records::name).collect();
    let is_stored = async || BTreeMap::from_iter(database.positions(&flows).await) == expected;
    nodes.until("the earlier records are stored", POLL_INTERVAL, is_stored).await;
}
