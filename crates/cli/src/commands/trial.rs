//! `tenure try`: runs a flow's real pipeline on this machine, with a recorder in place of its sink.

mod backfill;
mod body;
mod clock;
mod messages;
mod output;
mod recorder;
mod report;
mod routes;
mod selection;
mod sink;
mod source;

use std::{
    io,
    path::PathBuf,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use clap::{Args, builder::RangedI64ValueParser};
use futures_util::future::BoxFuture;
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::Value;
use tenure_api::trial_runner::{TrialError, TrialLimits};
use tenure_codec::record::Position;
use tenure_config::{Network, RawConfig};
use tenure_connector::{
    source::{Opener, SourceSecrets},
    world::World,
};
use tenure_document::{
    catalog::RowSource,
    flow::{
        OnLeaseLoss, Spec,
        spec::{DEFAULT_MAX_MESSAGE_BYTES, Readers, Span},
    },
    host::Host,
    token::{Holder, Token},
};
use tenure_flow_rules::{
    gap::BackfillRequest,
    grant::{Grant, Validity},
    supervisor::Exit,
};
use tenure_net::{reach::ApprovedNetworks, transcript};
use tenure_node::backend::backfill_request;
use tenure_pipeline::{
    pipeline,
    pipeline::{Parts, memory::MemoryBudget},
};
use tenure_sources::{exec::ExecList, opener::Sources};
use tenure_system::{bounded, document_files};

use self::{
    backfill::{BackfillReport, BackfillTrial},
    body::RequestBody,
    clock::TrialClock,
    recorder::{Recorder, TrialEnd},
    report::TrialReport,
    sink::RecordingSink,
    source::RecordingOpener,
};
use super::{failure::Failure, format::Format, masking::Masks, show, wording};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure try prices.yaml                        show the conversation and the first 10 records
  tenure try prices.yaml --position 1200        check that the feed resumes after a position
  tenure try prices.yaml --backfill             also read the same records from the history
  tenure try customers.yaml --id acme.prices    try one row of a catalog
  tenure try orders.yaml --body sample.ndjson   try a flow that has an ingest source

The exit code is 1 if the flow would store nothing useful.";

/// Maximum value of `--records`. The records are held in memory until they are printed.
pub(super) const MAX_RECORDS: u32 = 10_000;

/// Returns the parser for `--records`.
pub(super) fn record_count() -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(MAX_RECORDS))
}

/// The arguments of `tenure try`.
#[derive(Args)]
pub(super) struct Trial {
    /// A file or directory with the flow or catalog document, or - for standard input.
    #[arg(value_name = "FILE")]
    file: String,
    /// The ID of the flow to try, if FILE has several flows or a catalog. For a catalog, the default is the flow of the
    /// first valid row.
    #[arg(long)]
    id: Option<String>,
    /// Stop after this many records. Only records that would be stored or rejected count. At most 10,000.
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = record_count())]
    records: u32,
    /// Stop after this time, even if fewer records have arrived.
    #[arg(long, default_value = "15s", value_name = "DURATION")]
    timeout: Span,
    /// Resume as if the sink had stored this position [default: none, as on a flow's first connection].
    #[arg(long, allow_hyphen_values = true)]
    position: Option<String>,
    /// For an `ingest` source: a file with the body of one request, or - for standard input.
    #[arg(long, value_name = "FILE")]
    body: Option<String>,
    /// For an `exec` source: the settings file that lists the command [default: tenure.toml, if it exists].
    #[arg(long, env = "TENURE_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Connect even if the source has `readers: one`. The upstream may then disconnect a running flow.
    #[arg(long)]
    force: bool,
    /// For a catalog: send the template's credentials to this host, although a row has chosen it. Write HOST:PORT, HOST
    /// or '*.DOMAIN'. Can be repeated.
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    host: Vec<Host>,
    /// The private networks to which a private upstream may redirect, as for `tenure up`.
    #[arg(long, env = "TENURE_REACH", value_name = "NETWORK", value_delimiter = ',')]
    reach: Vec<Network>,
    /// Also test the flow's `backfill`: wait for its `margin`, read the records that have just arrived from the history,
    /// and compare the rows.
    #[arg(long)]
    backfill: bool,
    /// With --backfill: read the range from this position or time instead.
    #[arg(long, value_name = "POSITION|TIME", requires_all = ["backfill", "to"])]
    from: Option<String>,
    /// With --backfill: the end of that range.
    #[arg(long, value_name = "POSITION|TIME", requires = "from")]
    to: Option<String>,
}

/// The result with `--backfill`.
#[derive(Serialize)]
struct ReportWithBackfill<'r> {
    #[serde(flatten)]
    feed: &'r TrialReport,
    #[serde(skip_serializing_if = "Option::is_none")]
    backfill: Option<&'r BackfillReport>,
}

