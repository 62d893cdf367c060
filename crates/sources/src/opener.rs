//! Opens the source that a flow document specifies.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tenure_codec::record::Position;
use tenure_connector::source::{ConverterLoading, OPEN_TIMEOUT, Opener, Source, SourceSecrets, with_converter};
use tenure_document::flow::{
    Reason, Spec,
    reason::Code,
    spec::{Document, HttpSource, LoginParam, OAuth2Login, SourceKind, Step},
};
use tenure_flow_rules::upstream::Limit;
use tenure_net::{
    download::Download,
    http::{HttpClient, Route},
    oauth2::{ClientCredentials, RefreshToken, RefreshTokenStore, TokenClient, TokenRequest},
    probe::probe,
    reach::{ApprovedNetworks, Reach},
    unauthorized,
    upstreams::{ConnectionAttempt, Upstreams},
};
use tenure_system::{access::FlowAccess, descriptors};
use tokio::time::{Instant, timeout};

use crate::{
    broker::BrokerOpening,
    conversation::{Saver, Script},
    conversion, exec,
    exec::ExecList,
    http::Get,
    ingest::Inlets,
    login::LoginCall,
    placeholders::{PlaceholderValues, add_time_and_signatures, fixed_values},
    reach,
    registry::SchemaLoader,
    request,
    saved::{KeptLogins, SavedValue},
    tcp, websocket,
    websocket::WebSocketTarget,
};

/// The opener for all source types in this build.
#[derive(Clone)]
pub struct Sources {
    exec: Arc<ExecList>,
    access: Arc<FlowAccess>,
    networks: ApprovedNetworks,
    http: HttpClient,
    inlets: Inlets,
    upstreams: Arc<Upstreams>,
    tokens: TokenClient,
    refresh_tokens: Option<Arc<dyn RefreshTokenStore>>,
    logins: KeptLogins,
    timeout_after: Duration,
    is_preview: bool,
}

type Opening = BoxFuture<'static, Result<Box<dyn Source>, Reason>>;

/// The inputs of one attempt to connect.
struct Attempt {
    values: PlaceholderValues,
    secrets: SourceSecrets,
    /// The flow's turn to connect to its upstream, if the flow has already waited for it.
    call: Option<ConnectionAttempt>,
}

/// What the requests of one login and its connection have in common.
struct Login<'a> {
    spec: &'a Arc<Spec>,
    secrets: &'a SourceSecrets,
    position: Option<&'a Position>,
    /// The name of each `oauth2` parameter, its request, and the token that was last used.
    tokens: Vec<(&'a str, TokenRequest, Arc<str>)>,
}

impl Sources {
    /// Creates an opener that may run the given `exec` commands.
    pub fn new(exec: ExecList) -> Sources {
        let upstreams = Arc::new(Upstreams::new(BTreeMap::new()));
        let http = HttpClient::default();
        Sources {
            exec: Arc::new(exec),
            access: Arc::default(),
            networks: ApprovedNetworks::default(),
            http: http.clone(),
            inlets: Inlets::default(),
            upstreams,
            tokens: TokenClient::new(http),
            refresh_tokens: None,
            logins: KeptLogins::default(),
            timeout_after: OPEN_TIMEOUT,
            is_preview: false,
        }
    }

    /// Sets known limits on the rate of new connections, by `host` or `host:port`.
    #[must_use]
    pub fn limited(self, limits: BTreeMap<String, Limit>) -> Sources {
        Sources { upstreams: Arc::new(Upstreams::new(limits)), ..self }
    }

    /// Restricts the environment variables and files that flows may read.
    #[must_use]
    pub fn restricted(self, access: FlowAccess) -> Sources {
        Sources { access: Arc::new(access), ..self }
    }

    /// Sets the private networks that rows and upstreams may choose.
    #[must_use]
    pub fn reaching(self, networks: ApprovedNetworks) -> Sources {
        Sources { networks, ..self }
    }

    /// Sets the registry through which `ingest` flows receive their records.
    #[must_use]
    pub fn fed_by(self, inlets: Inlets) -> Sources {
        Sources { inlets, ..self }
    }

    /// Sets the store without which no flow can use a refresh token.
    #[must_use]
    pub fn with_refresh_tokens(self, store: Arc<dyn RefreshTokenStore>) -> Sources {
        Sources { refresh_tokens: Some(store), ..self }
    }

    /// Opens sources without affecting a running flow of the same document. An `mqtt` source then uses a temporary
    /// session with another client ID.
    #[must_use]
    pub fn for_preview(self) -> Sources {
        Sources { is_preview: true, ..self }
    }

