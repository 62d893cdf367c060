//! Benchmarks exactly-once delivery from TCP feeds into PostgreSQL, and compares it with a binary `\copy` of the same
//! rows.
//!
//! ```console
//! $ cargo bench -p tenure-connect --bench copy
//! ```
//!
//! These environment variables set the size of the benchmark:
//!
//! - `TENURE_BENCH_FEEDS`: the numbers of feeds to measure. `1,100` runs first one feed, then a hundred.
//! - `TENURE_BENCH_ROWS`: the number of rows in one run, summed over all feeds.
//! - `TENURE_BENCH_PAIRS`: the number of repetitions, each with one run of Tenure and one of `\copy`.

#[path = "../tests/support/mod.rs"]
mod support;

use std::{
    error::Error,
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    ops::Range,
    path::Path,
    sync::{Arc, atomic::Ordering},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rustix::{
    param::clock_ticks_per_second,
    time::{ClockId, clock_gettime},
};
use support::{eventually, grant, spec, world};
use tenure_connect::{
    connectors::{Connectors, Setup},
    gauge::Gauge,
    sink::registry::Sinks,
    source::{exec::ExecList, opener::Sources},
    stop::{Stop, StopSignal},
    world::World,
};
use tenure_core::{flow::OnLeaseLoss::RideThrough, grant::Grant};
use tenure_testbed::server::Postgres;
use tokio::task::JoinSet;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// How long the flows are permitted to run. It is longer than any benchmark run, so no node session expires during the
/// benchmark.
const SESSION_TTL: Duration = Duration::from_secs(24 * 3600);

fn main() -> Outcome<()> {
    let has_argument = |flag| std::env::args().any(|argument| argument == flag);
    // `cargo test --benches` also runs this program, without `--bench`, and must not start a measurement.
    if !has_argument("--bench") || has_argument("--test") {
        println!("nothing is measured without --bench");
        return Ok(());
    }
    let (rows, pairs) = (setting("TENURE_BENCH_ROWS", "2000000")?[0], setting("TENURE_BENCH_PAIRS", "5")?[0]);
    let feeds = setting("TENURE_BENCH_FEEDS", "1,100")?;
    let server = Postgres::start_durable();
    let build =
        if cfg!(debug_assertions) { "with debug assertions; to quote figures use cargo bench" } else { "release" };
    println!("build   {build}; load before: {}", fs::read_to_string("/proc/loadavg")?.trim_end());
    println!(
        "ours    {rows} JSON records over TCP into PostgreSQL, exactly once, from start to the last committed row"
    );
    let fsync = server.sql(&server.url(), "SHOW fsync");
    println!(
        "\\copy   the same rows with psql, from a binary file into an identical table; alternating with \
         ours, fsync {fsync}\n"
    );
    println!("           rows/s              processor time, µs/row");
    println!("feeds    ours   \\copy  ratio   ours  server  server for \\copy");
    let mut medians = Vec::new();
    for feeds in feeds {
        let each = (rows / feeds).max(1);
        let per_row = |time: Duration| time.as_secs_f64() * 1e6 / (feeds * each) as f64;
        let mut lines = Vec::new();
        for _ in 0..pairs {
            let (ours, copy) = pair(&server, feeds, each)?;
            let (time, copy_time) = (per_row(ours.time), per_row(copy.time));
            let busy = [per_row(ours.client), per_row(ours.server), per_row(copy.server)];
            lines.push([1e6 / time, 1e6 / copy_time, copy_time / time, busy[0], busy[1], busy[2]]);
            println!("{}", line(feeds, &lines[lines.len() - 1]));
        }
        let columns = [0, 1, 2, 3, 4, 5].map(|at| spread(lines.iter().map(|line| line[at]).collect()));
        let [lowest, _, highest] = columns[2];
        medians.push(format!(
            "{}   ratio {lowest:.2} to {highest:.2}",
            line(feeds, &columns.map(|[_, median, _]| median))
        ));
    }
    println!("\nmedians\n{}", medians.join("\n"));
    Ok(())
}

fn line(feeds: u64, [ours, copy, ratio, client, server, copy_server]: &[f64; 6]) -> String {
    format!("{feeds:5} {ours:7.0} {copy:7.0} {ratio:6.2} {client:6.2} {server:7.2} {copy_server:17.2}")
}

/// Parses the environment variable `name`, or else `default`, as a comma-separated list of positive integers.
fn setting(name: &str, default: &str) -> Result<Vec<u64>, String> {
    let text = std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let all: Option<Vec<u64>> =
        text.split(',').map(|number| number.trim().parse().ok().filter(|number| *number > 0)).collect();
    all.ok_or_else(|| format!("{name} is {text:?}; expected positive integers such as {default}"))
}

/// Returns the minimum, the median and the maximum of the values.
fn spread(mut all: Vec<f64>) -> [f64; 3] {
    all.sort_by(f64::total_cmp);
    let last = all.len() - 1;
    [all[0], f64::midpoint(all[last / 2], all[last.div_ceil(2)]), all[last]]
}

/// Loads the same rows once through flows and once with `\copy`, and returns the cost of each run.
fn pair(server: &Postgres, feeds: u64, each: u64) -> Outcome<(RunCost, RunCost)> {
    let url = server.database();
    server.sql(&url, "CHECKPOINT");
    let ours = stream(server, &url, feeds, each)?;
    let (stored, last) = (server.sql(&url, "SELECT count(*), sum(seq) FROM trades"), FIRST_SEQ + feeds * each - 1);
    let sent = format!("{}|{}", feeds * each, (FIRST_SEQ..=last).map(u128::from).sum::<u128>());
    if stored != sent {
        return Err(format!(
            "the row count and the sum of sequence numbers do not match: sent {sent}, stored {stored}"
        )
        .into());
    }
    let file = server.data_dir().with_file_name("trades.copy");
    let copy = |what| server.sql(&url, &format!("\\copy {what} '{}' WITH (FORMAT binary)", file.display()));
    copy("(SELECT * FROM trades) TO");
    server.sql(&url, "CREATE TABLE copied (LIKE trades)");
    server.sql(&url, "CHECKPOINT");
    let meter = Meter::start(server)?;
    copy("copied FROM");
    let theirs = meter.read()?;
    let name = url.rsplit('/').next().unwrap_or_default();
    server.sql(&server.url(), &format!("DROP DATABASE {name} WITH (FORCE)"));
    Ok((ours, theirs))
}

/// Starts each flow once, as a node would, and runs it until all rows are committed.
fn stream(server: &Postgres, url: &str, feeds: u64, each: u64) -> Outcome<RunCost> {
    let secret = tempfile::NamedTempFile::new()?;
    fs::write(&secret, url)?;
    let (address, source) = start_feeds(feeds as usize)?;
    let flow = |feed: u64| {
        let (first, last) = (FIRST_SEQ + feed * each, FIRST_SEQ + (feed + 1) * each - 1);
        spec(&format!(
            r#"{{"id": "feed-{feed}",
                 "source": {{"tcp": {{"address": "{address}", "hello": "FROM {first} TO {last} AFTER {{position}}\n"}}}},
                 "codec": {{"ndjson": {{"position": {{"at": "/seq", "order": "increasing"}}}}}},
                 "sink": {{"postgres": {{"url": {{"file": {:?}}}, "table": "trades", "columns": {{
                     "seq": {{"at": "/seq", "type": "bigint"}}, "pair": {{"at": "/pair", "type": "text"}},
                     "at": {{"at": "/at", "type": "timestamptz"}}, "price": {{"at": "/price", "type": "double precision"}},
                     "amount": {{"at": "/amount", "type": "numeric"}}}}}}}}}}"#,
            secret.path()
        ))
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let meter = Meter::start(server)?;
    let mut spent = runtime.block_on(async {
        let connectors = Connectors::new(Setup {
            world: world(),
            opener: Arc::new(Sources::new(ExecList::default())),
            sinks: Arc::new(Sinks::new("tenure/bench/00000001", world())),
        });
        let (mut running, mut gauges, mut stops) = (JoinSet::new(), Vec::new(), Vec::new());
        for spec in (0..feeds).map(flow) {
            let grant = Grant { flow: spec.id.clone(), ..grant(RideThrough, 1) };
            grant.validity.set(world().now().after(SESSION_TTL));
            let (stop, gauge) = (StopSignal::new(), Arc::new(Gauge::default()));
            running.spawn(connectors.run(grant, spec, stop.clone(), gauge.clone(), Arc::new(drop)));
            gauges.push(gauge);
            stops.push(stop);
        }
        let committed = || gauges.iter().map(|gauge| gauge.committed.load(Ordering::Relaxed)).sum::<u64>();
        let all_committed = async {
            while committed() < feeds * each {
                let before = committed();
                eventually("more rows are committed", || committed() > before).await;
            }
        };
        tokio::select! {
            ended = running.join_next() => return Err(format!("a flow exited early: {ended:?}").into()),
            () = all_committed => {}
        }
        let spent = meter.read();
        stops.iter().for_each(|stop| stop.raise(Stop::Flush));
        running.join_all().await;
        spent
    })?;
    let feeding = source.join().map_err(|_| "the feed server panicked")??;
    spent.client = spent.client.saturating_sub(feeding);
    Ok(spent)
}

