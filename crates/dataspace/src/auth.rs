//! Authenticates every request to the signalling listener before it reaches a handler.

mod remote_keys;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use axum::{
    extract::{Request, State},
    http::{
        HeaderMap, HeaderValue, Method, StatusCode,
        header::{AUTHORIZATION, WWW_AUTHENTICATE},
    },
    middleware::Next,
    response::{IntoResponse, Response},
};
use parking_lot::Mutex;
use tenure_api::problem::Problem;
use tenure_config::TrustedIssuer;
use tenure_control::control_plane::registry::{ControlPlaneRegistry, Requester, TokenKeys};
use tenure_document::percent;
use tenure_system::secret::is_same;
use tracing::warn;

use self::remote_keys::RemoteKeys;
use crate::{
    client::BoundedClient,
    jwt::{KeySet, RequiredClaims, TokenError, claimed_subject},
    plane::DataPlane,
    problems::{no_such_route, unauthenticated},
    registration_routes,
};

/// The same text is used for an unknown subject and a wrong signature, so that it does not reveal who has registered.
const NO_KEY: &str = "no trusted key verifies the token's signature";

/// The ID of the control plane that sent a request, if its credentials identify one.
#[derive(Clone)]
pub(crate) struct Caller(pub(crate) Option<String>);

/// The state of the middleware [`admit`].
pub(crate) struct Authenticator {
    plane: Arc<DataPlane>,
    issuer: Option<(TrustedIssuer, RemoteKeys)>,
    /// The key sets of registered control planes, by URL.
    registered_keys: Mutex<BTreeMap<String, Arc<RemoteKeys>>>,
    /// The second in which a failure was last logged. Anyone can cause a failure, so at most one per second is logged.
    logged_at: AtomicU64,
}

/// Checks the secret path and the credentials. Then handles a request to `/controlplanes`, or passes any other request
/// on with its [`Caller`].
pub(crate) async fn admit(State(auth): State<Arc<Authenticator>>, mut request: Request, next: Next) -> Response {
    let (uri, plane) = (request.uri().clone(), &auth.plane);
    let mut segments: Vec<&str> = uri.path().split('/').filter(|segment| !segment.is_empty()).collect();
    if plane.config.path.as_ref().is_some_and(|secret| segments.is_empty() || !is_same(segments.remove(0), secret)) {
        return no_such_route().into_response();
    }
    let requester = match auth.authenticate(request.headers()).await {
        Ok(requester) => requester,
        Err(problem) if plane.config.incoming.is_none() && is_exempt(request.method(), &segments, &problem) => {
            Requester::Anonymous
        }
        Err(problem) => return auth.reject(problem),
    };
    let response = match segments[..] {
        ["controlplanes"] => registration_routes::put(plane, requester, request).await,
        ["controlplanes", id] => {
            registration_routes::delete(plane, requester, request.method().clone(), percent::decoded(id)).await
        }
        _ => {
            request.extensions_mut().insert(Caller(requester.control_plane().map(str::to_owned)));
            return next.run(request).await;
        }
    };
    response.unwrap_or_else(|problem| auth.reject(problem))
}

/// Returns true if a request may continue anonymously although the check against the registrations failed with
/// `problem`. There are no exemptions from `[dps.incoming]`.
fn is_exempt(method: &Method, segments: &[&str], problem: &Problem) -> bool {
    match segments {
        // The request that made credentials necessary had none, and may be repeated. The registry rejects any other
        // anonymous change.
        ["controlplanes"] => method == Method::PUT && problem.status == 401,
        // The availability check reveals nothing, and must not fail during an outage of the store. After one failed
        // check, a control plane fails all new transfers for a minute.
        ["v1", "dataflows", "check"] => method == Method::GET && problem.status >= 500,
        _ => false,
    }
}

impl Authenticator {
    pub(crate) fn new(plane: Arc<DataPlane>) -> Authenticator {
        let issuer = plane.config.incoming.as_ref().and_then(|incoming| incoming.oauth2.clone()).map(|issuer| {
            let keys = RemoteKeys::new(&issuer.jwks_url, BoundedClient::for_settings(&plane.config));
            (issuer, keys)
        });
        Authenticator { plane, issuer, registered_keys: Mutex::default(), logged_at: AtomicU64::new(0) }
    }