    /// Returns an opener for previews that obeys the same rules and connection limits, but shares no login or token.
    pub fn for_trials(&self) -> Sources {
        let (access, upstreams) = (Arc::clone(&self.access), Arc::clone(&self.upstreams));
        Sources { access, upstreams, ..Sources::new(ExecList::clone(&self.exec)) }
            .reaching(self.networks.clone())
            .for_preview()
    }

    /// Overrides the default timeout for opening a source and for its `hello`, [`OPEN_TIMEOUT`].
    #[must_use]
    pub fn timeout_after(self, timeout_after: Duration) -> Sources {
        Sources { timeout_after, ..self }
    }
}

impl Opener for Sources {
    fn room(&self) -> Result<(), Reason> {
        descriptors::room()
    }

    fn check(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        let (all, spec) = (self.clone(), Arc::clone(spec));
        Box::pin(async move {
            all.check_access(&spec).await?;
            SourceSecrets::of(&spec).await?;
            spec.source.command().into_iter().try_for_each(|name| all.exec.command(name).map(drop))?;
            for path in spec.source_files() {
                let missing = |error| {
                    Reason::new(Code::SecretMissing, format!("cannot find the file {path} on this node: {error}"))
                };
                tokio::fs::metadata(path).await.map_err(missing)?;
            }
            Ok(())
        })
    }

    fn probe(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        let (all, spec) = (self.clone(), Arc::clone(spec));
        Box::pin(async move {
            all.check_access(&spec).await?;
            let secrets = SourceSecrets::of(&spec).await?;
            let values = fixed_values(&spec, &secrets, None)?;
            let value = |name: &str| values.value(name);
            let probed = if let Some(proxy) = secrets.proxy(&spec)? {
                probe(&proxy.url.address, &Reach::anywhere(), false).await
            } else {
                // If a login names the server, only the login's own server is known.
                let of_source = upstream_address(&spec, value).map(|address| (address, spec.source.url()));
                let of_login = || {
                    let url = &*spec.source.side_requests().next()?.url;
                    Some((request::address_of(&spec, url, value)?, Some(url)))
                };
                let Some((address, url)) = of_source.or_else(of_login) else { return Ok(()) };
                let uri = url.and_then(|url| request::uri(&spec, url, value).ok());
                probe(&address, &reach::of(&spec, url, &all.networks), uri.as_ref().is_some_and(request::is_secure))
                    .await
            };
            probed.map_err(|reason| secrets.redact_reason(reason))
        })
    }

    fn open(&self, spec: &Arc<Spec>, position: Option<&Position>) -> Opening {
        self.open_if_changed(spec, position, None)
    }

    fn open_if_changed(&self, spec: &Arc<Spec>, position: Option<&Position>, etag: Option<&str>) -> Opening {
        let (all, spec, position, etag) = (self.clone(), Arc::clone(spec), position.cloned(), etag.map(str::to_owned));
        Box::pin(async move {
            let position = position.as_ref();
            all.prepare(&spec, position, |attempt| all.connect(&spec, attempt, position, etag.as_deref())).await
        })
    }

    fn converter(&self, spec: &Arc<Spec>, messages: Vec<Bytes>) -> ConverterLoading {
        let (all, spec) = (self.clone(), Arc::clone(spec));
        Box::pin(async move {
            all.check_access(&spec).await?;
            let converter = conversion::load(&spec).await?;
            if !messages.is_empty() {
                let secrets = SourceSecrets::of(&spec).await?;
                let loader = SchemaLoader::of(
                    &spec,
                    converter.as_ref(),
                    &secrets,
                    (&all.http, &all.networks),
                    all.timeout_after,
                )?;
                for (loader, message) in loader.iter().cycle().zip(&messages) {
                    if let Some(id) = loader.needed_by(message) {
                        Arc::clone(loader).load(id).await?;
                    }
                }
            }
            Ok(converter)
        })
    }

