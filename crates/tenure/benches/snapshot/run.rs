//! One run of one contestant.

use std::time::{Duration, Instant};

use tokio::time::{sleep, sleep_until};

use crate::{
    database::{Database, Sizes},
    harness::{
        contestants::Contestant,
        feeds::{self, Feeds, Plan},
        nodes::Nodes,
        records::Tally,
        results::rounded,
    },
    probes::Probes,
};

/// Time for which records flow before the first measurement, in which the nodes finish the work of starting the flows.
const WARM_UP_PERIOD: Duration = Duration::from_secs(15);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// The interval for checking whether a run has started or finished.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of servers that share a database store.
const STORE_SERVERS: usize = 3;

pub(crate) const CPU_RATIO: &str = "database CPU at the end of the snapshot, relative to no snapshot";
pub(crate) const CPU_PER_ROW_RATIO: &str = "the same for each committed row";
pub(crate) const LATENCY: &str = "p99 latency at the end of the snapshot (s)";
pub(crate) const GROWTH_RATIO: &str = "growth of Tenure's tables, relative to the data's";
pub(crate) const RECONNECTS: &str = "reconnects of flows during the snapshot";
pub(crate) const SESSIONS_MISSING: &str = "samples in which a node had no live session";

type Figures = Vec<(&'static str, f64)>;

#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    /// The age of the snapshot at the end of the second measurement of the CPU time.
    pub(crate) snapshot: Duration,
    /// How long the CPU time is measured.
    pub(crate) period: Duration,
}

impl Schedule {
    /// Returns the snapshot's age at each sample after the first. The last sample ends the measured period.
    fn sample_ages(self) -> Vec<Duration> {
        let period_start = self.snapshot - self.period;
        let earlier = (1..).map(|number| PROGRESS_INTERVAL * number).take_while(|age| *age < period_start);
        earlier.chain([period_start, self.snapshot]).filter(|age| !age.is_zero()).collect()
    }
}

/// Returns the figures, and the tally that the table must have.
pub(crate) async fn run<D: Database>(
    database: &D,
    plan: &Plan,
    schedule: Schedule,
    contestant: &Contestant,
) -> (Figures, Tally) {
    let (feeds, store, count) = (Feeds::start(plan), database.store_url(), plan.feeds.len());
    let mut nodes = match &store {
        Some(store) => Nodes::with_database_store(contestant, STORE_SERVERS, store, &database.url()).await,
        None => Nodes::single(contestant, &database.url()).await,
    };
    let (source, sink) = (feeds.source(), database.sink());
    nodes.apply(plan.feeds.clone().map(|feed| feeds::flow(feed, &source, &sink))).await;
    nodes.until("every feed has a reader", POLL_INTERVAL, async || feeds.readers().feeds_read == count).await;
    let probes = Probes::new(database, plan, feeds.produce(u64::MAX));
    let progress = |step: &str| eprintln!("  {}: {step}", contestant.name);
    sleep(WARM_UP_PERIOD).await;

    let first = Sample::take(database, &probes, &mut nodes).await;
    sleep(schedule.period).await;
    let second = Sample::take(database, &probes, &mut nodes).await;
    let quiet = Interval(&first, &second);
    progress(&format!("no snapshot: {quiet}"));
    let quiet_latency = probes.latency(schedule.period / 2).await;

    let (snapshot, subscriptions) = (database.open_snapshot().await, feeds.readers().subscriptions);
    let (opened, mut samples) = (Instant::now(), vec![Sample::take(database, &probes, &mut nodes).await]);
    for age in schedule.sample_ages() {
        sleep_until((opened + age).into()).await;
        samples.push(Sample::take(database, &probes, &mut nodes).await);
        progress(&format!("snapshot of {} s: {}", age.as_secs(), Interval::last_of(&samples)));
    }
    let latency = probes.latency(schedule.period / 2).await;
    let reconnects = feeds.readers().subscriptions - subscriptions;
    D::release(snapshot).await;
    progress(&format!("released the snapshot; the p99 latency was {} s", rounded(latency.p99.as_secs_f64())));
    let recovery = probes.recovery(quiet_latency.p99 * 2).await;

    let sent = feeds.stop();
    nodes.until("all records are stored", POLL_INTERVAL, async || database.position_sum().await >= sent).await;

    let (end, whole) = (Interval::last_of(&samples), Interval(&samples[0], &samples[samples.len() - 1]));
    let mut figures = vec![
        ("duration of the snapshot (s)", schedule.snapshot.as_secs_f64()),
        ("database CPU without a snapshot (ms per second)", quiet.cpu_ms_per_second()),
        ("database CPU at the end of the snapshot (ms per second)", end.cpu_ms_per_second()),
        (CPU_RATIO, end.cpu_ms_per_second() / quiet.cpu_ms_per_second()),
    ];
    figures.extend(store.is_none().then(|| (CPU_PER_ROW_RATIO, end.cpu_ms_per_row() / quiet.cpu_ms_per_row())));
    figures.extend([
        ("p99 latency without a snapshot (s)", quiet_latency.p99.as_secs_f64()),
        (LATENCY, latency.p99.as_secs_f64()),
        ("resolution of that measurement (s)", latency.resolution.as_secs_f64()),
        ("from the release until the latency is normal (s)", recovery.map_or(f64::INFINITY, |it| it.as_secs_f64())),
        (RECONNECTS, reconnects as f64),
        ("growth of Tenure's tables during the snapshot (MiB)", whole.tenure_growth_mib()),
    ]);
    figures.extend(match store {
        None => vec![
            ("growth of the data during the snapshot (MiB)", whole.data_growth_mib()),
            (GROWTH_RATIO, whole.tenure_growth_mib() / whole.data_growth_mib()),
        ],
        Some(_) => vec![
            ("mean time of a store request without a snapshot (ms)", quiet.store_request_ms()),
            ("mean time of a store request at the end of the snapshot (ms)", end.store_request_ms()),
            ("failed store requests during the snapshot", whole.increase(|sample| sample.store.failures)),
            (SESSIONS_MISSING, samples.iter().filter(|sample| !sample.store.are_sessions_live).count() as f64),
        ],
    });
    (figures, Tally::of_first(sent, count))
}

