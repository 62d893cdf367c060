//! The `ingest` source, which receives records in POST requests. The sender gets its response once they are durable.

mod body;
mod signature;

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use hyper::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use tenure_codec::conversion::Converter;
use tenure_connector::source::{MessageSource, Source, SourceMessage};
use tenure_document::{
    flow::{Reason, Spec, reason::Code, spec::Ingest},
    id::FlowId,
};
use tenure_system::{secret, secret::is_same};
use tokio::sync::{mpsc, oneshot};

use self::body::UnpackBudget;
pub use self::signature::has_signature;
pub use crate::admission::BodyRejection;

/// Maximum number of request bodies queued for one flow.
const MAX_QUEUED_BODIES: usize = 16;
/// Maximum number of requests of one flow that have been read and are waiting for their commit. The batch size limit
/// does not bound them, because a body may have no rows.
const MAX_UNACKNOWLEDGED_BODIES: usize = 256;

/// The ingest flows on this node that currently accept records. Clones share the same state.
#[derive(Clone, Default)]
pub struct Inlets(Arc<Mutex<HashMap<FlowId, Inlet>>>);

#[derive(Clone)]
struct Inlet {
    spec: Arc<Spec>,
    /// The secret in these settings is resolved for each body, so that a rotated file takes effect immediately.
    settings: Arc<Ingest>,
    budget: UnpackBudget,
    converter: Option<Arc<dyn Converter>>,
    posts: mpsc::Sender<Post>,
}

/// A POST to an ingest flow.
#[derive(Clone, Default)]
pub struct IngestRequest {
    /// The token that the sender presented, or an empty string.
    pub token: String,
    /// The sender's headers that the flow needs: its signature, the body's encoding and type, and those of its columns.
    pub headers: HeaderMap,
    /// The body, in the form that `headers` describe.
    pub body: Bytes,
}

struct Post {
    headers: HeaderMap,
    body: Bytes,
    reply: oneshot::Sender<Ingested>,
}

/// The outcome of a POST to an ingest flow.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ingested {
    /// All records of the body are durable.
    Stored,
    /// Nothing was stored, because the flow is not currently running on this node.
    NotHere,
    /// Nothing was stored, because the sender's token or signature is wrong.
    Unauthorised,
    /// Nothing was stored, because too many requests are queued.
    Busy,
    /// The whole request body was refused, to avoid losing part of it. Either it cannot be decompressed, or it contains
    /// records that cannot be stored as rows, and that cannot be saved in full as rejected records either.
    Refused(BodyRejection),
    /// The flow ended while processing the body. Some of its records may be stored.
    Unknown,
}

impl Inlet {
    /// Checks the request's token or signature.
    async fn authenticate(&self, request: &IngestRequest) -> Result<(), Ingested> {
        // If the secret cannot be read, perhaps because its file is being replaced, return `NotHere` so that the sender
        // retries.
        let resolve = async |secret| match secret::resolve_async(secret).await {
            // Anyone could present an empty token, or sign with an empty key.
            Ok(value) if value.trim().is_empty() => Err(Ingested::Unauthorised),
            value => value.map_err(|_| Ingested::NotHere),
        };
        let is_valid = match (&self.settings.token, &self.settings.signature) {
            (Some(token), _) => is_same(&request.token, &resolve(token).await?),
            (None, Some(settings)) => {
                let key = resolve(&settings.secret).await?;
                signature::verify(settings, &key, request).await.ok_or(Ingested::NotHere)?
            }
            (None, None) => false,
        };
        if is_valid { Ok(()) } else { Err(Ingested::Unauthorised) }
    }

    /// Authenticates the request, and only then decompresses and validates its body.
    async fn admit(&self, request: &IngestRequest) -> Result<Bytes, Ingested> {
        self.authenticate(request).await?;
        body::prepare(&self.spec, &self.budget, self.converter.clone(), request).await
    }
}

impl Inlets {
    /// Passes a request to `flow` and waits for the outcome.
    pub async fn post(&self, flow: &FlowId, request: IngestRequest) -> Ingested {
        let Some(inlet) = self.all().get(flow).cloned() else { return Ingested::NotHere };
        let body = match inlet.admit(&request).await {
            Ok(body) => body,
            Err(outcome) => return outcome,
        };
        // The API checks the token for a large body with such a request. In Protobuf, it would be a valid record.
        if body.is_empty() && request.headers.is_empty() && inlet.spec.codec.descriptors().is_some() {
            return Ingested::Stored;
        }
        // Release the original body, which holds a memory reservation.
        drop(request.body);
        let (reply, outcome) = oneshot::channel();
        match inlet.posts.try_send(Post { headers: request.headers, body, reply }) {
            Ok(()) => outcome.await.unwrap_or(Ingested::Unknown),
            Err(mpsc::error::TrySendError::Full(_)) => Ingested::Busy,
            Err(mpsc::error::TrySendError::Closed(_)) => Ingested::NotHere,
        }
    }

    pub(crate) fn open(
        &self,
        spec: &Arc<Spec>,
        settings: &Ingest,
        converter: Option<Arc<dyn Converter>>,
    ) -> Box<dyn Source> {
        let (posts, waiting) = mpsc::channel(MAX_QUEUED_BODIES);
        let (settings, budget) = (Arc::new(settings.clone()), UnpackBudget::new());
        self.all().insert(spec.id.clone(), Inlet { spec: Arc::clone(spec), settings, budget, converter, posts });
        let (flow, inlets) = (spec.id.clone(), self.clone());
        Box::new(Feed { flow, inlets, waiting, current: None, replies: VecDeque::new() })
    }

    fn all(&self) -> MutexGuard<'_, HashMap<FlowId, Inlet>> {
        self.0.lock()
    }
}

impl std::fmt::Debug for Inlets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.all().keys()).finish()
    }
}

/// The source of an ingest flow. Each request body is one message, whose acknowledgement is the response.
struct Feed {
    flow: FlowId,
    inlets: Inlets,
    waiting: mpsc::Receiver<Post>,
    /// The message that was lent to the pipeline. It is released at the next poll.
    current: Option<(HeaderMap, Bytes)>,
    /// The senders of the unacknowledged messages, oldest first. Dropping one reports that its outcome is unknown.
    replies: VecDeque<oneshot::Sender<Ingested>>,
}

impl MessageSource for Feed {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>> {
        self.current = None;
        if self.replies.len() >= MAX_UNACKNOWLEDGED_BODIES {
            return Poll::Pending;
        }
        let Some(Post { headers, body, reply }) = ready!(self.waiting.poll_recv(cx)) else {
            return Poll::Ready(Err(Reason::new(
                Code::SourceClosed,
                "this pipeline ended because the flow was restarted; incoming records now go to the new pipeline",
            )
            .announced()));
        };
        self.replies.push_back(reply);
        let (headers, bytes) = &*self.current.insert((headers, body));
        Poll::Ready(Ok(SourceMessage::new(bytes, Some(headers))))
    }

    fn acknowledge(&mut self, count: u64) {
        self.replies.drain(..count as usize).for_each(|reply| _ = reply.send(Ingested::Stored));
    }

    fn keep_alive(&mut self, _: &mut Context<'_>) -> Result<(), Reason> {
        self.current = None;
        Ok(())
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.waiting.close();
        std::iter::from_fn(|| self.waiting.try_recv().ok()).for_each(|post| _ = post.reply.send(Ingested::NotHere));
        let mut all = self.inlets.all();
        if all.get(&self.flow).is_some_and(|inlet| inlet.posts.is_closed()) {
            all.remove(&self.flow);
        }
    }
}