impl Trial {
    pub(super) async fn run(&self, format: Format) -> Result<(), Failure> {
        let spec = Arc::new(without_linger(self.flow().await?).map_err(Failure::failed)?);
        let (opener, clock) = (self.opener(&spec)?, TrialClock { started: Instant::now() });
        let started = (&clock as &dyn World).unix_micros() / 1_000;
        if self.backfill && spec.backfill.is_none() {
            return Err(Failure::Usage(format!("--backfill has no effect, because {} has no `backfill`", spec.id)));
        }
        let chosen =
            self.from.as_deref().zip(self.to.as_deref()).map(|(from, to)| backfill_request(&spec, [from, to], started));
        let chosen = chosen.transpose().map_err(|error| Failure::Usage(error.to_string()))?;
        let masks = match spec.source.capabilities().is_pushed {
            // The token authenticates senders, and this command receives no request.
            true => Masks::default(),
            false => Masks::of(&spec).await.map_err(|reason| {
                Failure::failed(format!("{}; `tenure try` reads the source's secrets on this machine", reason.detail))
            })?,
        };
        let recorder = Arc::new(Recorder::new(Arc::clone(&spec), masks, self.records as usize, self.timeout.0));

        let spinner = ProgressBar::new_spinner().with_message(format!("trying {} for up to {}", spec.id, self.timeout));
        spinner.enable_steady_tick(Duration::from_millis(100));
        let exit = record(opener, &recorder, self.position.as_deref(), tokio::signal::ctrl_c()).await;
        let report = TrialReport::of(&recorder, exit);
        let backfill = match self.backfill && (report.error.is_none() || chosen.is_some()) {
            true => {
                spinner.set_message(format!("trying the backfill of {}", spec.id));
                self.try_backfill(&recorder, &report, chosen, (&clock, started)).await.map(Some)
            }
            false => Ok(None),
        };
        spinner.finish_and_clear();

        let backfill = backfill?;
        match format {
            Format::Table => {
                output::print(&report)?;
                backfill.iter().try_for_each(|backfill| backfill.print(&report.columns))?;
            }
            _ => show::json(format, &ReportWithBackfill { feed: &report, backfill: backfill.as_ref() })?,
        }
        let of_backfill = || Some(format!("the backfill of {} would not work: {}", spec.id, backfill?.error?));
        report.error.or_else(of_backfill).map_or(Ok(()), |error| Err(Failure::Failed(error)))
    }

    /// Reads the `chosen` range from the history, or else the range of the records that have arrived since `started`.
    async fn try_backfill(
        &self,
        recorder: &Recorder,
        report: &TrialReport,
        chosen: Option<BackfillRequest>,
        (world, started): (&dyn World, i64),
    ) -> Result<BackfillReport, Failure> {
        let (spec, opener) = (&*recorder.spec, &self.sources(ExecList::default()).for_preview());
        let trial = BackfillTrial { spec, opener, world, shown: self.records as usize };
        let Some(settings) = spec.backfill.as_ref().filter(|_| chosen.is_none()) else {
            return trial.run(&chosen.unwrap_or_default(), None).await;
        };
        let (from, to) = match recorder.first_position.get().zip(recorder.gauge.position()) {
            _ if settings.is_timed() => (started.to_string(), (world.unix_micros() / 1_000).to_string()),
            Some((first, last)) => (first.0.to_string(), last.0.to_string()),
            None => {
                return Err(Failure::failed(
                    "cannot try the backfill, because no record had a position; check the codec's `position`",
                ));
            }
        };
        world.sleep(settings.margin()).await;
        trial.run(&BackfillRequest { id: started, from, to }, Some(&report.lists.rows)).await
    }

    /// Reads the documents and returns the flow to try.
    async fn flow(&self) -> Result<Spec, Failure> {
        let paths = [self.file.clone()];
        let all = document_files::read(&paths)?;
        if !all.errors.is_empty() {
            return Err(Failure::Documents(all.errors));
        }
        if all.flows.is_empty() && all.catalogs.is_empty() {
            return Err(Failure::no_document(&paths));
        }
        wording::warn(&all.flows);
        let runs_command = all.catalogs.iter().any(|catalog| matches!(catalog.document.from, RowSource::Exec(_)));
        let commands = if runs_command { self.commands()? } else { ExecList::default() };
        selection::select(all, self.id.as_deref(), commands, &self.host).await
    }

    /// Reads the commands that the settings file allows. A document alone can never run a command.
    fn commands(&self) -> Result<ExecList, Failure> {
        let settings = RawConfig { config: self.config.clone(), ..RawConfig::default() }.with_file();
        let settings = settings.map_err(|problems| Failure::failed(problems.join("\n")))?;
        Ok(ExecList::new(settings.exec.into_iter().map(|(name, exec)| (name, exec.command))))
    }

