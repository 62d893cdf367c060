//! Keeps the decrypted settings of the transfers that are being read, and counts what is served for them.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::http::{
    HeaderMap, HeaderValue, Method, StatusCode,
    header::{ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, VIA},
};
use parking_lot::{Mutex, RwLock};
use tenure_api::{gateway_usage::GatewayUsage, ingest::wrong_token, problem::Problem};
use tenure_aws::{Credentials, object_read::ObjectReader};
use tenure_control::{
    store_entry::Flow,
    transfer::{gateway::Gateway, profile::COUNTERPARTY_LABEL},
};
use tenure_document::{
    flow::{
        Document, Reason,
        reason::Code,
        spec::{HttpSource, LoginParam, Sink, Text},
    },
    id::{FlowId, NodeName},
};
use tenure_net::{
    http::{ConnectionPool, HttpClient, Route, header_map, method, shown},
    oauth2::{ClientCredentials, TokenRequest},
    proxy::Proxy,
    reach::Reach,
};
use tenure_system::secret::{self, is_same};
use tokio::time::Instant;
use tracing::warn;

use super::{PullGateway, fetch::CONNECT_TIMEOUT, places::ConsumerPlaces, target::BaseUrl};
use crate::{client, tokens::TokenSigner};

/// Time after which a transfer's secret files are read again, so that they can be rotated.
const SECRET_TTL: Duration = Duration::from_secs(5);

/// The transfers that were read recently.
#[derive(Default)]
pub(super) struct ServedTransfers(RwLock<HashMap<FlowId, Arc<ServedTransfer>>>);

/// A transfer, ready to be served.
pub(super) struct ServedTransfer {
    flow: Arc<Flow>,
    loaded_at: Instant,
    secret: String,
    pub(super) options: Gateway,
    pub(super) signer: TokenSigner,
    pub(super) source: Result<AssetSource, Reason>,
    /// The URL at which consumers reach the gateway.
    pub(super) public_url: String,
    pub(super) meter: Arc<Meter>,
    pub(super) places: ConsumerPlaces,
}

/// The request to an asset's server, before the consumer's parts are added.
pub(super) struct AssetSource {
    pub(super) base: BaseUrl,
    /// The server, as shown in reasons.
    pub(super) place: String,
    pub(super) method: Method,
    /// The headers that any server may receive.
    pub(super) public: HeaderMap,
    /// The headers that only the asset's own server may receive.
    pub(super) private: HeaderMap,
    pub(super) login: Option<TokenRequest>,
    pub(super) s3: Option<ObjectReader>,
    pub(super) pool: ConnectionPool,
}

/// What this server has done for a transfer since its last report.
#[derive(Default)]
pub(super) struct Meter {
    bytes: AtomicU64,
    has_succeeded: AtomicBool,
    failure: Mutex<Option<Reason>>,
}

impl Meter {
    pub(super) fn succeeded(&self) {
        self.has_succeeded.store(true, Relaxed);
    }

    pub(super) fn copied(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(super) fn failed(&self, reason: Reason) {
        *self.failure.lock() = Some(reason);
    }
}

impl ServedTransfers {
    /// Returns what was served since the last call, and forgets the transfers that are no longer read.
    pub(super) fn take_usage(&self, server: &NodeName) -> Vec<GatewayUsage> {
        let mut all = Vec::new();
        self.0.write().retain(|flow, transfer| {
            let meter = &transfer.meter;
            let is_in_use = Arc::strong_count(transfer) > 1 || Arc::strong_count(meter) > 1;
            let (bytes, has_succeeded) = (meter.bytes.swap(0, Relaxed), meter.has_succeeded.swap(false, Relaxed));
            let failure = meter.failure.lock().take();
            if is_in_use || bytes > 0 || has_succeeded || failure.is_some() {
                all.push(GatewayUsage { flow: flow.clone(), server: server.clone(), bytes, has_succeeded, failure });
            }
            is_in_use || transfer.loaded_at.elapsed() < SECRET_TTL
        });
        all
    }
}

impl ServedTransfer {
    /// Checks that `token` grants access to the transfer's data.
    pub(super) fn authenticate(&self, token: &str) -> Result<(), Problem> {
        let has_expired = match self.options.renewal {
            Some(_) => self.signer.has_expired(token),
            None => is_same(token, &self.secret).then_some(false),
        };
        if has_expired.ok_or_else(wrong_token)? {
            let problem = Problem::new(StatusCode::UNAUTHORIZED, "token_expired", "the access token has expired");
            return Err(problem.hint("request a new one from the address's refreshEndpoint"));
        }
        Ok(())
    }
}

impl PullGateway {
    /// Returns the transfer that belongs to this version of a flow.
    pub(super) async fn served(&self, id: &FlowId, flow: Arc<Flow>) -> Result<Arc<ServedTransfer>, Problem> {
        let known = self.transfers.0.read().get(id).cloned();
        match known.filter(|known| Arc::ptr_eq(&known.flow, &flow) && known.loaded_at.elapsed() < SECRET_TTL) {
            Some(known) => Ok(known),
            None => Box::pin(self.load(id, flow)).await.map_err(|reason| {
                warn!(flow = %id, %reason, "cannot serve a pull transfer on this server; responding with 503");
                Problem::retry_later("cluster_unavailable", "this server cannot read the transfer's settings")
            }),
        }
    }

