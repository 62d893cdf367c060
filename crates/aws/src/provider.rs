//! Credentials that are there when they are needed: temporary ones are replaced before they end.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use reqwest::Client;
use tracing::warn;

use crate::{
    credentials::Credentials,
    environment::Environment,
    search::{Found, NoCredentials, search},
};

/// So long before they end, others are fetched. AWS gives new ones out earlier than that.
const AHEAD: Duration = Duration::from_secs(5 * 60);
/// A search that has ended is not repeated sooner, whatever came of it: those who are asked count the questions.
const PAUSE: Duration = Duration::from_secs(2);

type Search = Shared<BoxFuture<'static, Result<Credentials, NoCredentials>>>;

/// Knows the credentials of this process. Clones share them.
#[derive(Clone)]
pub struct Provider {
    pub(crate) environment: Environment,
    pub(crate) http: Client,
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    found: Option<Found>,
    /// AWS has refused them, whatever their date says.
    is_refused: bool,
    /// The last search, and when it began.
    search: Option<(SystemTime, Search)>,
}

impl Provider {
    /// What can be found in that environment. Nothing is looked for before somebody asks.
    pub fn new(environment: Environment, http: Client) -> Provider {
        Provider { environment, http, known: Arc::default() }
    }

    /// The credentials. Waits only if there are none that still count.
    ///
    /// # Errors
    /// None were found; where they were looked for.
    pub async fn credentials(&self) -> Result<Credentials, NoCredentials> {
        // Only a calendar can tell: AWS gives a date.
        self.at(SystemTime::now()).await
    }

    async fn at(&self, now: SystemTime) -> Result<Credentials, NoCredentials> {
        let search = {
            let mut known = self.lock();
            let still = |until: SystemTime| now < until;
            let usable = known.found.as_ref().filter(|found| found.until.is_none_or(still));
            let usable = usable.map(|found| found.credentials.clone());
            if let (Some(credentials), false) = (&usable, known.are_due(now)) {
                return Ok(credentials.clone());
            }
            let search = self.search(&mut known, now);
            if let Some(credentials) = usable {
                return Ok(credentials);
            }
            search
        };
        search.await
    }

    /// AWS says that these are over, or unknown: they are looked for anew.
    pub(crate) fn refused(&self, credentials: &Credentials) {
        let mut known = self.lock();
        known.is_refused |= known.found.as_ref().is_some_and(|found| found.credentials == *credentials);
    }

    /// The search that runs or has just ended, else one that begins.
    fn search(&self, known: &mut Known, now: SystemTime) -> Search {
        if let Some((began, search)) = &known.search {
            // A clock that was set back must not stop the searches.
            if search.peek().is_none() || now.duration_since(*began).is_ok_and(|since| since < PAUSE) {
                return search.clone();
            }
        }
        let (provider, is_renewal) = (self.clone(), known.found.is_some());
        let search = async move {
            let found = search(&provider.environment, &provider.http).await;
            if let (Err(why), true) = (&found, is_renewal) {
                warn!(%why, "credentials of AWS were not renewed; the old ones serve until they end");
            }
            let found = found?;
            let credentials = found.credentials.clone();
            let mut known = provider.lock();
            (known.found, known.is_refused) = (Some(found), false);
            Ok(credentials)
        };
        let search = search.boxed().shared();
        // It goes on when its caller gives up, else short waits would never find anything.
        tokio::spawn(search.clone());
        known.search = Some((now, search.clone()));
        search
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Known {
    /// Whether others should be looked for.
    fn are_due(&self, now: SystemTime) -> bool {
        let ends_soon = |found: &Found| found.until.is_some_and(|until| now + AHEAD >= until);
        self.is_refused || self.found.as_ref().is_none_or(ends_soon)
    }
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Provider").field("environment", &self.environment).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