    /// Returns the opener for the flow's source, or explains why the source cannot be tried with these arguments.
    fn opener(&self, spec: &Spec) -> Result<Arc<dyn Opener>, Failure> {
        let (id, source) = (&spec.id, &spec.source);
        let usage = |message: String| Err(Failure::Usage(message));
        if self.position.is_some() && !spec.has_position() {
            return usage(format!("--position has no effect, because the codec of {id} has no `position`"));
        }
        if let Some(position) = &self.position {
            source.check_position(position, None).map_err(|error| Failure::Usage(error.to_string()))?;
        }
        match (&self.body, source.capabilities().is_pushed) {
            (Some(path), true) => {
                let secrets = SourceSecrets::of_codec(spec).map_err(|reason| Failure::Usage(reason.detail))?;
                return Ok(Arc::new(RequestBody(read_body(path)?.into(), secrets)));
            }
            (None, true) => {
                return usage(format!(
                    "{id} has an ingest source, so there is no upstream to connect to; put sample records in a file, \
                     and pass it with --body FILE"
                ));
            }
            (Some(_), false) => {
                return usage(format!("--body requires an ingest source, but the source of {id} is {}", source.kind()));
            }
            (None, false) => (),
        }
        if source.readers == Some(Readers::One) && !self.force {
            return usage(format!(
                "{id} has `readers: one`, so another connection could disconnect the running flow or take its \
                 records; make sure that the flow is not running, and pass --force"
            ));
        }
        let Some(command) = source.command() else {
            return Ok(Arc::new(self.sources(ExecList::default()).for_preview()));
        };
        let commands = self.commands()?;
        if !commands.names().any(|name| name == command) {
            return Err(Failure::failed(format!(
                "the command {0:?} is not configured; add [exec.{0}] to tenure.toml in this directory, or pass a \
                 node's settings file with --config FILE",
                command
            )));
        }
        Ok(Arc::new(self.sources(commands)))
    }

    fn sources(&self, commands: ExecList) -> Sources {
        Sources::new(commands).reaching(ApprovedNetworks::new(self.reach.iter().map(|it| it.0).collect(), Vec::new()))
    }
}

/// Tries a flow on a server, for `POST /v1/catalogs/NAME/try`.
pub(super) fn for_api(
    opener: Arc<dyn Opener>,
    spec: Spec,
    limits: TrialLimits,
) -> BoxFuture<'static, Result<Value, TrialError>> {
    Box::pin(async move {
        let spec = Arc::new(without_linger(spec).map_err(TrialError)?);
        let masks = Masks::of(&spec).await.map_err(|reason| TrialError(reason.detail))?;
        let recorder = Arc::new(Recorder::new(spec, masks, limits.records, limits.timeout));
        let exit = record(opener, &recorder, None, std::future::pending()).await;
        serde_json::to_value(TrialReport::of(&recorder, exit)).map_err(|error| TrialError(error.to_string()))
    })
}

/// Reads the feed until the recorder has enough records, the source ends, the time is up or `interrupted` completes.
async fn record(
    opener: Arc<dyn Opener>,
    recorder: &Arc<Recorder>,
    position: Option<&str>,
    interrupted: impl Future<Output = io::Result<()>>,
) -> Exit {
    let read = async {
        match recorder.spec.copies_body() {
            true => source::download(&*opener, recorder).await,
            false => pipeline::run(parts(opener, recorder, position)).await,
        }
    };
    let listening = Arc::clone(recorder);
    let listener: transcript::TranscriptListener = Arc::new(move |sent| listening.transmission(sent));
    let mut read = pin!(transcript::listen(listener, read));
    tokio::select! {
        exit = &mut read => return exit,
        () = tokio::time::sleep(recorder.timeout) => recorder.end(TrialEnd::Timeout),
        Ok(()) = interrupted => recorder.end(TrialEnd::Interrupted),
    }
    read.await
}

fn parts(opener: Arc<dyn Opener>, recorder: &Arc<Recorder>, position: Option<&str>) -> Parts {
    let position = position.map(|text| Position(recorder.spec.source.requested_position(text).into()));
    // No sink checks this grant, so its token and holder have no meaning.
    let grant = Grant {
        flow: recorder.spec.id.clone(),
        token: Token::first(1, 1),
        holder: Holder(0),
        origin: 0,
        context: None,
        on_lease_loss: OnLeaseLoss::RideThrough,
        validity: Validity::default(),
    };
    Parts {
        grant,
        spec: Arc::clone(&recorder.spec),
        sink: Arc::new(RecordingSink { recorder: Arc::clone(recorder), position }),
        opener: Arc::new(RecordingOpener { opener, recorder: Arc::clone(recorder) }),
        world: Arc::new(TrialClock { started: Instant::now() }),
        memory: MemoryBudget::default(),
        stop: recorder.stop.clone(),
        gauge: Arc::clone(&recorder.gauge),
        on_phase: Arc::new(|_| ()),
    }
}

/// Removes `linger` and `max_rate`, so that the rows of each message reach the recorder before the next message is read.
fn without_linger(spec: Spec) -> Result<Spec, String> {
    let mut document = spec.into_document();
    document.sink.settings_mut().clear_linger();
    document.supervision.max_rate = None;
    document.check().map_err(|problems| problems[0].to_string())
}

fn read_body(path: &str) -> Result<Vec<u8>, Failure> {
    let max_bytes = DEFAULT_MAX_MESSAGE_BYTES as usize;
    let body = if path == "-" { bounded::read(io::stdin(), max_bytes) } else { bounded::read_file(path, max_bytes) };
    body.map_err(|error| Failure::failed(format!("cannot read the body from {path}: {error}")))
}