    async fn authenticate(&self, headers: &HeaderMap) -> Result<Requester, Problem> {
        if self.has_fixed_header(headers)? {
            return Ok(Requester::Operator);
        }
        let token = || bearer_token(headers).ok_or_else(|| unauthenticated("the request has no valid credentials"));
        // The keys in registrations are ignored if an issuer is configured. Otherwise a control plane could register
        // its own keys, and keep its access after the issuer has revoked it.
        if let Some((issuer, keys)) = &self.issuer {
            return self.verify_issued(issuer, keys, token()?).await.map(Requester::Issued);
        }
        if self.plane.config.incoming.is_some() {
            // Reject a request that has no token before it causes a read of the store.
            claimed_subject(token()?).map_err(|_| unauthenticated("the request has no valid credentials"))?;
        }
        let registry = self.plane.control_planes.registry().await?;
        if self.plane.config.incoming.is_none() && !registry.requires_credentials() {
            return Ok(Requester::Anonymous);
        }
        self.verify_registered(&registry, token()?).await.map(Requester::Registered)
    }

    fn has_fixed_header(&self, headers: &HeaderMap) -> Result<bool, Problem> {
        let Some(incoming) = &self.plane.config.incoming else { return Ok(false) };
        let wanted = incoming.header_value().map_err(|why| cannot_verify(format!("dps.incoming.header: {why}")))?;
        // Header values are bytes, and need not be valid UTF-8.
        let text = |value: &HeaderValue| hex::encode(value.as_bytes());
        Ok(wanted.is_some_and(|(name, value)| headers.get(name).is_some_and(|it| is_same(&text(it), &text(&value)))))
    }

    async fn verify_issued(&self, issuer: &TrustedIssuer, keys: &RemoteKeys, token: &str) -> Result<String, Problem> {
        // Reject a malformed token before it causes a fetch.
        claimed_subject(token).map_err(unauthenticated)?;
        let audience = issuer.audience.as_ref().unwrap_or(&self.plane.config.id);
        let subject =
            self.verify_remote(keys, token, RequiredClaims { issuer: Some(&issuer.issuer), audience }).await?;
        if issuer.subjects.as_ref().is_some_and(|subjects| !subjects.contains(&subject)) {
            return Err(unauthenticated(format!("the subject {subject:?} is not in dps.incoming.oauth2.subjects")));
        }
        Ok(subject)
    }

    async fn verify_registered(&self, registry: &ControlPlaneRegistry, token: &str) -> Result<String, Problem> {
        let subject = claimed_subject(token).map_err(unauthenticated)?;
        let oauth2 = registry.planes.get(&subject).and_then(|plane| plane.oauth2.as_ref());
        let oauth2 = oauth2.ok_or_else(|| unauthenticated(NO_KEY))?;
        let required = RequiredClaims { issuer: oauth2.issuer.as_deref(), audience: &self.plane.config.id };
        match &oauth2.keys {
            TokenKeys::Url(url) => self.verify_remote(&self.keys_at(url, registry), token, required).await,
            TokenKeys::Inline(keys) => {
                KeySet::parse(keys).map_err(cannot_verify)?.verify(token, required).map_err(rejected_token)
            }
        }
    }

    async fn verify_remote(
        &self,
        keys: &RemoteKeys,
        token: &str,
        required: RequiredClaims<'_>,
    ) -> Result<String, Problem> {
        let now = || self.plane.backend.now();
        match keys.cached(now()).map(|keys| keys.verify(token, required)) {
            None | Some(Err(TokenError::NoKey)) => (),
            Some(verified) => return verified.map_err(rejected_token),
        }
        let keys = keys.refreshed(now).await.map_err(|why| cannot_verify(format!("cannot fetch the keys: {why}")))?;
        keys.verify(token, required).map_err(rejected_token)
    }

    /// Returns the cache for a registration's key set, and drops the caches that no registration uses.
    fn keys_at(&self, url: &str, registry: &ControlPlaneRegistry) -> Arc<RemoteKeys> {
        let in_use = || registry.planes.values().filter_map(|plane| Some(&plane.oauth2.as_ref()?.keys));
        let mut caches = self.registered_keys.lock();
        caches.retain(|cached, _| in_use().any(|keys| matches!(keys, TokenKeys::Url(url) if url == cached)));
        let new = || Arc::new(RemoteKeys::new(url, BoundedClient::for_messages(&self.plane.config)));
        Arc::clone(caches.entry(url.to_owned()).or_insert_with(new))
    }

    fn reject(&self, problem: Problem) -> Response {
        let second = self.plane.backend.now().0 / 1000;
        if self.logged_at.swap(second, Relaxed) != second {
            match problem.status {
                500.. => warn!(why = problem.detail, "cannot handle a signalling request; closing the connection"),
                status => warn!(status, why = problem.detail, "rejected a signalling request"),
            }
        }
        let mut response = problem.into_response();
        if response.status() == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn rejected_token(error: TokenError) -> Problem {
    match error {
        TokenError::NoKey => unauthenticated(NO_KEY),
        TokenError::Invalid(why) => unauthenticated(why),
    }
}

/// The listener closes the connection instead of sending this error, so that the control plane retries.
fn cannot_verify(detail: String) -> Problem {
    Problem::retry_later("cannot_verify_credentials", detail)
}
