//! A connection that is made anew when it is broken, and not more often than a database in trouble can bear.

use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use tokio::{
    task::AbortHandle,
    time::{Instant, timeout, timeout_at},
};
use tokio_postgres::{
    Client, Error,
    error::{Severity, SqlState},
};

use crate::{backoff::jittered_pause, driver::Failed};

/// The pause after a login in vain; each one after it is twice as long.
const PAUSE: Duration = Duration::from_millis(125);
/// At most so long, where the database refuses, ...
const REFUSED: Duration = Duration::from_secs(1);
/// ... and where it falls silent: whatever was asked there may still be waiting, and take one of its connections.
const SILENT: Duration = Duration::from_secs(4);
/// So a statement that waits for a lock ends soon after its client. Not known to every version; and through a pooler
/// somebody else may inherit it, whom it does not harm.
const CHECK: &str = "SET client_connection_check_interval = '1s'";

/// A logged-in client, and the task that moves its bytes: aborting that closes the connection at once.
pub type LoggedIn = (Client, AbortHandle);

/// Logs in to the server that takes writes, within a bounded time. The error says for people why nobody can.
pub type Login = Arc<dyn Fn() -> BoxFuture<'static, Result<LoggedIn, String>> + Send + Sync>;

/// A login under way, or what became of it. It goes on if the call that needed it first gives up: the host that is asked last may
/// be the one that answers.
type Opening = Shared<BoxFuture<'static, Result<Arc<Open>, String>>>;

/// See above.
pub(super) struct Reconnecting(Mutex<Logins>);

#[derive(Default)]
struct Logins {
    /// How long the database may send nothing while a request is waiting.
    response_timeout: Duration,
    last: Option<Opening>,
    /// How many in a row came to nothing.
    in_vain: u32,
    /// No other before that.
    next: Option<Instant>,
}

pub(super) struct Open {
    client: Client,
    bytes: AbortHandle,
    response_timeout: Duration,
    progress: Mutex<Progress>,
}

/// When a connection last answered.
struct Progress {
    /// True if it ever has.
    answered: bool,
    /// True if somebody has asked since.
    owed: bool,
    /// The last answer, or the first question after it.
    since: Instant,
}

impl Reconnecting {
    pub(super) fn new(response_timeout: Duration) -> Reconnecting {
        Reconnecting(Mutex::new(Logins { response_timeout, ..Logins::default() }))
    }

    /// A connection that answers, as far as is known.
    pub(super) async fn session(&self, login: &Login) -> Result<Arc<Open>, String> {
        let opening = self.0.lock().unwrap_or_else(PoisonError::into_inner).opening(login)?;
        opening.await
    }
}

impl Logins {
    fn opening(&mut self, login: &Login) -> Result<Opening, String> {
        let (why, most) = match self.last.as_ref().map(|last| (last, last.peek())) {
            Some((last, None)) => return Ok(last.clone()),
            Some((last, Some(Ok(open)))) if open.is_good() => return Ok(last.clone()),
            Some((_, Some(Ok(open)))) if !open.progress().answered => (open.timed_out(), SILENT),
            Some((_, Some(Err(why)))) => (why.clone(), REFUSED),
            Some((_, Some(Ok(_)))) | None => {
                self.in_vain = 0;
                (String::new(), Duration::ZERO)
            }
        };
        let now = Instant::now();
        let next = *self.next.get_or_insert_with(|| {
            let pause = jittered_pause(PAUSE, most, self.in_vain);
            self.in_vain += 1;
            now + pause
        });
        if now < next {
            return Err(why);
        }
        self.next = None;
        let (login, response_timeout) = (login(), self.response_timeout);
        let opening = async move {
            let open = Open::new(login.await?, response_timeout);
            drop(timeout(response_timeout, open.run(CHECK)).await);
            Ok(open)
        };
        let opening = opening.boxed().shared();
        tokio::spawn(opening.clone());
        Ok(self.last.insert(opening).clone())
    }
}

impl Open {
    fn new((client, bytes): LoggedIn, response_timeout: Duration) -> Arc<Open> {
        let progress = Mutex::new(Progress { answered: false, owed: false, since: Instant::now() });
        Arc::new(Open { client, bytes, response_timeout, progress })
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_good(&self) -> bool {
        let progress = self.progress();
        let is_overdue = progress.owed && progress.since.elapsed() >= self.response_timeout;
        !self.client.is_closed() && !is_overdue
    }

    /// Runs statements that give nothing back, for as long as that takes.
    pub(super) async fn run(&self, statements: &str) -> Result<(), Error> {
        self.client.batch_execute(statements).await
    }

    /// Waits for an answer. Who is silent for too long is given up, whichever call has asked: all that follows would queue up
    /// behind it.
    pub(super) async fn answer<'a, T, F: Future<Output = Result<T, Error>>>(
        &'a self,
        ask: impl FnOnce(&'a Client) -> F,
    ) -> Result<T, Failed> {
        {
            let progress = &mut *self.progress();
            if !progress.owed {
                (progress.owed, progress.since) = (true, Instant::now());
            }
        }
        let mut call = pin!(ask(&self.client));
        loop {
            let overdue = self.progress().since + self.response_timeout;
            if let Ok(answer) = timeout_at(overdue, &mut call).await {
                *self.progress() = Progress { answered: true, owed: false, since: Instant::now() };
                return answer.map_err(|error| self.failed(&error));
            }
            // Others may have had their answers meanwhile.
            if self.progress().since + self.response_timeout <= Instant::now() {
                self.bytes.abort();
                return Err(Failed::NoAnswer(self.timed_out()));
            }
        }
    }

    fn timed_out(&self) -> String {
        format!("the database did not answer within {:?}", self.response_timeout)
    }

    /// A statement that the server refuses did nothing. Any other end leaves a doubt.
    fn failed(&self, error: &Error) -> Failed {
        if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) {
            // Another server takes the writes by now, and only a login finds out which one.
            self.bytes.abort();
        }
        let refused = error.as_db_error().is_some_and(|error| error.parsed_severity() == Some(Severity::Error));
        if refused { Failed::NotSent(told(error)) } else { Failed::NoAnswer(told(error)) }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.bytes.abort();
    }
}

/// The error, for people.
pub(super) fn told(error: &Error) -> String {
    match error.as_db_error() {
        Some(error) => format!("{} ({})", error.message(), error.code().code()),
        None => {
            std::error::Error::source(error).map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_database_that_refuses_logins_is_not_overrun_by_them() {
        let (logins, line) = (Arc::new(AtomicU32::new(0)), Reconnecting::new(Duration::from_millis(800)));
        let counted = Arc::clone(&logins);
        let login: Login = Arc::new(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            async { Err("too many clients (53300)".to_owned()) }.boxed()
        });
        let begin = Instant::now();
        while begin.elapsed() < Duration::from_secs(10) {
            let refused = line.session(&login).await.err();
            assert_eq!(refused.as_deref(), Some("too many clients (53300)"));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let logins = logins.load(Ordering::Relaxed);
        assert!((10..=24).contains(&logins), "{logins} logins within ten seconds");
    }
}
