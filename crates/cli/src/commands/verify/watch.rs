//! `tenure verify --watch`: polls the fence rows, and compares each sample with the previous one.

use std::{
    io::{self, Write as _},
    time::{Duration, Instant},
};

use serde::Serialize;
use serde_json::json;
use tenure_verify::{
    databases::OpenSink,
    fence,
    fence::Fences,
    finding::Finding,
    target::CheckedSink,
    watch::{Progress, compare},
};
use tokio::time::{MissedTickBehavior, interval};

use super::{
    super::{
        failure::{Failure, Failures, error},
        format::Format,
        show,
    },
    Verify, about, batches_of, output, summarise,
};

/// A sink that is being watched, with its fence rows from the last successful poll.
struct Watched<'t> {
    target: &'t CheckedSink,
    sink: Option<OpenSink>,
    last: Option<Fences>,
    /// The error from the last failed poll. It is cleared when two successful polls have been compared again.
    last_error: Option<String>,
}

/// The result of polling all sinks once.
#[derive(Serialize)]
struct Sample {
    after_seconds: f64,
    flows: usize,
    #[serde(flatten)]
    progress: Progress,
    unreachable: Vec<String>,
    findings: Vec<Finding>,
}

/// The totals over all polls.
#[derive(Default)]
struct Totals {
    polls: usize,
    failed: usize,
    flows: usize,
    progress: Progress,
    findings: Vec<Finding>,
}

pub(super) async fn watch(
    args: &Verify,
    format: Format,
    targets: &[CheckedSink],
    duration: Duration,
) -> Result<(), Failure> {
    let mut all = Vec::new();
    for target in targets {
        // A sink that cannot be opened at the start is a configuration error rather than an outage, so fail.
        all.push(Watched { target, sink: Some(args.open(target).await?), last: None, last_error: None });
    }
    let (start, mut ticks, mut sum) =
        (Instant::now(), interval(args.every.0.max(Duration::from_millis(10))), Totals::default());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stop = std::pin::pin!(tokio::signal::ctrl_c());
    let mut before = Duration::ZERO;
    loop {
        tokio::select! {
            _tick = ticks.tick() => {}
            _stopped = &mut stop => break,
        }
        let poll = poll(args, &mut all, start).await;
        let after = start.elapsed();
        print(format, &poll, sum.polls, after - before)?;
        before = after;
        sum.add(poll);
        // At least two samples are needed for a comparison.
        if after >= duration && sum.polls > 1 {
            break;
        }
    }
    sum.print(format, start.elapsed())?;
    let mut failures = Failures::new(format);
    for Watched { target, last_error, .. } in all {
        if let Some(why) = last_error {
            failures.note(
                &about(&target.database),
                Failure::Unavailable(format!("{why}; the sink could not be checked for the whole --watch period")),
            )?;
        }
    }
    args.conclude(&sum.findings, failures)
}

async fn poll(args: &Verify, all: &mut [Watched<'_>], start: Instant) -> Sample {
    let mut poll =
        Sample { after_seconds: 0.0, flows: 0, progress: Progress::default(), unreachable: vec![], findings: vec![] };
    for watched in all {
        match watched.poll(args).await {
            Ok((progress, findings)) => {
                poll.progress += progress;
                poll.findings.extend(findings);
            }
            Err(why) => {
                watched.last_error = Some(why.clone());
                poll.unreachable.push(why);
            }
        }
        poll.flows += watched.last.as_ref().map_or(0, Fences::len);
    }
    poll.after_seconds = (start.elapsed().as_secs_f64() * 10.0).round() / 10.0;
    poll
}

impl Watched<'_> {
    /// Polls the sink's fence rows and compares them with the previous sample. A sink outage is not reported as a
    /// finding. Instead, the previous sample is kept for comparison with the next poll.
    async fn poll(&mut self, args: &Verify) -> Result<(Progress, Vec<Finding>), String> {
        let sink = match self.sink.take() {
            Some(sink) => sink,
            None => OpenSink::open(&self.target.database, args.timeout.0).await.map_err(|error| error.to_string())?,
        };
        let now = sink.fences().await.map_err(|error| error.to_string())?;
        self.sink = Some(sink);
        let result = match &self.last {
            Some(before) => {
                self.last_error = None;
                compare(before, now.as_ref().unwrap_or(&Fences::new()))
            }
            None => (Progress::default(), now.is_none().then(fence::no_table).into_iter().collect()),
        };
        self.last = Some(now.unwrap_or_default());
        Ok(result)
    }
}

fn print(format: Format, poll: &Sample, number: usize, span: Duration) -> Result<(), Failure> {
    match format {
        Format::Json => return Ok(()),
        Format::Ndjson => return show::json(format, poll),
        Format::Table => (),
    }
    let row = |cells: [String; 5]| {
        let [after, flows, rate, claims, new] = cells;
        show::line(format!("{after:>6} {flows:>7} {rate:>10} {claims:>7} {new:>5}"))
    };
    if number == 0 {
        row(["TIME", "FLOWS", "BATCHES/S", "CLAIMS", "NEW"].map(str::to_owned))?;
    }
    let Progress { batches, claims, new, .. } = poll.progress;
    let rate =
        if number == 0 { "-".to_owned() } else { format!("{:.0}", batches as f64 / span.as_secs_f64().max(0.001)) };
    row([format!("{:.0}s", poll.after_seconds), poll.flows.to_string(), rate, claims.to_string(), new.to_string()])?;
    poll.unreachable.iter().for_each(|why| error(&format!("{why}; retrying")));
    output::findings(&poll.findings)?;
    Ok(io::stdout().flush()?)
}

impl Totals {
    fn add(&mut self, poll: Sample) {
        self.polls += 1;
        self.failed += usize::from(!poll.unreachable.is_empty());
        self.flows = self.flows.max(poll.flows);
        self.progress += poll.progress;
        self.findings.extend(poll.findings);
    }

    fn print(&self, format: Format, span: Duration) -> Result<(), Failure> {
        let Progress { batches, claims, .. } = self.progress;
        let seconds = span.as_secs();
        match format {
            Format::Ndjson => (),
            Format::Json => show::json(
                format,
                &json!({ "seconds": seconds, "looks": self.polls, "failed_looks": self.failed, "flows": self.flows,
                    "batches": batches, "claims": claims, "findings": self.findings }),
            )?,
            Format::Table => {
                let failed = if self.failed > 0 { format!(" ({} failed)", self.failed) } else { String::new() };
                show::line(format!(
                    "{} in {}{failed}, {}, {}, {}: {}",
                    show::count(self.polls, "poll"),
                    show::span(span),
                    show::count(self.flows, "flow"),
                    batches_of(batches as usize),
                    show::count(claims, "claim"),
                    summarise(&self.findings)
                ))?;
            }
        }
        Ok(())
    }
}
