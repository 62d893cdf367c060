//! Passes the reader of a streaming feed from each of its flow's pipelines to the next.
//!
//! A pipeline polls the reader together with its writer. When the pipeline ends, it parks the reader, which keeps
//! reading until the next pipeline starts or the node closes it. No pipeline can reach a warm reader until the node
//! adopts it.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use tenure_connector::{source::Opener, world::World};
use tenure_document::{flow::Spec, id::FlowId, token::Token};
use tenure_flow_rules::{
    backlog::{has_backlog, is_live},
    continuity::Coverage,
    grant::Grant,
    reads::may_delay_reads,
};

use super::{
    Reader, WarmUp,
    events::{EventSender, ReaderHook, SharedHook},
    parked::ParkedReader,
    warm::{WarmReaders, WarmTotals},
};
use crate::{
    backlog::{Backlogs, HeldBacklog},
    pipeline::{Parts, Shard},
};

/// How long a new reader waits for the claim. A successful claim shows that the previous holder has stopped writing.
const CLAIM_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// The readers and backlogs of a node's live feeds. Clones share the same state.
#[derive(Clone)]
pub struct LiveFeeds {
    backlogs: Backlogs,
    /// Lock this before any reader.
    flows: Arc<Mutex<BTreeMap<FlowId, OpenFlow>>>,
    pub(super) warm: Arc<WarmReaders>,
    hook: SharedHook,
    shard: Option<Shard>,
}

/// A flow whose reader the node has not closed.
#[derive(Default)]
struct OpenFlow {
    parked: Option<Arc<ParkedReader>>,
    /// The latest pipeline that has taken or created the reader.
    user: Option<Token>,
    /// See [`LiveFeed::closed`].
    closed: Arc<OnceLock<bool>>,
}

/// A pipeline's access to its flow's backlog and reader.
pub struct LiveFeed {
    feeds: LiveFeeds,
    /// Absent while a feed that resumes has no use for its backlog.
    backlog: Option<HeldBacklog>,
    /// Absent if the flow only has a backlog from before an edit.
    closed: Option<Arc<OnceLock<bool>>>,
    is_live: bool,
    flow: FlowId,
    user: Token,
    /// See [`Backlogs::set_direct`].
    is_direct: bool,
}

impl LiveFeeds {
    /// Creates a node's table of live feeds.
    pub fn new(backlogs: Backlogs) -> LiveFeeds {
        LiveFeeds { backlogs, flows: Arc::default(), warm: WarmReaders::new(), hook: Arc::default(), shard: None }
    }

    /// Lets the flows whose feeds are slow run in `shard`.
    #[must_use]
    pub fn with_shard(self, shard: Shard) -> LiveFeeds {
        LiveFeeds { shard: Some(shard), ..self }
    }

    /// Sets the receiver of the events of all warm readers, and of the ordinary readers of flows with `continuity`.
    pub fn report_to(&self, hook: ReaderHook) {
        *self.hook.lock() = Some(hook);
    }

    /// Returns the node's backlogs.
    pub fn backlogs(&self) -> &Backlogs {
        &self.backlogs
    }

    /// Prepares a pipeline of a flow that has a backlog, or that still has one from before an edit.
    pub fn prepare(&self, grant: &Grant, spec: &Spec) -> Option<LiveFeed> {
        let flow = grant.flow.clone();
        let closed = has_backlog(spec).then(|| Arc::clone(&self.flows.lock().entry(flow.clone()).or_default().closed));
        let backlog = (is_live(spec) || self.backlogs.waiting(&flow).is_some()).then(|| self.backlogs.hold(grant));
        (closed.is_some() || backlog.is_some()).then(|| {
            let feeds = self.clone();
            LiveFeed { feeds, backlog, closed, is_live: is_live(spec), flow, user: grant.token, is_direct: false }
        })
    }

    /// Closes a flow's reader: at once if the flow has no pipeline, and otherwise when that pipeline stops.
    pub fn close_reader(&self, flow: &FlowId, is_only_reader: bool) {
        let open = self.flows.lock().remove(flow).inspect(|open| _ = open.closed.set(is_only_reader));
        let Some(reader) = open.and_then(|open| open.parked?.take()) else { return };
        reader.retire(is_only_reader);
    }

    /// See [`Connectors::warm_up`](crate::connectors::Connectors::warm_up).
    pub(crate) fn warm_up(&self, request: &WarmUp, opener: &Arc<dyn Opener>, world: &Arc<dyn World>) {
        let sender =
            EventSender { hook: Arc::clone(&self.hook), flow: request.spec.id.clone(), reader: request.reader };
        self.warm.open(request, sender, opener, world);
    }

