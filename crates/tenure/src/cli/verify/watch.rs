//! `tenure verify --watch`: polls the fence rows, and compares each sample with the previous one.

use std::{
    io::{self, Write as _},
    time::{Duration, Instant},
};

use serde::Serialize;
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval};

use super::{
    super::{
        failure::{Failure, Failures, error},
        format::Format,
        show,
    },
    Verify, about, batches_of, in_short, told, verdict,
};
use crate::verify::{
    databases::OpenSink,
    fence::{self, Fences},
    finding::Finding,
    target::CheckedSink,
    watch::{Progress, compare},
};

/// A sink that is being watched, with its fence rows from the last successful poll.
struct Watched<'t> {
    target: &'t CheckedSink,
    sink: Option<OpenSink>,
    last: Option<Fences>,
    /// The error from the last failed poll. It is cleared once two samples have been compared again.
    missed: Option<String>,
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
struct Sum {
    looks: usize,
    failed: usize,
    flows: usize,
    progress: Progress,
    findings: Vec<Finding>,
}

pub(super) async fn watch(
    how: &Verify,
    format: Format,
    targets: &[CheckedSink],
    long: Duration,
) -> Result<(), Failure> {
    let mut all = Vec::new();
    for target in targets {
        // A sink that cannot be opened at the start is a configuration error rather than an outage, so fail.
        all.push(Watched { target, sink: Some(how.open(target).await?), last: None, missed: None });
    }
    let (start, mut ticks, mut sum) =
        (Instant::now(), interval(how.every.0.max(Duration::from_millis(10))), Sum::default());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stop = std::pin::pin!(tokio::signal::ctrl_c());
    let mut before = Duration::ZERO;
    loop {
        tokio::select! {
            _tick = ticks.tick() => {}
            _stopped = &mut stop => break,
        }
        let look = look(how, &mut all, start).await;
        let after = start.elapsed();
        tell(format, &look, sum.looks, after - before)?;
        before = after;
        sum.add(look);
        // At least two samples are needed for a comparison.
        if after >= long && sum.looks > 1 {
            break;
        }
    }
    sum.tell(format, start.elapsed())?;
    let mut failures = Failures::new(format);
    for Watched { target, missed, .. } in all {
        if let Some(why) = missed {
            failures.note(
                &about(&target.database),
                Failure::Unavailable(format!("{why}; the sink could not be watched until the end")),
            )?;
        }
    }
    verdict(&sum.findings)?;
    failures.end()
}

async fn look(how: &Verify, all: &mut [Watched<'_>], start: Instant) -> Sample {
    let mut look =
        Sample { after_seconds: 0.0, flows: 0, progress: Progress::default(), unreachable: vec![], findings: vec![] };
    for watched in all {
        match watched.look(how).await {
            Ok((progress, findings)) => {
                look.progress += progress;
                look.findings.extend(findings);
            }
            Err(why) => {
                watched.missed = Some(why.clone());
                look.unreachable.push(why);
            }
        }
        look.flows += watched.last.as_ref().map_or(0, Fences::len);
    }
    look.after_seconds = (start.elapsed().as_secs_f64() * 10.0).round() / 10.0;
    look
}

impl Watched<'_> {
    /// Polls the sink and compares it with the previous sample. An outage is not a finding: the previous sample is
    /// kept, and the next poll is compared with it.
    async fn look(&mut self, how: &Verify) -> Result<(Progress, Vec<Finding>), String> {
        let sink = match self.sink.take() {
            Some(sink) => sink,
            None => {
                OpenSink::open(&self.target.database, how.timeout.0).await.map_err(|trouble| trouble.to_string())?
            }
        };
        let now = sink.fences().await.map_err(|trouble| trouble.to_string())?;
        self.sink = Some(sink);
        let told = match &self.last {
            Some(before) => {
                self.missed = None;
                compare(before, now.as_ref().unwrap_or(&Fences::new()))
            }
            None => (Progress::default(), now.is_none().then(fence::no_table).into_iter().collect()),
        };
        self.last = Some(now.unwrap_or_default());
        Ok(told)
    }
}

fn tell(format: Format, look: &Sample, number: usize, span: Duration) -> Result<(), Failure> {
    match format {
        Format::Json => return Ok(()),
        Format::Ndjson => return show::json(format, look),
        Format::Table => (),
    }
    let row = |cells: [String; 5]| {
        let [after, flows, rate, claims, new] = cells;
        show::line(format!("{after:>6} {flows:>7} {rate:>10} {claims:>7} {new:>5}"))
    };
    if number == 0 {
        row(["TIME", "FLOWS", "BATCHES/S", "CLAIMS", "NEW"].map(str::to_owned))?;
    }
    let Progress { batches, claims, new, .. } = look.progress;
    let rate =
        if number == 0 { "-".to_owned() } else { format!("{:.0}", batches as f64 / span.as_secs_f64().max(0.001)) };
    row([format!("{:.0}s", look.after_seconds), look.flows.to_string(), rate, claims.to_string(), new.to_string()])?;
    look.unreachable.iter().for_each(|why| error(&format!("{why}; retrying")));
    told::findings(&look.findings)?;
    Ok(io::stdout().flush()?)
}

impl Sum {
    fn add(&mut self, look: Sample) {
        self.looks += 1;
        self.failed += usize::from(!look.unreachable.is_empty());
        self.flows = self.flows.max(look.flows);
        self.progress += look.progress;
        self.findings.extend(look.findings);
    }

    fn tell(&self, format: Format, span: Duration) -> Result<(), Failure> {
        let Progress { batches, claims, .. } = self.progress;
        let seconds = span.as_secs();
        match format {
            Format::Ndjson => (),
            Format::Json => show::json(
                format,
                &json!({ "seconds": seconds, "looks": self.looks, "failed_looks": self.failed, "flows": self.flows,
                    "batches": batches, "claims": claims, "findings": self.findings }),
            )?,
            Format::Table => {
                let failed = if self.failed > 0 { format!(" ({} failed)", self.failed) } else { String::new() };
                show::line(format!(
                    "{} in {}{failed}, {}, {}, {}: {}",
                    show::count(self.looks, "poll"),
                    show::span(span),
                    show::count(self.flows, "flow"),
                    batches_of(batches as usize),
                    show::count(claims, "claim"),
                    in_short(&self.findings)
                ))?;
            }
        }
        Ok(())
    }
}
