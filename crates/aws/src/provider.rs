//! Credentials that are there when they are needed: temporary ones are replaced before they end.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use reqwest::Client;
use tracing::warn;

use crate::{
    clients::Clients,
    credentials::Credentials,
    environment::{Environment, Misconfigured},
    search::{Found, NoCredentials, role, search},
};

/// So long before they end, others are fetched. AWS gives new ones out earlier than that.
const AHEAD: Duration = Duration::from_secs(5 * 60);
/// A search that has ended is not repeated sooner, whatever came of it: those who are asked count the questions.
const PAUSE: Duration = Duration::from_secs(2);
/// The connect timeout of [`Provider::shared`].
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

type KnownByArn = BTreeMap<String, Arc<Mutex<Known>>>;
type Search = Shared<BoxFuture<'static, Result<Credentials, NoCredentials>>>;

/// Knows the credentials of this process. Clones share them.
#[derive(Clone)]
pub struct Provider {
    pub(crate) environment: Environment,
    /// An invalid setting is reported at the first use, so that it does not stop a process that never uses AWS.
    pub(crate) clients: Result<Clients, Misconfigured>,
    known: Arc<Mutex<Known>>,
    /// The role that this provider assumes, if it does not use the process's own credentials.
    role: Option<Arc<AssumedRole>>,
    /// The credentials of the roles that were assumed through this provider.
    assumed: Arc<Mutex<KnownByArn>>,
}

struct AssumedRole {
    arn: String,
    /// Signs the request to STS.
    source: Provider,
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
    /// A provider for that environment, with its proxy and certificate authorities. It reads certificate files, but
    /// does not look for credentials until they are needed.
    pub fn configured(environment: Environment, connect_timeout: Duration) -> Provider {
        Provider::with_clients(Clients::new(&environment, connect_timeout), environment)
    }

    /// A provider that sends all requests through `http`, which should use no proxy and follow no redirects.
    pub fn new(environment: Environment, http: Client) -> Provider {
        Provider::with_clients(Ok(Clients::only(http)), environment)
    }

    /// The provider that all sinks and catalogs of this process share. The first call reads certificate files.
    pub fn shared() -> Provider {
        static SHARED: LazyLock<Provider> =
            LazyLock::new(|| Provider::configured(Environment::of_this_process(), CONNECT_TIMEOUT));
        SHARED.clone()
    }

    fn with_clients(clients: Result<Clients, Misconfigured>, environment: Environment) -> Provider {
        Provider { environment, clients, known: Arc::default(), role: None, assumed: Arc::default() }
    }

    /// The same credentials. If the environment names no region, requests to STS go to this one.
    pub fn or_region(mut self, region: &str) -> Provider {
        self.environment.fallback_region = Some(region.to_owned());
        self
    }

    /// The credentials of a role that this provider may assume. All calls with the same ARN share them.
    pub(crate) fn assuming(self, arn: &str) -> Result<Provider, Misconfigured> {
        role::check_arn(arn)?;
        let known = {
            let mut assumed = self.assumed.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(assumed.entry(arn.to_owned()).or_default())
        };
        let fresh = Provider::with_clients(self.clients.clone(), self.environment.clone());
        Ok(Provider { known, role: Some(Arc::new(AssumedRole { arn: arn.to_owned(), source: self })), ..fresh })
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
    pub fn refused(&self, credentials: &Credentials) {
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
            let found = provider.fetch().await;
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

    async fn fetch(&self) -> Result<Found, NoCredentials> {
        let clients = self.clients.as_ref().map_err(|error| NoCredentials(error.to_string()))?;
        match &self.role {
            None => search(&self.environment, clients).await,
            Some(role) => role::assume(&role.arn, &role.source, &clients.services).await,
        }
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