    fn download(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<Download, Reason>> {
        let (all, spec) = (self.clone(), Arc::clone(spec));
        Box::pin(async move {
            let no_http = || Reason::new(Code::SourceFailed, "the codec bytes requires an http source");
            let http = spec.source.get::<HttpSource>().ok_or_else(no_http)?;
            all.prepare(&spec, None, |attempt| all.start_download(&spec, http, attempt)).await
        })
    }

    fn blocker(&self, document: &Document) -> Option<Reason> {
        let plain = |name: &str| document.params.get(name)?.plain().map(str::to_owned);
        let logins = document.source.side_requests().filter_map(|it| request::address_of(document, &it.url, plain));
        let mut addresses = logins.chain(upstream_address(document, plain));
        addresses.find_map(|address| self.upstreams.blocker(&address, &document.id))
    }
}

impl Sources {
    /// Resolves the flow's secrets and placeholders, and passes them to `connect`. Secrets are redacted from the error.
    async fn prepare<T, F: Future<Output = Result<T, Reason>>>(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
        connect: impl Fn(Attempt) -> F,
    ) -> Result<T, Reason> {
        self.with_timeout(self.check_access(spec)).await?;
        let secrets = self.with_timeout(SourceSecrets::of(spec)).await?;
        let outcome = if spec.logins().next().is_some() || !spec.source.login.is_empty() || spec.uses_clock() {
            Box::pin(self.log_in(spec, &secrets, position, connect)).await
        } else {
            let values =
                PlaceholderValues { networks: self.networks.clone(), ..fixed_values(spec, &secrets, position)? };
            connect(Attempt { values, secrets: secrets.clone(), call: None }).await
        };
        outcome.map_err(|reason| secrets.redact_reason(reason))
    }

    /// Calls `connect` with the current time, access tokens, signatures and the values of `source.login`. If the
    /// upstream rejects a token or a login that can be renewed, calls `connect` once more.
    async fn log_in<T, F: Future<Output = Result<T, Reason>>>(
        &self,
        spec: &Arc<Spec>,
        secrets: &SourceSecrets,
        position: Option<&Position>,
        connect: impl Fn(Attempt) -> F,
    ) -> Result<T, Reason> {
        let mut login = Login { spec, secrets, position, tokens: Vec::new() };
        // Get the tokens before waiting for a turn to connect. Otherwise, all flows that had their turn during a token
        // request would connect at once.
        for (name, param) in spec.logins().filter(|(name, _)| spec.uses_placeholder(name)) {
            let LoginParam::Oauth2(oauth2) = param else { continue };
            let mut request = token_request(spec, oauth2, secrets, self.timeout_after)?;
            if let Some(first) = &oauth2.refresh_token {
                let store = self.refresh_tokens.clone().ok_or_else(|| {
                    let why = "only a running flow can use a refresh token, because the next one must be saved; to try \
                        the flow, replace the parameter with an access token";
                    Reason::new(Code::SourceFailed, format!("cannot compute params.{name}: {why}"))
                })?;
                let (flow, param, first) = (spec.id.clone(), name.to_owned(), secrets.value(first)?.to_owned());
                request = request.with_refresh_token(RefreshToken { flow, param, first, store });
            }
            let token = self.tokens.token(&request, None).await?;
            login.tokens.push((name, request, token));
        }
        let source = spec.source.capabilities();
        let keeps_login = !spec.source.login.is_empty() && (source.poll_interval.is_some() || source.has_pages);
        let mut may_retry = true;
        loop {
            let kept = keeps_login.then(|| self.logins.get(spec)).flatten();
            let was_kept = kept.is_some();
            let opening = async {
                let mut attempt = match &kept {
                    Some(kept) => self.attempt(&mut login, kept.values.clone(), None, None).await?,
                    None => self.attempt_after_login(&mut login).await?,
                };
                let keep = || keeps_login.then(|| self.logins.keep(spec, attempt.values.saved.clone()));
                attempt.values.login = kept.or_else(keep);
                let secrets = attempt.secrets.clone();
                connect(attempt).await.map_err(|reason| secrets.redact_reason(reason))
            };
            let (outcome, status) = unauthorized::detect(opening).await;
            let (Err(_), Some(status @ (401 | 403))) = (&outcome, status) else { return outcome };
            self.logins.forget(&spec.id);
            let mut is_renewed = was_kept;
            for (_, request, token) in login.tokens.iter().filter(|_| status == 401 && may_retry) {
                is_renewed |= self.tokens.token(request, Some(token)).await? != *token;
            }
            if !(is_renewed && std::mem::take(&mut may_retry)) {
                return outcome;
            }
        }
    }

    /// Logs in, and waits for a turn to connect. The login may name the server, so it has to come first. If the wait is
    /// long, the flow keeps its turn and gets a new ticket.
    async fn attempt_after_login(&self, login: &mut Login<'_>) -> Result<Attempt, Reason> {
        let (saved, logged_in) = (self.send_login_requests(login).await?, Instant::now());
        let attempt = self.attempt(login, saved, None, None).await?;
        if attempt.values.saved.is_empty() || logged_in.elapsed() < self.timeout_after / 2 {
            return Ok(attempt);
        }
        let saved = self.send_login_requests(login).await?;
        self.attempt(login, saved, None, attempt.call).await
    }

