//! `tenure up`, `tenure director up` and `tenure director advertise`: the commands that run a long-lived process.

use std::{io, process::ExitCode, sync::mpsc, thread, time::Duration};

use tenure_config::{LogFormat, RawAdvertise, RawConfig, RawDirector};
use tenure_document::base_url::BaseUrl;
use tenure_identity::http;
use tenure_system::{document_files, error::StartError, stderr};
use tracing::{Level, warn};

use super::{
    authentication::TOKEN_VARIABLE,
    failure::{Failure, error},
    format::Format,
    token,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  Start a single node, with its data in ./tenure-data and its API on 127.0.0.1:7070:
    tenure up

  Start a node and apply the flows in a file:
    tenure up --flows feeds.yaml

  Start a second node on the same machine:
    tenure up --name n2 --data d2 --api 127.0.0.1:7080 --peer 127.0.0.1:7081 --join 127.0.0.1:7071

  Start a worker, which runs flows but does not count towards quorum:
    tenure up --role worker --join h1:7071 h2:7071 h3:7071

Settings can also be given as environment variables (TENURE_DATA, TENURE_SESSION_TTL, ...) or as keys in
tenure.toml (data = \"d\", session-ttl = \"5s\", label = { zone = \"eu\" }). Flags take precedence over
variables, and variables over the file.

Some settings are available only in the file: the commands that exec sources may run, rate limits on new
connections to upstream hosts, and the variables and directories that flows may read.
  [exec.ticker]
  command = [\"/usr/local/bin/ticker\", \"--json\"]
  [connection-limits]
  \"feed.example.com\" = \"8/s\"
  [flow-access]
  env = [\"PG_URL\", \"FEED_*\"]
  directories = [\"/run/secrets/feeds\"]

On SIGTERM or Ctrl-C, the node hands its flows over and shuts down. A second signal makes it exit
immediately. Closing the terminal counts as the first signal, unless the node was started with nohup.";

/// Maximum time to wait for the remaining log lines to be written after the node has shut down.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a node, and returns after it has shut down.
pub(super) fn run(raw: RawConfig, format: Format) -> Result<ExitCode, Failure> {
    let config = match raw.with_file().and_then(RawConfig::on_this_host) {
        Ok(config) => config,
        Err(problems) => return Ok(reject_settings(&problems)),
    };
    let flows = document_files::read(&config.flows)?;
    if !flows.errors.is_empty() {
        return Err(Failure::Documents(flows.errors));
    }
    log(&config.log, config.log_format);
    config.warnings.iter().for_each(|warning| warn!("{warning}"));
    Ok(finish(config.log_format, tenure_host::up::run(&config, flows, super::trial::for_api), format))
}

/// Runs a director, and returns after it has shut down.
pub(super) fn director(raw: RawDirector, directors: Vec<String>, format: Format) -> Result<ExitCode, Failure> {
    let config = match raw.check(directors) {
        Ok(config) => config,
        Err(problems) => return Ok(reject_settings(&problems)),
    };
    log(&config.process.log, config.process.log_format);
    Ok(finish(config.process.log_format, super::runtime()?.block_on(tenure_director::up::run(config)), format))
}

/// Advertises a service, and returns after it has been withdrawn.
pub(super) fn advertise(raw: RawAdvertise, directors: Vec<String>, format: Format) -> Result<ExitCode, Failure> {
    let mut config =
        raw.check(directors, std::env::var(TOKEN_VARIABLE).ok()).map_err(|error| Failure::Usage(error.0))?;
    let is_here = |url: &BaseUrl| url.as_str().starts_with("http:") && http::may_carry_token(url.as_str());
    if config.token.is_none() && config.directors.iter().all(is_here) {
        config.token = token::for_local_service(&config);
    }
    log(&config.log, config.log_format);
    let (log_format, runtime) = (config.log_format, super::runtime()?);
    let ended = runtime.block_on(tenure_director::sidecar::run(config));
    // Do not wait for a DNS lookup that hangs.
    runtime.shutdown_background();
    Ok(finish(log_format, ended, format))
}

fn reject_settings(problems: &[String]) -> ExitCode {
    problems.iter().for_each(|problem| error(problem));
    ExitCode::from(2)
}

fn finish(log: LogFormat, ended: Result<(), StartError>, format: Format) -> ExitCode {
    let in_json = log == LogFormat::Json;
    if let (Err(fault), true) = (&ended, in_json) {
        stderr::write_line(Level::ERROR, fault);
    }
    stderr::flush(LOG_FLUSH_TIMEOUT);
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) if in_json => ExitCode::FAILURE,
        Err(fault) => report(Failure::failed(fault.to_string()), format),
    }
}

/// Prints the failure, but gives up after a timeout. The write could block forever if nothing reads standard error. The
/// process would then never exit, so its supervisor could not restart it.
fn report(failure: Failure, format: Format) -> ExitCode {
    let (sender, code) = mpsc::channel();
    thread::spawn(move || sender.send(failure.report(format)));
    code.recv_timeout(LOG_FLUSH_TIMEOUT).unwrap_or(ExitCode::FAILURE)
}

/// Sets up logging. Logs go to standard error, because standard output is reserved for `stdout` sinks. Logging must not
/// block when standard error is not being read, because that could stall lease renewals or a panicking thread.
fn log(filter: &str, format: LogFormat) {
    stderr::install_panic_hook();
    let filter = tracing_subscriber::EnvFilter::new(filter);
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| stderr::Log);
    match format {
        LogFormat::Text => {
            lines.fmt_fields(stderr::PrintableFields).with_ansi(io::IsTerminal::is_terminal(&io::stderr())).init()
        }
        LogFormat::Json => {
            stderr::enable_json();
            lines.json().init();
        }
    }
}
