//! Connects the API's GET requests to the flows with a `serve` sink that run on this node.

mod position;

use std::{
    collections::HashMap,
    fmt,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use hyper::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tenure_codec::record::Position;
use tenure_document::{
    flow::{
        Reason, Spec,
        spec::{Codec, Secret},
    },
    id::{FlowId, NodeName},
};
use tenure_flow_rules::grant::Validity;
use tenure_system::{secret, secret::is_same};
use tokio::{sync::mpsc, time::timeout};

use crate::{sink::driver::DrivenFlow, world::World};

/// Maximum number of new readers that wait for one flow to take them.
const MAX_QUEUED_READERS: usize = 32;
/// Maximum number of pieces that wait for one reader. The source is not read while the queue is full.
const MAX_QUEUED_PIECES: usize = 2;
/// Interval at which an idle event stream gets a comment, so that proxies keep its connection open.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);

/// The flows on this node that currently accept readers. Clones share the same state.
#[derive(Clone, Default)]
pub struct Outlets(Arc<Mutex<HashMap<FlowId, Arc<Outlet>>>>);

/// One run of a flow with a `serve` sink.
struct Outlet {
    spec: Arc<Spec>,
    /// The token that readers must present. It is resolved for each request, so that a rotated token file takes effect
    /// immediately.
    token: Secret,
    readers: mpsc::Sender<Reader>,
    on_usage: OnUsage,
    has_stopped: AtomicBool,
    validity: Validity,
    world: Arc<dyn World>,
}

type OnUsage = Box<dyn Fn(GatewayUsage) + Send + Sync>;

/// What a server's gateway has done for a pull transfer since its previous report. The transfer has readers there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GatewayUsage {
    /// The transfer's flow.
    pub flow: FlowId,
    /// The gateway's server.
    pub server: NodeName,
    /// The number of bytes that readers were sent.
    pub bytes: u64,
    /// Whether the source has accepted any request.
    pub has_succeeded: bool,
    /// The latest failure of the source, if it has failed.
    pub failure: Option<Reason>,
}

/// The parts of a GET request that a `serve` sink uses. All of them come from an external caller.
#[derive(Clone, Copy)]
pub struct ReadRequest<'r> {
    /// The token that the reader presented.
    pub token: &'r str,
    /// The value of the `Last-Event-ID` header, or nothing to read from the start.
    pub last_event_id: &'r [u8],
    /// Whether the reader accepts server-sent events.
    pub wants_events: bool,
}

/// The reason why a reader gets no feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadRefusal {
    /// The flow is not currently running on this node.
    NotHere,
    /// The reader's token is wrong.
    WrongToken,
    /// `Last-Event-ID` is not an acceptable position. The text continues the sentence "Last-Event-ID ...".
    BadPosition(String),
    /// The reader does not accept events, and could not tell from the records where it may resume.
    NeedsEvents,
    /// The flow has as many readers as it allows.
    Busy,
    /// A newer reader arrived before the source was open.
    Replaced,
    /// The source could not be opened. The flow's reason has the details, which are not meant for the reader.
    SourceFailed,
}

/// A message from a flow to one reader. A response is complete only if [`Piece::End`] arrives.
pub enum Piece {
    /// The headers of the response.
    Head(HeaderMap),
    /// Part of the body. In an event stream it ends at the end of an event.
    Data(Bytes),
    /// The body is complete.
    End,
    /// The flow cannot serve the reader.
    Refused(ReadRefusal),
}

/// The flow's end of a response. The response is aborted if all clones are dropped before [`Piece::End`] is sent.
#[derive(Clone)]
pub struct Reader {
    /// The position after which the reader wants to resume.
    pub position: Option<Position>,
    /// Whether the reader asked for server-sent events.
    pub wants_events: bool,
    pieces: mpsc::Sender<Piece>,
}

/// The body of a response to a reader. Dropping it closes the source that was opened for the reader.
pub struct ServedBody {
    outlet: Arc<Outlet>,
    pieces: mpsc::Receiver<Piece>,
    is_events: bool,
}

/// A flow's entry in [`Outlets`]. Dropping it cuts off every response of the flow, including data that is still queued.
pub struct OpenOutlet {
    outlets: Outlets,
    outlet: Arc<Outlet>,
    waiting: mpsc::Receiver<Reader>,
}

