//! Decrypts sealed secrets as late as possible, when a source or sink is opened. Status reports never hold the
//! plaintext, and a pipeline holds it only to redact it.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_codec::record::Position;
use tenure_document::{
    flow::{
        Document, Reason, Spec,
        spec::{HasSecrets, Secret},
    },
    id::FlowId,
};
use tenure_net::download::Download;
use tenure_system::keyring::{self, KeySource, KeysUnavailable};
use tracing::debug;

use crate::{
    sink::{FenceStates, FlowSink, SinkOpener},
    source::{ConverterLoading, Opener, Source, SourceSecrets},
};

/// Wraps a source or sink opener, and decrypts each flow's sealed secrets before passing the flow to that opener.
pub struct Unsealing<T> {
    inner: Arc<T>,
    keys: Arc<dyn KeySource>,
    /// The latest documents of the flows that have a renewable token, or have been protected since their start.
    latest: Mutex<HashMap<FlowId, Arc<Spec>>>,
}

impl<T> Unsealing<T> {
    /// Wraps `inner`, using `keys` to decrypt secrets.
    pub fn wrap(inner: T, keys: Arc<dyn KeySource>) -> Arc<Unsealing<T>> {
        Arc::new(Unsealing { inner: Arc::new(inner), keys, latest: Mutex::default() })
    }

    /// Returns the document with which to open a source: unsealed, and with the flow's latest token and protections.
    fn current(&self, spec: &Arc<Spec>) -> impl Future<Output = Result<Arc<Spec>, Reason>> + use<T> {
        let (latest, keys) = (self.latest.lock().get(&spec.id).cloned(), Arc::clone(&self.keys));
        // A token is never combined with an earlier address.
        let is_renewed = |latest: &&Arc<Spec>| spec.with_tokens_of(latest).is_some_and(|it| !it.needs_restart(latest));
        let spec = Arc::clone(latest.as_ref().filter(is_renewed).unwrap_or(spec));
        async move {
            let spec = opened(spec, &*keys).await?;
            Ok(spec.protected_like(latest.as_ref().unwrap_or(&spec)).map_or(spec, Arc::new))
        }
    }

    /// Like [`Unsealing::current`], but also loads the keys for the flow's rejected records if those can contain secrets.
    fn for_reading(&self, spec: &Arc<Spec>) -> impl Future<Output = Result<Arc<Spec>, Reason>> + use<T> {
        let (spec, keys) = (self.current(spec), Arc::clone(&self.keys));
        async move {
            let spec = spec.await?;
            if keys.record_keys().is_none()
                && spec.sink.database().is_some()
                && (!spec.source_secrets().is_empty() || !spec.source.login.is_empty())
                && let Err(KeysUnavailable(why)) = keys.load_record_keys().await
            {
                debug!(flow = %spec.id, why, "cannot read the keys for rejected records; trying again at the next connection");
            }
            Ok(spec)
        }
    }
}

async fn opened(spec: Arc<Spec>, keys: &dyn KeySource) -> Result<Arc<Spec>, Reason> {
    if !spec.has_secret(Secret::is_sealed) {
        return Ok(spec);
    }
    Box::pin(keyring::opened(Spec::clone(&spec), keys)).await.map(Arc::new)
}

/// Decrypts the flow's secrets, but only if its sink uses a sealed secret. Raising the fence to stop a flow needs only
/// the sink, so it should not fail just because the node cannot decrypt the source's secrets.
async fn with_open_sink(spec: Arc<Spec>, keys: &dyn KeySource) -> Result<Arc<Spec>, Reason> {
    if spec.sink.has_secret(Secret::is_sealed) { opened(spec, keys).await } else { Ok(spec) }
}

impl<T: Opener + 'static> Opener for Unsealing<T> {
    fn room(&self) -> Result<(), Reason> {
        self.inner.room()
    }

    fn replace_document(&self, flow: &FlowId, latest: Option<Arc<Spec>>) {
        match latest {
            Some(latest) => self.latest.lock().insert(flow.clone(), latest),
            None => self.latest.lock().remove(flow),
        };
    }

    fn check(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        let (inner, keys, spec) = (self.inner.clone(), self.keys.clone(), spec.clone());
        Box::pin(async move { inner.check(&opened(spec, &*keys).await?).await })
    }

    fn probe(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        let (inner, spec) = (self.inner.clone(), self.current(spec));
        Box::pin(async move { inner.probe(&spec.await?).await })
    }

    fn secrets(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<SourceSecrets, Reason>> {
        let (inner, spec) = (self.inner.clone(), self.for_reading(spec));
        Box::pin(async move { inner.secrets(&spec.await?).await })
    }

    fn keys(&self) -> Option<&dyn KeySource> {
        Some(&*self.keys)
    }

    fn blocker(&self, document: &Document) -> Option<Reason> {
        self.inner.blocker(document)
    }

    fn open(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
    ) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>> {
        self.open_if_changed(spec, position, None)
    }

    fn open_if_changed(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
        etag: Option<&str>,
    ) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>> {
        let (inner, spec) = (self.inner.clone(), self.for_reading(spec));
        let (position, etag) = (position.cloned(), etag.map(str::to_owned));
        Box::pin(async move { inner.open_if_changed(&spec.await?, position.as_ref(), etag.as_deref()).await })
    }

    fn converter(&self, spec: &Arc<Spec>, messages: Vec<Bytes>) -> ConverterLoading {
        let (inner, spec) = (self.inner.clone(), self.current(spec));
        Box::pin(async move { inner.converter(&spec.await?, messages).await })
    }

    fn download(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<Download, Reason>> {
        let (inner, spec) = (self.inner.clone(), self.current(spec));
        Box::pin(async move { inner.download(&spec.await?).await })
    }
}

impl<T: SinkOpener + 'static> SinkOpener for Unsealing<T> {
    fn open(&self, spec: Arc<Spec>) -> BoxFuture<'static, Result<Arc<dyn FlowSink>, Reason>> {
        let (inner, keys) = (self.inner.clone(), self.keys.clone());
        Box::pin(async move { inner.open(with_open_sink(spec, &*keys).await?).await })
    }

    fn read_fences(&self, flows: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates> {
        let (inner, keys) = (self.inner.clone(), self.keys.clone());
        Box::pin(async move {
            let (mut open, mut fences) = (Vec::new(), FenceStates::new());
            for (flow, spec) in flows {
                match with_open_sink(spec, &*keys).await {
                    Ok(spec) => open.push((flow, spec)),
                    Err(reason) => drop(fences.insert(flow, Err(reason))),
                }
            }
            fences.extend(inner.read_fences(open).await);
            fences
        })
    }
}
