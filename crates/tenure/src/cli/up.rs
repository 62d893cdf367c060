//! `tenure up` and `tenure director up`: a process that goes on.

use std::{io, process::ExitCode, sync::mpsc, thread, time::Duration};

use tracing::{Level, warn};

use super::{
    failure::{Failure, error},
    format::Format,
};
use crate::{
    config::{Config, LogFormat, RawConfig, RawDirector},
    documents::Gathered,
    runtime::{self, error::StartError, stderr},
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure up                                    one node; data in ./tenure-data, API on 127.0.0.1:7070
  tenure up --flows feeds.yaml                 and these flows
  tenure up --name n2 --data d2 --api 127.0.0.1:7080 --peer 127.0.0.1:7081 --join 127.0.0.1:7071
                                               a second one on the same machine
  tenure up --role worker --join h1:7071 h2:7071 h3:7071
                                               a node that runs flows and never votes

Every setting is also a variable (TENURE_DATA, TENURE_SESSION_TTL, ..) and a key in tenure.toml
(data = \"d\", session-ttl = \"5s\", label = { zone = \"eu\" }); flags go first, then variables, then the
file. Commands for exec sources, how many new connections hosts accept, and which variables and
directories flows may use are set in the file only:

  [exec.ticker]
  command = [\"/usr/local/bin/ticker\", \"--json\"]
  [connection-limits]
  \"feed.example.com\" = \"8/s\"
  [flow-access]
  env = [\"PG_URL\", \"FEED_*\"]
  directories = [\"/run/secrets/feeds\"]

A first SIGTERM or Ctrl-C hands the flows over and ends; a second one ends at once. A closed terminal
counts as the first, unless the node was started with nohup.";

/// How long what the log still has to say may take when the node has ended.
const LAST_LINES: Duration = Duration::from_secs(1);

/// Starts the node; returns when it has ended.
pub(super) fn run(raw: RawConfig, format: Format) -> Result<ExitCode, Failure> {
    let config = match raw.with_file().and_then(RawConfig::on_this_host) {
        Ok(config) => config,
        Err(complaints) => return Ok(refuse(&complaints)),
    };
    let flows = Gathered::from_paths(&config.flows)?;
    if !flows.mistakes.is_empty() {
        return Err(Failure::Documents(flows.mistakes));
    }
    log(&config);
    config.warnings.iter().for_each(|warning| warn!("{warning}"));
    Ok(end(config.log_format, runtime::up::run(config, flows), format))
}

/// The same for a director.
pub(super) fn director(raw: RawDirector, directors: Vec<String>, format: Format) -> Result<ExitCode, Failure> {
    let config = match raw.check(directors) {
        Ok(config) => config,
        Err(complaints) => return Ok(refuse(&complaints)),
    };
    log(&config.process);
    Ok(end(config.process.log_format, super::threads()?.block_on(crate::director::up::run(config)), format))
}

fn refuse(complaints: &[String]) -> ExitCode {
    complaints.iter().for_each(|complaint| error(complaint));
    ExitCode::from(2)
}

fn end(log: LogFormat, ended: Result<(), StartError>, format: Format) -> ExitCode {
    let in_json = log == LogFormat::Json;
    if let (Err(fault), true) = (&ended, in_json) {
        stderr::say(Level::ERROR, fault);
    }
    stderr::settle(LAST_LINES);
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) if in_json => ExitCode::FAILURE,
        Err(fault) => report(Failure::failed(fault.to_string()), format),
    }
}

/// A supervisor that restarts a node must not wait for the reader of its last log lines.
fn report(failure: Failure, format: Format) -> ExitCode {
    let (told, code) = mpsc::channel();
    thread::spawn(move || told.send(failure.report(format)));
    code.recv_timeout(LAST_LINES).unwrap_or(ExitCode::FAILURE)
}

/// Log lines go to standard error; standard output belongs to `stdout` sinks. Who does not read them must
/// not hold up the session, nor a thread that panics.
fn log(config: &Config) {
    stderr::take_panics();
    let filter = tracing_subscriber::EnvFilter::new(&config.log);
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| stderr::Log);
    match config.log_format {
        LogFormat::Text => {
            lines.fmt_fields(stderr::PrintableFields).with_ansi(io::IsTerminal::is_terminal(&io::stderr())).init()
        }
        LogFormat::Json => {
            stderr::speak_json();
            lines.json().init();
        }
    }
}
