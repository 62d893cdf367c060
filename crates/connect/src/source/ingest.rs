//! The `ingest` source, which receives records in POST requests. The sender gets its response once they are durable.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tenure_core::{
    flow::{Reason, Spec, reason::Code, spec::Secret},
    id::FlowId,
};
use tokio::sync::{Semaphore, mpsc, oneshot};

pub use super::admission::BodyRejection;
use super::{Chunk, End, Source, admission};
use crate::secret::{self, is_same};

/// Maximum number of request bodies queued for one flow.
const MAX_QUEUED_BODIES: usize = 16;

/// Limits how many request bodies are validated at once. Validating a body occupies a CPU core and uses up to five
/// times the body's size in memory.
static ADMISSIONS: Semaphore = Semaphore::const_new(2);

/// The ingest flows on this node that currently accept records. Clones share the same state.
#[derive(Clone, Default)]
pub struct Inlets(Arc<Mutex<HashMap<FlowId, Inlet>>>);

#[derive(Clone)]
struct Inlet {
    spec: Arc<Spec>,
    /// The token that senders must present. It is resolved for each body, so that a rotated token file takes effect
    /// immediately.
    token: Secret,
    posts: mpsc::Sender<Post>,
}

struct Post {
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
    /// Nothing was stored, because the sender's token is wrong.
    WrongToken,
    /// Nothing was stored, because too many requests are queued.
    Busy,
    /// The whole request body was refused, to avoid losing part of it. It contains records that cannot be stored as
    /// rows, and that cannot be saved in full as rejected records either.
    Refused(BodyRejection),
    /// The flow ended while processing the body. Some of its records may be stored.
    Unknown,
}

impl Inlets {
    /// Passes a request body to `flow` and waits for the outcome.
    pub async fn post(&self, flow: &FlowId, token: &str, body: Bytes) -> Ingested {
        let Some(inlet) = self.all().get(flow).cloned() else { return Ingested::NotHere };
        match secret::resolve_async(&inlet.token).await {
            Ok(expected) if is_same(token, &expected) => (),
            Ok(_) => return Ingested::WrongToken,
            // The token could not be read, perhaps because its file is being replaced. Return `NotHere` so that the
            // sender retries.
            Err(_) => return Ingested::NotHere,
        }
        if admission::is_needed(&inlet.spec, &body) {
            let _turn = ADMISSIONS.acquire().await;
            let (spec, body) = (Arc::clone(&inlet.spec), body.clone());
            match tokio::task::spawn_blocking(move || admission::admit(&spec, &body)).await {
                Ok(Ok(())) => (),
                Ok(Err(rejection)) => return Ingested::Refused(rejection),
                Err(_) => return Ingested::NotHere,
            }
        }
        let (reply, outcome) = oneshot::channel();
        match inlet.posts.try_send(Post { body, reply }) {
            Ok(()) => outcome.await.unwrap_or(Ingested::Unknown),
            Err(mpsc::error::TrySendError::Full(_)) => Ingested::Busy,
            Err(mpsc::error::TrySendError::Closed(_)) => Ingested::NotHere,
        }
    }

    pub(super) fn open(&self, spec: &Arc<Spec>, token: &Secret) -> Box<dyn Source> {
        let (posts, waiting) = mpsc::channel(MAX_QUEUED_BODIES);
        self.all().insert(spec.id.clone(), Inlet { spec: Arc::clone(spec), token: token.clone(), posts });
        Box::new(Feed { flow: spec.id.clone(), inlets: self.clone(), waiting, taken: Vec::new() })
    }

    fn all(&self) -> MutexGuard<'_, HashMap<FlowId, Inlet>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Inlets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.all().keys()).finish()
    }
}

/// The source of an ingest flow. It delivers all queued request bodies, then pauses until their records are committed.
/// The flow's pipeline polls this source again after the commit.
struct Feed {
    flow: FlowId,
    inlets: Inlets,
    waiting: mpsc::Receiver<Post>,
    taken: Vec<Post>,
}

impl Source for Feed {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        if !self.taken.is_empty() {
            return Poll::Pending;
        }
        if ready!(self.waiting.poll_recv_many(cx, &mut self.taken, MAX_QUEUED_BODIES)) == 0 {
            return Poll::Ready(Err(Reason::new(
                Code::SourceClosed,
                "this pipeline ended because the flow was restarted; incoming records now go to the new pipeline",
            )));
        }
        self.taken.iter_mut().for_each(|post| take(Chunk { bytes: &std::mem::take(&mut post.body), end: End::Record }));
        Poll::Ready(Ok(()))
    }

    fn committed(&mut self) {
        self.taken.drain(..).for_each(|post| _ = post.reply.send(Ingested::Stored));
    }

    fn poll_close(&mut self, _: &mut Context<'_>) -> Poll<()> {
        if self.taken.is_empty() { Poll::Ready(()) } else { Poll::Pending }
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
