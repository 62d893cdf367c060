//! Caches AWS credentials and refreshes temporary ones before they expire.

use std::{
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use aws_credential_types::Credentials;
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::{Mutex, MutexGuard};
use reqwest::Client;
use tokio::runtime;
use tracing::warn;

use crate::{
    chain::{self, NoCredentials},
    client,
    environment::{Environment, Misconfigured},
};

/// Credentials are refreshed this long before they expire. AWS has already made new credentials available by then.
const REFRESH_WINDOW: Duration = Duration::from_secs(5 * 60);
/// Credentials that never expire are read again at this interval, because the keys in a file may have been replaced.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Minimum time between two searches for credentials, even if the first search failed. The limit is needed because
/// AWS's credential services throttle requests.
const MIN_SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// The connect timeout of [`Provider::shared`].
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The key is the ARN and the external ID.
type CachesByRole = BTreeMap<(String, Option<String>), Arc<Mutex<CredentialCache>>>;
type Search = Shared<BoxFuture<'static, Result<Credentials, NoCredentials>>>;

/// Supplies the AWS credentials of this process. Clones share one cache.
#[derive(Clone)]
pub struct Provider {
    pub(crate) environment: Environment,
    /// The HTTP client, or the error from configuring it. The error is reported on first use, so that an invalid
    /// setting does not stop a process that never uses AWS.
    pub(crate) http: Result<Client, Misconfigured>,
    cache: Arc<Mutex<CredentialCache>>,
    origin: Origin,
    /// Cached credentials of the roles assumed through this provider.
    assumed: Arc<Mutex<CachesByRole>>,
}

/// The credentials with which a login token for RDS or MSK is signed.
#[derive(Debug)]
pub struct Signer {
    provider: Provider,
    pub(crate) credentials: Credentials,
}

impl Signer {
    /// Reports that a server has rejected the token. The credentials are then read again, in case they have been rotated.
    pub fn rejected(&self) {
        self.provider.mark_rejected(&self.credentials);
    }
}

/// Where a provider's credentials come from.
#[derive(Clone)]
enum Origin {
    /// The standard chain of this process.
    Process,
    Keys(Credentials),
    Role(Arc<AssumedRole>),
}

struct AssumedRole {
    arn: String,
    external_id: Option<String>,
    /// The provider whose credentials sign the request to STS.
    source: Provider,
}

#[derive(Default)]
struct CredentialCache {
    found: Option<Credentials>,
    /// Whether AWS has rejected the cached credentials, regardless of their expiry time.
    is_rejected: bool,
    /// The most recent search for credentials, and its start time.
    search: Option<(SystemTime, Search)>,
}

impl Provider {
    /// Creates a provider that uses the proxy and certificate authorities of `environment`. This reads certificate
    /// files, but does not look for credentials until they are needed.
    pub fn configured(environment: Environment, connect_timeout: Duration) -> Provider {
        Provider::with_client(client::new(&environment, connect_timeout), environment)
    }

    /// Creates a provider that sends all requests through `http`, which should use no proxy and follow no redirects.
    pub fn new(environment: Environment, http: Client) -> Provider {
        Provider::with_client(Ok(http), environment)
    }

    /// Returns the provider that all sinks and catalogs of this runtime share. The first call reads certificate files.
    pub fn shared() -> Provider {
        // A pooled connection belongs to the runtime that opened it. A request from another runtime would hang if that
        // one stopped, so each runtime has its own pool.
        static SHARED: Mutex<Vec<(Option<runtime::Id>, Provider)>> = Mutex::new(Vec::new());
        let (current, mut shared) = (runtime::Handle::try_current().ok().map(|it| it.id()), SHARED.lock());
        if let Some((_, provider)) = shared.iter().find(|(runtime, _)| *runtime == current) {
            return provider.clone();
        }
        let provider = Provider::configured(Environment::of_this_process(), CONNECT_TIMEOUT);
        shared.push((current, provider.clone()));
        provider
    }

    fn with_client(http: Result<Client, Misconfigured>, environment: Environment) -> Provider {
        Provider { environment, http, cache: Arc::default(), origin: Origin::Process, assumed: Arc::default() }
    }

    /// Sets the region that STS requests go to if the environment does not configure one.
    pub fn or_region(mut self, region: &str) -> Provider {
        self.environment.fallback_region = Some(region.to_owned());
        self
    }

    /// Returns a provider that uses `keys` in place of this one's credentials, if there are any.
    #[must_use]
    pub fn with_keys(self, keys: Option<Credentials>) -> Provider {
        let Some(keys) = keys else { return self };
        Provider { origin: Origin::Keys(keys), ..Provider::with_client(self.http, self.environment) }
    }

    /// Returns a provider that assumes the role `arn` using this provider's credentials. All providers for the same ARN
    /// and external ID share one cache.
    pub(crate) fn assuming(self, arn: &str, external_id: Option<&str>) -> Result<Provider, Misconfigured> {
        if !matches!(Vec::from_iter(arn.splitn(6, ':'))[..], ["arn", _, "iam", "", _, it] if it.starts_with("role/")) {
            return Err(Misconfigured(format!(
                "role_arn {arn:?} is not the ARN of a role, such as arn:aws:iam::123456789012:role/tenure"
            )));
        }
        let (arn, external_id) = (arn.to_owned(), external_id.map(str::to_owned));
        let cache = Arc::clone(self.assumed.lock().entry((arn.clone(), external_id.clone())).or_default());
        let fresh = Provider::with_client(self.http.clone(), self.environment.clone());
        Ok(Provider { cache, origin: Origin::Role(Arc::new(AssumedRole { arn, external_id, source: self })), ..fresh })
    }

    /// Returns the signer of a login token.
    ///
    /// # Errors
    /// Fails if no credentials are found.
    pub async fn signer(self) -> Result<Signer, NoCredentials> {
        Ok(Signer { credentials: self.credentials().await?, provider: self })
    }

    /// Returns the credentials. Waits only if no unexpired credentials are cached.
    pub(crate) async fn credentials(&self) -> Result<Credentials, NoCredentials> {
        // AWS gives the expiry as an absolute time, so it has to be compared with the wall clock.
        self.at(SystemTime::now()).await
    }

    async fn at(&self, now: SystemTime) -> Result<Credentials, NoCredentials> {
        let search = {
            let mut cache = self.lock();
            let usable = cache.found.clone().filter(|found| found.expiry().is_none_or(|until| now < until));
            if let (Some(credentials), false) = (&usable, cache.needs_refresh(now)) {
                return Ok(credentials.clone());
            }
            let search = self.search(&mut cache, now);
            if let Some(credentials) = usable {
                return Ok(credentials);
            }
            search
        };
        search.await
    }

    /// Records that AWS rejected `credentials` as expired or unknown, so that their next use triggers a refresh.
    pub(crate) fn mark_rejected(&self, credentials: &Credentials) {
        let mut cache = self.lock();
        cache.is_rejected |= cache.found.as_ref() == Some(credentials);
    }

    /// Starts a search for credentials. If a search is in progress or began less than `MIN_SEARCH_INTERVAL` ago,
    /// returns that search instead.
    fn search(&self, cache: &mut CredentialCache, now: SystemTime) -> Search {
        if let Some((began, search)) = &cache.search {
            // If the clock was set back, `duration_since` fails and a new search starts. Setting the clock back
            // therefore does not delay the next search.
            if search.peek().is_none() || now.duration_since(*began).is_ok_and(|since| since < MIN_SEARCH_INTERVAL) {
                return search.clone();
            }
        }
        let (provider, is_renewal) = (self.clone(), cache.found.is_some());
        let search = async move {
            let found = provider.fetch().await;
            if let (Err(why), true) = (&found, is_renewal) {
                warn!(%why, "cannot refresh the AWS credentials; using the current ones until they expire");
            }
            let (found, mut cache) = (found?, provider.lock());
            // A file of keys that is briefly absent must not give the process another identity, such as the instance's.
            if let Some(keys) = cache.found.clone().filter(|it| it.expiry().is_none())
                && found.expiry().is_some()
                && !cache.is_rejected
            {
                return Ok(keys);
            }
            (cache.found, cache.is_rejected) = (Some(found.clone()), false);
            Ok(found)
        };
        let search = search.boxed().shared();
        // Spawn the search so that it continues if the caller times out. Otherwise callers with short timeouts would
        // never get credentials.
        tokio::spawn(search.clone());
        cache.search = Some((now, search.clone()));
        search
    }

    async fn fetch(&self) -> Result<Credentials, NoCredentials> {
        let http = client::for_library(self.http.clone().map_err(|error| NoCredentials(error.0))?);
        match &self.origin {
            Origin::Process => chain::search(&self.environment, http).await,
            Origin::Keys(keys) => Ok(keys.clone()),
            Origin::Role(role) => {
                let AssumedRole { arn, external_id, source } = &**role;
                let own = source.credentials().await?;
                let found = chain::assume(&self.environment, http, &own, arn, external_id.as_deref()).await;
                // The process's own keys may have been rotated, so refresh them before the next attempt.
                found.inspect_err(|_| source.mark_rejected(&own))
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, CredentialCache> {
        self.cache.lock()
    }
}

impl CredentialCache {
    /// Whether the credentials are missing, rejected, about to expire or due to be read again.
    fn needs_refresh(&self, now: SystemTime) -> bool {
        let is_due = |found: &Credentials| match found.expiry() {
            Some(until) => now + REFRESH_WINDOW >= until,
            None => self.search.as_ref().is_none_or(|(began, _)| now >= *began + RELOAD_INTERVAL),
        };
        self.is_rejected || self.found.as_ref().is_none_or(is_due)
    }
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Provider").field("environment", &self.environment).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