/// The cost of a run: elapsed time, and the CPU time of this process and of the PostgreSQL server.
struct RunCost {
    time: Duration,
    client: Duration,
    server: Duration,
}

/// Measures elapsed time and CPU time since it was started.
struct Meter {
    start: Instant,
    client: Duration,
    server: Duration,
    postmaster: String,
}

impl Meter {
    fn start(server: &Postgres) -> Outcome<Meter> {
        let file = fs::read_to_string(server.data_dir().join("postmaster.pid"))?;
        let postmaster = file.lines().next().unwrap_or_default().to_owned();
        let (client, server) = (cpu_time(ClockId::ProcessCPUTime), cpu_time_of(&postmaster)?);
        Ok(Meter { start: Instant::now(), client, server, postmaster })
    }

    fn read(&self) -> Outcome<RunCost> {
        let (time, client) = (self.start.elapsed(), cpu_time(ClockId::ProcessCPUTime) - self.client);
        Ok(RunCost { time, client, server: cpu_time_of(&self.postmaster)? - self.server })
    }
}

fn cpu_time(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec as u32)
}

/// Returns the CPU time of a process and its children, including children that have exited.
fn cpu_time_of(parent: &str) -> Outcome<Duration> {
    let own = || {
        let (_, own, ended) = times(&Path::new("/proc").join(parent)).ok_or("the PostgreSQL server has exited")?;
        Ok::<_, Box<dyn Error>>(own + ended)
    };
    loop {
        let before = own()?;
        let processes = fs::read_dir("/proc")?.flatten().filter_map(|process| times(&process.path()));
        let children: u64 = processes.filter(|(of, ..)| of == parent).map(|(_, own, _)| own).sum();
        // If a child exits during the scan, its CPU time may be missed. Its exit changes the CPU time reported for the
        // parent, so repeat the scan if that value has changed.
        if own()? == before {
            return Ok(Duration::from_secs_f64((before + children) as f64 / clock_ticks_per_second() as f64));
        }
    }
}