    /// Closes a flow's warm reader, if it has one, and discards that reader's records.
    pub fn close_warm_reader(&self, flow: &FlowId) {
        self.warm.close(flow);
    }

    /// Makes a flow's warm reader its ordinary reader, and everything that it has kept the flow's backlog. No earlier
    /// reader may have had `grant.token`, and the flow's next pipeline must have that token or a later one.
    pub fn adopt(&self, grant: &Grant, coverage: Coverage) {
        let Some(mut reader) = self.warm.take(&grant.flow) else { return };
        self.close_reader(&grant.flow, false);
        reader.adopt(&self.backlogs.hold(grant), grant, coverage);
        self.flows.lock().entry(grant.flow.clone()).or_default().parked = Some(ParkedReader::new(reader, || ()));
    }

    /// Returns the current state of the node's warm readers.
    pub fn warm_totals(&self) -> WarmTotals {
        self.warm.totals()
    }
}

impl LiveFeed {
    /// Returns the shard in which the flow may run.
    pub(in crate::pipeline) fn shard(&self, spec: &Spec) -> Option<Shard> {
        self.feeds.shard.clone().filter(|_| may_delay_reads(spec))
    }

    pub(in crate::pipeline) fn is_live(&self) -> bool {
        self.is_live
    }

    /// Returns the flow's backlog, unless the feed resumes and does not use it. A leftover may have just arrived.
    pub(in crate::pipeline) fn backlog(&self, has_reader: bool, grant: &Grant) -> Option<HeldBacklog> {
        let is_used = || has_reader || self.feeds.backlogs.waiting(&self.flow).is_some();
        self.backlog.clone().or_else(|| is_used().then(|| self.feeds.backlogs.hold(grant)))
    }

    /// Notes that a feed that resumes is read directly from now on. Returns false if it cannot return to its backlog.
    pub(in crate::pipeline) fn begin_direct(&mut self) -> bool {
        self.backlog = None;
        self.set_direct(self.closed.is_some());
        self.is_direct
    }

    fn set_direct(&mut self, is_direct: bool) {
        if std::mem::replace(&mut self.is_direct, is_direct) != is_direct {
            self.feeds.backlogs.set_direct(&self.flow, is_direct);
        }
    }

    /// Returns the backlog for the entries that such a feed has not committed.
    pub(in crate::pipeline) fn end_direct(&mut self) -> HeldBacklog {
        self.set_direct(false);
        self.feeds.backlogs.for_next_pipeline(&self.flow)
    }

    /// Takes the flow's reader. Returns `None` if the feed resumes, and has not stayed connected.
    pub(in crate::pipeline) fn take_reader(&self, parts: &Parts) -> Option<Box<Reader>> {
        let (closed, mut flows) = (self.closed.as_ref()?, self.feeds.flows.lock());
        let open = flows.get_mut(&self.flow).filter(|open| closed.get().is_none() && open.user <= Some(self.user))?;
        open.user = Some(self.user);
        let parked = open.parked.take();
        drop(flows);
        let new = |backlog| Box::new(Reader::new(backlog, parts, CLAIM_GRACE_PERIOD));
        let mut reader =
            parked.and_then(|it| it.take()).or_else(|| self.backlog.clone().filter(|_| self.is_live).map(new))?;
        let id = parts.grant.context.as_ref().and_then(|context| context.reader);
        let sender = |reader| EventSender { hook: Arc::clone(&self.feeds.hook), flow: self.flow.clone(), reader };
        reader.resume(&parts.spec, id.map(sender));
        Some(reader)
    }

    /// Returns `None` while the node wants to keep the reader, and then whether it was certainly the only one.
    pub(in crate::pipeline) fn closed(&self) -> Option<bool> {
        self.closed.as_ref()?.get().copied()
    }

    /// Parks a reader with a backlog, or closes the reader if it must not continue.
    pub(in crate::pipeline) fn put_back(&self, mut reader: Box<Reader>, has_panicked: bool) {
        if self.closed.is_none() || reader.appender().is_none() {
            return;
        }
        let may_continue = (!has_panicked || reader.survive_panic()) && reader.may_read();
        if let Some(open) = self.feeds.flows.lock().get_mut(&self.flow)
            && open.user == Some(self.user)
            && (may_continue && self.closed().is_none())
        {
            open.parked = Some(ParkedReader::new(reader, || ()));
            return;
        }
        if has_panicked || std::thread::panicking() {
            reader.close();
        }
        reader.retire(self.closed().unwrap_or(false));
    }
}

impl Drop for LiveFeed {
    fn drop(&mut self) {
        self.set_direct(false);
    }
}
