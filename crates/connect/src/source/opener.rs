//! Opens the source that a flow document specifies.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_core::{
    flow::{
        Reason, Spec,
        reason::Code,
        spec::{Document, HttpSource, Secret, SourceKind, Text},
    },
    upstream::Limit,
};
use tokio::time::{Instant, timeout};

use super::{
    Download, OPEN_TIMEOUT, Opener, Source,
    conversation::{PlaceholderValues, Script},
    exec::{self, ExecList},
    http::Get,
    ingest::Inlets,
    request,
    secrets::SourceSecrets,
    tcp,
    tls::Trust,
    upstreams::Upstreams,
    websocket::{self, WebSocketTarget},
};
use crate::{access::FlowAccess, codec::split_session_position, descriptors, record::Position};

/// The opener for all source types in this build.
#[derive(Clone)]
pub struct Sources {
    exec: Arc<ExecList>,
    access: Arc<FlowAccess>,
    trust: Trust,
    inlets: Inlets,
    upstreams: Arc<Upstreams>,
    timeout_after: Duration,
}

type Opening = BoxFuture<'static, Result<Box<dyn Source>, Reason>>;

impl Sources {
    /// Creates an opener that may run the given `exec` commands.
    pub fn new(exec: ExecList) -> Sources {
        let upstreams = Arc::new(Upstreams::new(BTreeMap::new()));
        Sources {
            exec: Arc::new(exec),
            access: Arc::default(),
            trust: Trust::default(),
            inlets: Inlets::default(),
            upstreams,
            timeout_after: OPEN_TIMEOUT,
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

    /// Sets the registry through which `ingest` flows receive their records.
    #[must_use]
    pub fn fed_by(self, inlets: Inlets) -> Sources {
        Sources { inlets, ..self }
    }

    /// Overrides the default timeout for opening a source, [`OPEN_TIMEOUT`].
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
            for path in spec.source.files() {
                let missing = |error| {
                    Reason::new(Code::SecretMissing, format!("cannot find the file {path} on this node: {error}"))
                };
                tokio::fs::metadata(path).await.map_err(missing)?;
            }
            Ok(())
        })
    }

    fn open(&self, spec: &Arc<Spec>, position: Option<&Position>) -> Opening {
        self.open_if_changed(spec, position, None)
    }

    fn open_if_changed(&self, spec: &Arc<Spec>, position: Option<&Position>, etag: Option<&str>) -> Opening {
        let (all, spec, position, etag) = (self.clone(), Arc::clone(spec), position.cloned(), etag.map(str::to_owned));
        Box::pin(async move {
            all.with_timeout(all.check_access(&spec)).await?;
            let secrets = all.with_timeout(SourceSecrets::of(&spec)).await?;
            match all.open(&spec, &secrets, position, etag.as_deref()).await {
                Ok(source) => Ok(secrets.guard(source)),
                Err(reason) => Err(secrets.redact_reason(reason)),
            }
        })
    }

    fn download(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<Download, Reason>> {
        let (all, spec) = (self.clone(), Arc::clone(spec));
        Box::pin(async move {
            let no_http = || Reason::new(Code::SourceFailed, "the codec bytes requires an http source");
            let http = spec.source.get::<HttpSource>().ok_or_else(no_http)?;
            all.with_timeout(all.check_access(&spec)).await?;
            let secrets = all.with_timeout(SourceSecrets::of(&spec)).await?;
            let names = names(&spec, &secrets, None);
            let get = Get::new(&spec, http, &names, &secrets, None).map_err(|reason| secrets.redact_reason(reason))?;
            let call = all.upstreams.call(&get.address, &spec.id).await;
            let download = Box::pin(get.download(all.trust.clone(), call, all.timeout_after)).await;
            download.map_err(|reason| secrets.redact_reason(reason))
        })
    }

    fn blocker(&self, document: &Document) -> Option<Reason> {
        let plain = |name: &str| document.params.get(name)?.plain().map(str::to_owned);
        let address = document.source.settings()?.address().map(str::to_owned);
        let address =
            address.or_else(|| request::address(&request::uri(document, document.source.url()?, plain).ok()?));
        self.upstreams.blocker(&address?, &document.id)
    }
}

impl Sources {
    async fn open(
        &self,
        spec: &Arc<Spec>,
        secrets: &SourceSecrets,
        position: Option<Position>,
        etag: Option<&str>,
    ) -> Result<Box<dyn Source>, Reason> {
        let document = spec.document();
        let names = names(document, secrets, position);
        // Make the `hello` steps time out shortly before the overall timeout for opening the source. The user then sees
        // the more specific `hello` error.
        let script = |names, ending| Script::of(document, names, ending, Instant::now() + self.timeout_after * 9 / 10);
        match document.source.given().next() {
            Some(SourceKind::Tcp(tcp)) => {
                let call = self.upstreams.call(&tcp.address, &document.id).await;
                self.with_timeout(tcp::open(tcp, script(names, "\n"), self.trust.clone(), call)).await
            }
            Some(SourceKind::WebSocket(ws)) => {
                let invitation = WebSocketTarget::new(document, ws, &names, secrets)?;
                let call = self.upstreams.call(&invitation.address, &document.id).await;
                self.with_timeout(websocket::open(invitation, script(names, ""), self.trust.clone(), call)).await
            }
            Some(SourceKind::Http(http)) => {
                let get = Get::new(document, http, &names, secrets, etag)?;
                let call = self.upstreams.call(&get.address, &document.id).await;
                Box::pin(get.open(self.trust.clone(), call, self.timeout_after)).await
            }
            Some(SourceKind::Ingest(ingest)) => Ok(self.inlets.open(spec, &ingest.token)),
            Some(SourceKind::Exec(command)) => {
                self.with_timeout(exec::open(self.exec.clone(), &command.name, script(names, "\n"), secrets)).await
            }
            // A validated spec always has a source, so this can only happen with a spec that was written by a different
            // build of Tenure.
            None => Err(Reason::new(Code::SourceFailed, "the flow has no source that this build supports")),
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

/// Collects the values for the placeholders in the flow's templates.
fn names(document: &Document, secrets: &SourceSecrets, position: Option<Position>) -> PlaceholderValues {
    let mut position = position.map_or_else(String::new, |position| position.0.into());
    let mut session = None;
    if document.codec.position().is_some_and(|it| it.session().is_some()) {
        let [feed_session, number] = split_session_position(&position).unwrap_or_default();
        (session, position) = (Some(feed_session), number);
    }
    let params = document.params.iter().map(|(name, text)| (name.clone(), secrets.text(text))).collect();
    let opaque = document
        .params
        .iter()
        .filter(|(_, text)| matches!(text, Text::Literal { .. } | Text::Secret(Secret::Value(_))));
    PlaceholderValues { position, session, params, opaque: opaque.map(|(name, _)| name.clone()).collect() }
}