    async fn load(&self, id: &FlowId, flow: Arc<Flow>) -> Result<Arc<ServedTransfer>, Reason> {
        let document = self.backend.unseal(Document::clone(&flow.document)).await?;
        let (Sink::Serve(serve), Some(options)) = (&document.sink, flow.gateway().cloned()) else {
            return Err(Reason::new(Code::SinkRefuses, "the flow is not a pull transfer"));
        };
        let secret = secret::resolve_async(&serve.token).await?;
        let (http, access) = (self.http.clone(), self.access.clone());
        let proxy = client::proxy(&self.config);
        let source = tokio::task::spawn_blocking(move || {
            access.check_source(&document).and_then(|()| AssetSource::of(&document, &http, proxy))
        });
        let source = source.await.map_err(|error| Reason::new(Code::SecretMissing, error.to_string()))?;
        let (signer, loaded_at) = (TokenSigner::new(id, &secret, &options), Instant::now());
        let mut all = self.transfers.0.write();
        let meter = all.get(id).map(|known| Arc::clone(&known.meter)).unwrap_or_default();
        let places = self.places.of(flow.document.labels.get(COUNTERPARTY_LABEL).map_or(id.as_str(), String::as_str));
        let public_url =
            format!("{}{}", self.config.url.as_ref().map_or("", |url| url.as_str()), self.config.gateway_path);
        let transfer =
            Arc::new(ServedTransfer { flow, loaded_at, secret, options, signer, source, public_url, meter, places });
        all.insert(id.clone(), Arc::clone(&transfer));
        Ok(transfer)
    }
}

impl AssetSource {
    /// Reads the source of a built-in profile's flow. May block, because it reads secret files. `proxy` is the server's
    /// current one, because a pull transfer can be older than that setting.
    fn of(document: &Document, client: &HttpClient, proxy: Option<Proxy>) -> Result<AssetSource, Reason> {
        let invalid = || Reason::new(Code::SourceFailed, "the flow's source is not a valid HTTP address");
        let http = document.source.get::<HttpSource>().ok_or_else(invalid)?;
        let value = |text: &Text| match text {
            Text::Plain(text) | Text::Literal { text } => Ok(text.clone()),
            Text::Secret(place) => secret::resolve(place),
        };
        let path = http.path.as_ref().map(value).transpose()?.unwrap_or_default();
        let base = BaseUrl::new(format!("{}{path}", http.url).parse().map_err(|_| invalid())?);
        let route = |ca: &Option<String>| Route {
            proxy: proxy.clone(),
            ..Route::direct(Reach::of(http.reach.as_deref()), ca.clone())
        };

        let mut login = None;
        if let Some((_, LoginParam::Oauth2(it))) = document.logins().next() {
            let credentials =
                ClientCredentials::of_login(it, value(&it.client_id)?, secret::resolve(&it.client_secret)?);
            login = Some(TokenRequest::new(credentials, route(&it.tls_ca), CONNECT_TIMEOUT));
        }
        let keys =
            http.s3.as_ref().and_then(|s3| s3.keys.as_ref()).map(|keys| keys.resolve(secret::resolve)).transpose()?;
        let keys = keys.map(|(id, secret, token)| Credentials::from_keys(id, secret, token));
        let private = http.headers.iter().map(|(name, text)| Ok((name, value(text)?)));
        let private = header_map(private.collect::<Result<Vec<_>, Reason>>()?.into_iter())?;
        let public = [(ACCEPT, "*/*"), (ACCEPT_ENCODING, "identity"), (CACHE_CONTROL, "no-cache"), (VIA, "1.1 tenure")];
        Ok(AssetSource {
            base,
            place: shown(&http.url),
            method: method(http.method.as_deref(), Method::GET),
            public: public.into_iter().map(|(name, value)| (name, HeaderValue::from_static(value))).collect(),
            private,
            login,
            s3: http.s3.as_ref().map(|s3| ObjectReader { region: s3.region.clone(), keys }),
            pool: client.pool(Route { is_bulk: true, ..route(&http.tls_ca) }),
        })
    }
}
