//! Unix signal handling.

use std::{fs, io, time::Duration};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::timeout,
};
use tracing::{info, warn};

use crate::error::StartError;

/// A SIGTERM within this time after a SIGHUP counts as the same shutdown request. A program that closes a terminal may
/// send both together.
const SIGNAL_MERGE_WINDOW: Duration = Duration::from_millis(100);

/// The signals that this process handles.
pub struct Signals {
    term: Signal,
    int: Signal,
    hang_up: HangUp,
}

/// How SIGHUP is handled, which depends on how the process was started.
enum HangUp {
    /// The process has a terminal, so SIGHUP means that the terminal was closed. The process shuts down as it does on
    /// SIGTERM.
    ShutsDown(Signal),
    /// The process never had a terminal, so SIGHUP is probably a request to reload the settings. Reloading is not
    /// supported, so the process only logs a warning.
    Warns(Signal),
    /// The process is meant to outlive its terminal (`nohup`).
    Ignored,
}

impl Signals {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// The operating system does not allow a handler to be installed.
    pub fn new() -> Result<Signals, StartError> {
        let install =
            |kind| signal(kind).map_err(|error| StartError(format!("cannot install a signal handler: {error}")));
        let hang_up = match (is_hang_up_ignored(), has_terminal()) {
            (true, _) => HangUp::Ignored,
            (false, true) => HangUp::ShutsDown(install(SignalKind::hangup())?),
            (false, false) => HangUp::Warns(install(SignalKind::hangup())?),
        };
        Ok(Signals { term: install(SignalKind::terminate())?, int: install(SignalKind::interrupt())?, hang_up })
    }

    /// Waits for a signal that requests a graceful shutdown.
    pub async fn shutdown_requested(&mut self) {
        let Signals { term, int, hang_up } = self;
        tokio::select! {
            _ = term.recv() => (),
            _ = int.recv() => (),
            () = hang_up.terminal_closed() => {
                info!("the terminal was closed (SIGHUP); shutting down");
                // Consume a SIGTERM that was sent together with the SIGHUP. Usually there is none, and this times out.
                drop(timeout(SIGNAL_MERGE_WINDOW, term.recv()).await);
            }
        }
    }

    /// Waits for a second SIGTERM or SIGINT, which requests an immediate exit. SIGHUP does not count, because it often
    /// accompanies a single shutdown request. The shell and the kernel each send a SIGHUP, and service managers send
    /// one after SIGTERM.
    pub async fn immediate_exit_requested(&mut self) {
        tokio::select! {
            _ = self.term.recv() => (),
            _ = self.int.recv() => (),
        }
    }
}

impl HangUp {
    /// Waits until the terminal is closed.
    async fn terminal_closed(&mut self) {
        match self {
            HangUp::ShutsDown(signal) => {
                signal.recv().await;
            }
            HangUp::Ignored => std::future::pending().await,
            HangUp::Warns(signal) => loop {
                signal.recv().await;
                warn!("ignoring SIGHUP: settings are only read at startup; restart the node to apply new settings");
            },
        }
    }
}

fn has_terminal() -> bool {
    let standard: [&dyn io::IsTerminal; 3] = [&io::stdin(), &io::stdout(), &io::stderr()];
    // Opening `/dev/tty` succeeds if and only if the process has a controlling terminal. This works even when the
    // standard streams are redirected.
    standard.iter().any(|file| file.is_terminal()) || fs::File::open("/dev/tty").is_ok()
}

/// Returns whether the parent process set SIGHUP to be ignored, as `nohup` does. That setting is inherited across
/// `exec`. It is read from the `SigIgn` mask, whose lowest bit stands for SIGHUP.
fn is_hang_up_ignored() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}