/// Cumulative counters and sizes at one time.
struct Sample {
    at: Instant,
    cpu: Duration,
    rows: f64,
    lag: Duration,
    sizes: Sizes,
    store: StoreMetrics,
}

impl Sample {
    async fn take<D: Database>(database: &D, probes: &Probes<'_, D>, nodes: &mut Nodes) -> Sample {
        nodes.fleet.check().unwrap_or_else(|error| panic!("{error}"));
        let (reading, cpu, at) = (probes.read().await, database.cpu_time().await, Instant::now());
        let (sizes, store) = (database.sizes().await, StoreMetrics::read(nodes).await);
        Sample { at, cpu, rows: probes.rows(&reading), lag: reading.lag, sizes, store }
    }
}

/// The nodes' requests to the store, summed over all nodes.
struct StoreMetrics {
    requests: f64,
    request_seconds: f64,
    failures: f64,
    are_sessions_live: bool,
}

impl StoreMetrics {
    async fn read(nodes: &Nodes) -> StoreMetrics {
        StoreMetrics {
            requests: nodes.metric("tenure_store_request_duration_seconds_count").await,
            request_seconds: nodes.metric("tenure_store_request_duration_seconds_sum").await,
            failures: nodes.metric("tenure_store_request_failures_total").await,
            are_sessions_live: nodes.metric("tenure_session_live").await as usize == nodes.fleet.all().len(),
        }
    }
}

/// The time between two samples.
struct Interval<'a>(&'a Sample, &'a Sample);

impl Interval<'_> {
    fn last_of(samples: &[Sample]) -> Interval<'_> {
        let [.., from, to] = samples else { panic!("an interval needs two samples") };
        Interval(from, to)
    }

    fn increase(&self, value: fn(&Sample) -> f64) -> f64 {
        value(self.1) - value(self.0)
    }

    fn cpu_ms(&self) -> f64 {
        self.increase(|sample| sample.cpu.as_secs_f64() * 1e3)
    }

    fn cpu_ms_per_second(&self) -> f64 {
        self.cpu_ms() / (self.1.at - self.0.at).as_secs_f64()
    }

    fn cpu_ms_per_row(&self) -> f64 {
        self.cpu_ms() / self.increase(|sample| sample.rows)
    }

    fn tenure_growth_mib(&self) -> f64 {
        self.increase(|sample| sample.sizes.tenure_bytes as f64) / f64::from(1 << 20)
    }

    fn data_growth_mib(&self) -> f64 {
        self.increase(|sample| sample.sizes.data_bytes as f64) / f64::from(1 << 20)
    }

    fn store_request_ms(&self) -> f64 {
        self.increase(|sample| sample.store.request_seconds * 1e3) / self.increase(|sample| sample.store.requests)
    }
}

impl std::fmt::Display for Interval<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [cpu, lag, tenure, data] =
            [self.cpu_ms_per_second(), self.1.lag.as_secs_f64(), self.tenure_growth_mib(), self.data_growth_mib()]
                .map(rounded);
        write!(
            f,
            "database CPU {cpu} ms per second, lag {lag} s; Tenure's tables grew {tenure} MiB, the data {data} MiB"
        )
    }
}
