//! The stretches of a feed that resumes. The upstream can send their records again, so one rule keeps them from being
//! stored twice: such a stretch is stored only while it starts at the sink's position, and is otherwise discarded.

use tenure_codec::{decoder::ConnectionContext, record::Position};
use tenure_document::{flow::Spec, id::FlowId};
use tenure_flow_rules::backlog::ReaderOverlap;
use tracing::info;

use super::{
    drain::{Drain, Pass},
    flow::FlowBacklog,
    node::{Backlogs, HeldBacklog},
    stored::{Bookmark, ScopedPosition},
    stretch::Stretch,
};

impl Backlogs {
    /// Notes whether a flow has resumed from the sink's position, and passes its records straight to its writer.
    pub(crate) fn set_direct(&self, flow: &FlowId, is_direct: bool) {
        let mut direct = self.0.direct.lock();
        _ = if is_direct { direct.insert(flow.clone()) } else { direct.remove(flow) };
    }

    /// Returns a flow's backlog without holding it, because the flow may be leaving this node.
    pub(crate) fn for_next_pipeline(&self, flow: &FlowId) -> HeldBacklog {
        HeldBacklog { node: self.clone(), flow: self.flow(flow) }
    }
}

impl Stretch {
    pub(super) fn is_requested(&self) -> bool {
        self.state.overlap == ReaderOverlap::Requested
    }

    /// True if the entries start at the `stored` position. A sink that `may_repeat` records can be further, because it may
    /// have accepted a part of a batch that it gets again.
    fn follows(&self, stored: &ScopedPosition, may_repeat: bool) -> bool {
        self.state.head.position.as_ref().is_some_and(|it| it == stored || may_repeat && it.scope == stored.scope)
    }

    /// Releases all entries. Any later ones are outdated too, because their position is unknown.
    fn discard(&mut self, flow: &FlowId) {
        if let records @ 1.. = self.unaccounted() {
            info!(%flow, records, "discarding a backlog, because the flow resumes from its stored position instead");
        }
        self.change().submitted = None;
        self.advance(Bookmark { offset: self.state.end, ..Bookmark::default() });
    }
}

impl FlowBacklog {
    /// Discards the stretches that have arrived after the flow has requested their records again.
    pub(super) fn discard_late_stretches(&mut self) {
        let is_late = |stretch: &&mut Stretch| stretch.is_requested() && !stretch.is_open && !stretch.is_empty();
        self.stretches.iter_mut().filter(is_late).for_each(|stretch| stretch.discard(&self.id));
    }

    /// Discards a stretch, and returns true, if it must not follow the `stored` position.
    pub(super) fn discard_if_outdated(&mut self, index: usize, stored: &ScopedPosition, current: &Spec) -> bool {
        let is_connected = self.stretches.iter().any(|stretch| stretch.is_requested() && stretch.is_open);
        let stretch = &mut self.stretches[index];
        if !stretch.is_requested() {
            return false;
        }
        let is_own = self.holding.as_ref().is_some_and(|holding| holding.token.same_owner(stretch.key.reader));
        if !stretch.follows(stored, true)
            && stored.text.is_empty()
            && stretch.state.document.decoding(current).is_some()
        {
            // The flow has changed to a source with other positions, so nothing will request these records again.
            let state = stretch.change();
            state.overlap = ReaderOverlap::Excluded;
            state.doubtful_before = if is_own { state.doubtful_before } else { state.end };
            return false;
        }
        let may_repeat = is_own && current.sink.database().is_none();
        let is_outdated = !stretch.follows(stored, may_repeat) || is_connected && !stretch.is_open;
        if is_outdated {
            stretch.discard(&self.id);
        }
        is_outdated
    }
}

impl Drain {
    /// Returns the context of the open connection's next entries, if they follow the `stored` position.
    pub(crate) fn continuation(&self, stored: Option<&Position>) -> Option<ConnectionContext> {
        self.with(|flow| {
            let open = flow.stretches.iter().find(|stretch| stretch.is_requested() && stretch.is_open)?;
            open.follows(&self.scoped(stored.cloned()), !self.is_fenced).then(|| open.state.head.context.clone())
        })
    }

    /// True if the backlog has no entries from a time when the feed was live.
    pub(crate) fn is_all_requested(&self) -> bool {
        self.with(|flow| Some(flow.stretches.iter().all(|stretch| stretch.is_requested() || stretch.is_empty())))
            .unwrap_or(true)
    }

    /// Discards the rest of a stretch that has a hole.
    pub(crate) fn discard(&self, pass: &Pass) {
        self.with(|FlowBacklog { id, stretches, .. }| {
            stretches.iter_mut().find(|stretch| stretch.key == pass.key).map(|stretch| stretch.discard(id))
        });
    }
}