impl Outlets {
    /// Adds a reader to `flow`, and waits until the source is open. Returns the headers and the body of the response.
    ///
    /// # Errors
    /// Returns the reason why the reader gets no feed.
    pub async fn read(&self, flow: &FlowId, request: ReadRequest<'_>) -> Result<(HeaderMap, ServedBody), ReadRefusal> {
        let outlet = self.all().get(flow).cloned().ok_or(ReadRefusal::NotHere)?;
        // If the token cannot be read, its file may be being replaced. `NotHere` makes the caller retry.
        let expected = secret::resolve_async(&outlet.token).await.map_err(|_| ReadRefusal::NotHere)?;
        if request.token.is_empty() || !is_same(request.token, &expected) {
            return Err(ReadRefusal::WrongToken);
        }
        let position = position::parse(&outlet.spec, request.last_event_id).map_err(ReadRefusal::BadPosition)?;
        // The upstream resumes after a complete message, and only the event format shows where a message ends.
        let is_split = outlet.spec.codec.each().is_some() && outlet.spec.codec.position().is_some();
        if is_split && !request.wants_events {
            return Err(ReadRefusal::NeedsEvents);
        }
        let wants_events = request.wants_events && !matches!(outlet.spec.codec, Codec::Bytes(_));
        let (sender, mut pieces) = mpsc::channel(MAX_QUEUED_PIECES);
        outlet.readers.try_send(Reader { position, wants_events, pieces: sender }).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ReadRefusal::Busy,
            mpsc::error::TrySendError::Closed(_) => ReadRefusal::NotHere,
        })?;
        match pieces.recv().await {
            _ if !outlet.may_send() => Err(ReadRefusal::NotHere),
            Some(Piece::Head(headers)) => Ok((headers, ServedBody { outlet, pieces, is_events: wants_events })),
            Some(Piece::Refused(refusal)) => Err(refusal),
            Some(Piece::Data(_) | Piece::End) | None => Err(ReadRefusal::Replaced),
        }
    }

    /// Passes a gateway's report to its flow, if that runs on this node.
    pub fn note(&self, usage: GatewayUsage) {
        let Some(outlet) = self.all().get(&usage.flow).cloned() else { return };
        (outlet.on_usage)(usage);
    }

    /// Accepts readers of the flow that present `token`, and the reports of gateways, until the result is dropped.
    pub fn open(&self, flow: &DrivenFlow, token: &Secret, on_usage: OnUsage) -> OpenOutlet {
        let (readers, waiting) = mpsc::channel(MAX_QUEUED_READERS);
        let outlet = Arc::new(Outlet {
            spec: Arc::clone(&flow.spec),
            token: token.clone(),
            readers,
            on_usage,
            has_stopped: AtomicBool::new(false),
            validity: flow.grant.validity.clone(),
            world: Arc::clone(&flow.world),
        });
        self.all().insert(flow.spec.id.clone(), Arc::clone(&outlet));
        OpenOutlet { outlets: self.clone(), outlet, waiting }
    }

    fn all(&self) -> MutexGuard<'_, HashMap<FlowId, Arc<Outlet>>> {
        self.0.lock()
    }
}

impl fmt::Debug for Outlets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.all().keys()).finish()
    }
}

impl Outlet {
    fn may_send(&self) -> bool {
        !self.has_stopped.load(Ordering::Acquire) && self.world.now() < self.validity.get()
    }
}

impl OpenOutlet {
    /// Waits for the next reader.
    pub async fn next_reader(&mut self) -> Reader {
        match self.waiting.recv().await {
            Some(reader) => reader,
            // The channel never closes, because `self.outlet` holds its sender.
            None => pending().await,
        }
    }
}

impl Drop for OpenOutlet {
    fn drop(&mut self) {
        self.outlet.has_stopped.store(true, Ordering::Release);
        let (mut all, flow) = (self.outlets.all(), &self.outlet.spec.id);
        if all.get(flow).is_some_and(|current| Arc::ptr_eq(current, &self.outlet)) {
            all.remove(flow);
        }
    }
}

impl Reader {
    /// Starts the response. This is the first piece, so the queue has room for it.
    pub fn begin(&self, headers: HeaderMap) {
        drop(self.pieces.try_send(Piece::Head(headers)));
    }

    /// Refuses the request, or aborts the response if it has begun. If the queue is full, dropping the reader aborts it.
    pub fn refuse(&self, refusal: ReadRefusal) {
        drop(self.pieces.try_send(Piece::Refused(refusal)));
    }

    /// Waits until the reader has room for `piece`. Never completes if the reader has disconnected, so that nothing
    /// counts as delivered; see [`Reader::gone`].
    pub async fn send(&self, piece: Piece) {
        if self.pieces.send(piece).await.is_err() {
            pending::<()>().await;
        }
    }

    /// Completes when the reader has disconnected.
    pub async fn gone(&self) {
        self.pieces.closed().await;
    }
}

impl ServedBody {
    /// Returns the next chunk of the body, or `None` once the feed is complete.
    ///
    /// # Errors
    /// Fails if the response must be aborted: the flow stopped, the source failed or a newer reader took over.
    pub async fn next(&mut self) -> Result<Option<Bytes>, &'static str> {
        let piece = if self.is_events {
            let heartbeat = |_| Some(Piece::Data(Bytes::from_static(b":\n\n")));
            timeout(HEARTBEAT_INTERVAL, self.pieces.recv()).await.unwrap_or_else(heartbeat)
        } else {
            self.pieces.recv().await
        };
        match piece {
            _ if !self.outlet.may_send() => Err("the flow has stopped on this node"),
            Some(Piece::Data(bytes)) => Ok(Some(bytes)),
            Some(Piece::End) => Ok(None),
            Some(Piece::Head(_) | Piece::Refused(_)) | None => Err("the feed was interrupted"),
        }
    }
}
