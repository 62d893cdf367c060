//! What the system tells this process.

use std::{fs, io, time::Duration};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::timeout,
};
use tracing::{info, warn};

use super::error::StartError;

/// A program that ends a terminal's processes may send SIGHUP and SIGTERM together, which is one word and not two.
const SAME_WORD: Duration = Duration::from_millis(100);

/// The signals that this process heeds.
pub struct Signals {
    term: Signal,
    int: Signal,
    hang_up: HangUp,
}

/// What SIGHUP means here, which depends on how the process was started.
enum HangUp {
    /// Its terminal is gone: as good as SIGTERM.
    Ends(Signal),
    /// There never was a terminal. Somebody is used to services that read their settings again.
    Asks(Signal),
    /// It is to outlive its terminal (`nohup`).
    Ignored,
}

impl Signals {
    /// Heeds them from now on.
    ///
    /// # Errors
    /// The system does not allow it.
    pub fn new() -> Result<Signals, StartError> {
        let heed = |kind| signal(kind).map_err(|error| StartError(format!("signals cannot be received: {error}")));
        let hang_up = match (is_hang_up_ignored(), has_terminal()) {
            (true, _) => HangUp::Ignored,
            (false, true) => HangUp::Ends(heed(SignalKind::hangup())?),
            (false, false) => HangUp::Asks(heed(SignalKind::hangup())?),
        };
        Ok(Signals { term: heed(SignalKind::terminate())?, int: heed(SignalKind::interrupt())?, hang_up })
    }

    /// Returns when the process is told to end.
    pub async fn end(&mut self) {
        let Signals { term, int, hang_up } = self;
        tokio::select! {
            _ = term.recv() => (),
            _ = int.recv() => (),
            () = hang_up.ends() => {
                info!("the terminal is gone (SIGHUP)");
                // No second word is what usually comes.
                drop(timeout(SAME_WORD, term.recv()).await);
            }
        }
    }

    /// Returns when it is told once more, and means at once. A hang-up does not say that: the shell sends one
    /// and the kernel another, and service managers send one after SIGTERM.
    pub async fn end_at_once(&mut self) {
        tokio::select! {
            _ = self.term.recv() => (),
            _ = self.int.recv() => (),
        }
    }
}

impl HangUp {
    /// Returns when the terminal is gone.
    async fn ends(&mut self) {
        match self {
            HangUp::Ends(signal) => {
                signal.recv().await;
            }
            HangUp::Ignored => std::future::pending().await,
            HangUp::Asks(signal) => loop {
                signal.recv().await;
                warn!("SIGHUP changes nothing: settings are read at the start, so restart the node for new ones");
            },
        }
    }
}

fn has_terminal() -> bool {
    let standard: [&dyn io::IsTerminal; 3] = [&io::stdin(), &io::stdout(), &io::stderr()];
    // The last one is there exactly if the process has a controlling terminal, wherever its files lead.
    standard.iter().any(|file| file.is_terminal()) || fs::File::open("/dev/tty").is_ok()
}

/// Handlers do not survive the start of a program, but this does. The first bit is signal 1.
fn is_hang_up_ignored() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}