/// Returns a process's parent PID, its CPU time in ticks, and the CPU ticks of its children that have exited.
fn times(process: &Path) -> Option<(String, u64, u64)> {
    let stat = fs::read_to_string(process.join("stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let ticks = |at: Range<usize>| fields[at].iter().map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<u64>>();
    Some((fields[1].to_owned(), ticks(11..13)?, ticks(13..15)?))
}

/// The first sequence number. Every sequence number has ten digits, so it can be overwritten in place.
const FIRST_SEQ: u64 = 1_000_000_000;
/// Number of pre-generated records: one for each value of the last three digits of the sequence number.
const PREGENERATED_RECORDS: u64 = 1000;

/// Starts a feed server that accepts `readers` connections. After they have all closed, its thread returns the CPU time
/// spent serving them.
fn start_feeds(readers: usize) -> io::Result<(SocketAddr, JoinHandle<io::Result<Duration>>)> {
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    let (address, records) = (listener.local_addr()?, Records::ready());
    let server = thread::spawn(move || {
        let serve = |reader: io::Result<TcpStream>| {
            let (reader, records) = (reader?, records.clone());
            Ok(thread::spawn(move || records.serve(reader)))
        };
        let feeds: Vec<_> = listener.incoming().take(readers).map(serve).collect::<io::Result<_>>()?;
        feeds
            .into_iter()
            .map(|feed| feed.join().unwrap_or_else(|_| Err(io::Error::other("a feed thread panicked"))))
            .sum()
    });
    Ok((address, server))
}

/// Pre-generated records that are very cheap to send. The same buffer is sent repeatedly, and only the leading digits
/// of the sequence numbers change.
#[derive(Clone)]
struct Records {
    text: Vec<u8>,
    /// The offset in `text` of each record, followed by the end offset of the last record.
    starts: Vec<usize>,
}

impl Records {
    fn ready() -> Records {
        let (mut text, mut starts) = (Vec::new(), vec![0]);
        for n in 0..PREGENERATED_RECORDS {
            let (seq, second, price, amount) = (FIRST_SEQ + n, n % 60, 64_000.0 + n as f64 / 4.0, n * 7919 % 100_000);
            let record = format!(
                r#"{{"seq":{seq},"at":"2026-01-31T12:00:{second:02}.{n:06}Z","pair":"BTC-USD.frankfurt","price":{price:.2},"amount":{}.{amount:08}}}"#,
                n % 10
            );
            text.extend_from_slice(record.as_bytes());
            text.push(b'\n');
            starts.push(text.len());
        }
        Records { text, starts }
    }

    /// Sends the range of records that the reader requests, then waits for the reader to disconnect.
    fn serve(mut self, mut reader: TcpStream) -> io::Result<Duration> {
        let mut hello = String::new();
        BufReader::new(&reader).read_line(&mut hello)?;
        let requested: Vec<u64> = hello.split_whitespace().filter_map(|flag| flag.parse().ok()).collect();
        let [first, last, committed @ ..] = &requested[..] else { return Err(io::Error::other(hello)) };
        let mut next = committed.first().map_or(*first, |committed| committed + 1);
        while next <= *last {
            let (from, to) = (
                next % PREGENERATED_RECORDS,
                (last - next + next % PREGENERATED_RECORDS).min(PREGENERATED_RECORDS - 1),
            );
            self.renumber(next / PREGENERATED_RECORDS);
            reader.write_all(&self.text[self.starts[from as usize]..self.starts[to as usize + 1]])?;
            next += to - from + 1;
        }
        let busy = cpu_time(ClockId::ThreadCPUTime);
        reader.read_to_end(&mut Vec::new())?;
        Ok(busy)
    }

    fn renumber(&mut self, thousands: u64) {
        let digits = thousands.to_string();
        for start in &self.starts[..PREGENERATED_RECORDS as usize] {
            let at = start + r#"{"seq":"#.len();
            self.text[at..at + digits.len()].copy_from_slice(digits.as_bytes());
        }
    }
}