    async fn send_login_requests(&self, login: &mut Login<'_>) -> Result<Vec<SavedValue>, Reason> {
        let (document, mut saved) = (login.spec.document(), Vec::new());
        for request in document.source.login_requests() {
            let Attempt { values, secrets, call } = self.attempt(login, saved, Some(&request.url), None).await?;
            let login_call = LoginCall { document, request, values: &values, secrets: &secrets };
            let more = login_call.send(&self.http, call, self.timeout_after).await;
            saved = [values.saved, more.map_err(|reason| secrets.redact_reason(reason))?].concat();
        }
        Ok(saved)
    }

    /// Waits for a turn to connect to `url`, or else to the source's upstream, unless `call` is that turn. Returns the
    /// values for that moment.
    async fn attempt(
        &self,
        login: &mut Login<'_>,
        saved: Vec<SavedValue>,
        url: Option<&str>,
        call: Option<ConnectionAttempt>,
    ) -> Result<Attempt, Reason> {
        let Login { spec, secrets, position, tokens } = login;
        let mut values =
            PlaceholderValues { saved, networks: self.networks.clone(), ..fixed_values(spec, secrets, *position)? };
        let address = match url {
            Some(url) => request::address_of(spec, url, |name| values.value(name)),
            None => upstream_address(spec, |name| values.value(name)),
        };
        // The wait for a turn can outlast a token or a signature, so these are filled in afterwards.
        let call = match address {
            // A backfill may already have the one turn that the host's backfills share.
            Some(address) if url.is_some() && spec.source.capabilities().is_history => {
                Some(self.upstreams.call(&address, &spec.id).await)
            }
            Some(address) => Some(self.turn(call, &address, spec).await),
            None => None,
        };
        for (name, request, token) in tokens {
            *token = self.tokens.token(request, None).await?;
            values.params.insert((*name).to_owned(), token.to_string());
        }
        add_time_and_signatures(&mut values, spec, secrets, SystemTime::now())?;
        Ok(Attempt { secrets: values.with_credentials(secrets, spec), values, call })
    }

    async fn connect(
        &self,
        spec: &Arc<Spec>,
        attempt: Attempt,
        position: Option<&Position>,
        etag: Option<&str>,
    ) -> Result<Box<dyn Source>, Reason> {
        let (document, Attempt { values, secrets, call }) = (spec.document(), attempt);
        let converter = match spec.codec.converts_messages() {
            true => Box::pin(self.with_timeout(conversion::load(spec))).await?,
            false => None,
        };
        let saves = |step: &Step| matches!(step, Step::Request(_)) || !step.saved_names().is_empty();
        let has_saver = document.source.hello_steps().iter().any(saves);
        let script = |values, ending| {
            let mut script = Script::of(document, values, ending, self.timeout_after)?;
            script.saver = has_saver.then(|| {
                let (spec, upstreams) = (Arc::clone(spec), Arc::clone(&self.upstreams));
                Box::new(Saver { spec, secrets: secrets.clone(), http: self.http.clone(), upstreams })
            });
            Ok::<_, Reason>(script)
        };
        // Each source's future is boxed, so that a flow which waits for its turn reserves no memory for any of them.
        let source = match document.source.given().next() {
            Some(SourceKind::Tcp(tcp)) => {
                let route = tcp::route(tcp, reach::of(document, None, &self.networks), secrets.proxy(document)?);
                let call = self.turn(call, &tcp.address, document).await;
                let opening = Box::pin(tcp::open(tcp, route, script(values, "\n")?, self.http.trust().clone(), call));
                self.with_timeout(opening).await?.await
            }
            Some(SourceKind::WebSocket(ws)) => {
                let target = WebSocketTarget::new(document, ws, &values, &secrets)?;
                let call = self.turn(call, &target.address, document).await;
                let opening = Box::pin(websocket::open(target, script(values, "")?, self.http.trust().clone(), call));
                self.with_timeout(opening).await?.await
            }
            Some(SourceKind::Http(http)) => {
                Box::pin(self.request(document, http, Attempt { values, secrets: secrets.clone(), call }, etag)).await
            }
            Some(SourceKind::Ingest(ingest)) => Ok(self.inlets.open(spec, ingest, converter.clone())),
            Some(SourceKind::Exec(command)) => {
                let opening = Box::pin(exec::open(self.exec.clone(), &command.name, script(values, "\n")?, &secrets));
                self.with_timeout(opening).await?.await
            }
            Some(SourceKind::Mqtt(_) | SourceKind::Nats(_) | SourceKind::Kafka(_)) => {
                let address = upstream_address(document, |_| None).unwrap_or_default();
                let opening = BrokerOpening {
                    spec: Arc::clone(spec),
                    position: position.filter(|it| !it.0.is_empty()).map(|it| it.0.as_str().into()),
                    secrets: secrets.clone(),
                    schemas: SchemaLoader::of(
                        spec,
                        converter.as_ref(),
                        &secrets,
                        (&self.http, &self.networks),
                        self.timeout_after,
                    )?,
                    reach: reach::of(document, None, &self.networks),
                    trust: self.http.trust().clone(),
                    tokens: self.tokens.clone(),
                    call: self.turn(call, &address, document).await,
                    timeout: self.timeout_after,
                    is_preview: self.is_preview,
                };
                Box::pin(opening.open()).await.map(|source| source as Box<dyn Source>)
            }
            // A validated spec always has a source, so this can only happen with a spec that was written by a different
            // build of Tenure.
            None => Err(Reason::new(Code::SourceFailed, "the flow has no source that this build supports")),
        };
        // A saver guards the source itself, because it knows further secrets.
        Ok(with_converter(if has_saver { source? } else { secrets.guard(source?) }, converter))
    }

    /// Sends the request of an `http` source. With `rescan`, requests the first page if the server refuses a later one.
    async fn request(
        &self,
        document: &Document,
        http: &HttpSource,
        Attempt { mut values, secrets, mut call }: Attempt,
        mut etag: Option<&str>,
    ) -> Result<Box<dyn Source>, Reason> {
        let mut has_started_over = false;
        loop {
            let mut get = Get::new(document, http, &values, &secrets, etag.take())?;
            get.has_started_over = has_started_over;
            let call = self.turn(call.take(), &get.address, document).await;
            if let Some(source) = Box::pin(get.open(&self.http, call, self.timeout_after)).await? {
                return Ok(source);
            }
            has_started_over = true;
            values.set_position(None);
            add_time_and_signatures(&mut values, document, &secrets, SystemTime::now())?;
        }
    }

    async fn start_download(
        &self,
        document: &Document,
        http: &HttpSource,
        attempt: Attempt,
    ) -> Result<Download, Reason> {
        let get = Get::new(document, http, &attempt.values, &attempt.secrets, None)?;
        let call = self.turn(attempt.call, &get.address, document).await;
        Box::pin(get.download(&self.http, call, self.timeout_after)).await
    }

    /// Waits until the flow may connect to `address`, unless it has its turn already.
    async fn turn(&self, call: Option<ConnectionAttempt>, address: &str, document: &Document) -> ConnectionAttempt {
        match call {
            Some(call) => call,
            None => self.upstreams.call_for(address, document).await,
        }
    }

    async fn check_access(&self, spec: &Arc<Spec>) -> Result<(), Reason> {
        if self.access.is_unrestricted() {
            return Ok(());
        }
        let (access, spec) = (Arc::clone(&self.access), Arc::clone(spec));
        let checked = tokio::task::spawn_blocking(move || access.check_source(&spec)).await;
        checked.unwrap_or_else(|error| {
            Err(Reason::new(Code::SecretMissing, format!("cannot check access to the flow's files: {error}")))
        })
    }

    async fn with_timeout<T>(&self, opening: impl Future<Output = Result<T, Reason>>) -> Result<T, Reason> {
        let late = |_| {
            Reason::new(Code::SourceUnreachable, format!("opening the source timed out after {:?}", self.timeout_after))
        };
        timeout(self.timeout_after, opening).await.map_err(late)?
    }
}

/// Resolves the secrets of a login. The source's `reach` and `proxy` also apply to the token endpoint.
pub(crate) fn token_request(
    document: &Document,
    login: &OAuth2Login,
    secrets: &SourceSecrets,
    timeout: Duration,
) -> Result<TokenRequest, Reason> {
    let (id, secret) = (secrets.resolve(&login.client_id)?, secrets.value(&login.client_secret)?.to_owned());
    let credentials = ClientCredentials::of_login(login, id, secret);
    // Neither a row nor an upstream can choose the endpoint.
    let reach = reach::listed(document).unwrap_or_else(Reach::anywhere);
    let route = Route { proxy: secrets.proxy(document)?, ..Route::direct(reach, login.tls_ca.clone()) };
    Ok(TokenRequest::new(credentials, route, timeout).with_detailed_errors())
}

/// Returns the `host:port` of the flow's upstream, if it has one. `value` looks up the placeholders in its URL.
fn upstream_address(document: &Document, value: impl Fn(&str) -> Option<String>) -> Option<String> {
    let address = document.source.settings()?.addresses().into_iter().next();
    address.or_else(|| request::address_of(document, document.source.url()?, value))
}
