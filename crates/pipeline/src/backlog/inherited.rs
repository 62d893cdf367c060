//! Accounts for the records that pass from one holder to the next: those that this holder expects or has received from
//! earlier holders, and those that it would leave to its successor.

use tenure_document::{id::FlowId, moment::Moment, token::Token};
use tenure_flow_rules::{
    gap::{LEFT_BACKLOG_TIMEOUT, LateRecords, LeftBacklog},
    grant::Grant,
};

use super::{
    drain::Drain,
    flow::{FlowBacklog, Holding},
    node::Backlogs,
    stored::{BatchCounts, Bookmark},
    stretch::Stretch,
};

/// The part of the previous holder's backlog that this holder has not stored yet.
pub(super) struct Awaited {
    left: LeftBacklog,
    /// When the rest counts as lost. `None` until the first claim has shown how much of the backlog is stored.
    deadline: Option<Moment>,
}

/// How the entries of a stretch were released.
#[derive(Clone, Copy)]
pub(super) struct Released {
    pub(super) counts: BatchCounts,
    /// False if the entries were lost.
    pub(super) is_stored: bool,
    /// Whether the sink may already have newer records.
    pub(super) is_late: bool,
}

/// True if a second connection, which was already open, has received the records of this backlog too.
fn is_covered(left: &LeftBacklog, reading_since: Option<i64>) -> bool {
    reading_since.is_some_and(|since| since / 1000 <= left.since)
}

impl Awaited {
    pub(super) fn of(grant: &Grant) -> Option<Box<Awaited>> {
        Some(Box::new(Awaited { left: grant.context.as_ref()?.left_backlog?, deadline: None }))
    }

    pub(super) fn is_due(&self, now: Moment) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }
}

impl Holding {
    /// Notes that the claim of `grant` has returned the batch `seq`.
    pub(super) fn note_claim(&mut self, grant: &Grant, seq: u64, now: Moment) {
        self.last_batch = Some((grant.token, seq));
        let Some(Awaited { left, .. }) = self.awaited.take_if(|it| it.deadline.is_none()).map(|it| *it) else { return };
        let fence = grant.context.as_ref().and_then(|context| context.found_fence.get());
        if let Some(records @ 1..) = fence.map(|fence| left.unstored(fence.as_ref())) {
            let left = LeftBacklog { records, submitted: 0, seq: Some(seq), ..left };
            self.awaited = Some(Box::new(Awaited { left, deadline: Some(now.after(LEFT_BACKLOG_TIMEOUT)) }));
        }
    }

    /// Notes that an earlier holder's stretch has advanced from `from`, which has accounted for this many `lines`.
    pub(super) fn note_inherited(&mut self, stretch: &Stretch, from: &Bookmark, lines: u64, released: Released) {
        let (head, Released { counts, is_stored, is_late }) = (&stretch.state.head, released);
        if let Some(awaited) = &mut self.awaited {
            awaited.left.records = awaited.left.records.saturating_sub(lines);
        }
        // No gap counts the records yet if they are in time and in order.
        if lines == 0 || self.awaited.is_some() && !is_late {
            return;
        }
        let lost = lines.saturating_sub(if is_stored { head.offset.since(from.offset).records } else { 0 });
        let text = |at: &Bookmark| at.position.as_ref().map(|it| it.text.to_string()).filter(|it| !it.is_empty());
        self.late.push(LateRecords {
            reader: stretch.key.reader,
            arrived: head.arrived / 1000,
            lines,
            records: counts.rows.saturating_add(counts.rejected).saturating_add(lost),
            filtered: counts.filtered,
            repeated: counts.repeated,
            position_before: text(from),
            last_position: text(head).filter(|_| is_late),
        });
    }
}

impl FlowBacklog {
    /// Returns what the next holder must expect if the flow leaves this node now.
    pub(super) fn left(&self) -> Option<LeftBacklog> {
        let holding = self.holding.as_ref()?;
        // After a commit, a backlog that is still awaited belongs to an earlier gap than the next holder's.
        let is_current = |left: &LeftBacklog| holding.last_batch.is_none_or(|(_, seq)| left.seq == Some(seq));
        let awaited = holding.awaited.as_ref().map(|awaited| awaited.left).filter(is_current);
        let awaited = awaited.filter(|left| !is_covered(left, holding.reading_since));
        // The next holder of a feed that resumes does not wait, and finds a loss by the positions.
        let waiting = || self.stretches.iter().filter(|stretch| stretch.unaccounted() > 0 && !stretch.is_requested());
        let unarrived = awaited.map_or(0, |left| left.records.saturating_sub(self.inherited_lines(holding.token)));
        let submitted = waiting().filter_map(|stretch| {
            Some(stretch.state.submitted.as_ref()?.through.offset.since(stretch.state.head.offset).records)
        });
        let arrivals = waiting().map(|stretch| stretch.state.head.arrived / 1000);
        Some(LeftBacklog {
            records: waiting().map(Stretch::unaccounted).fold(unarrived, u64::saturating_add),
            submitted: submitted.chain(awaited.map(|left| left.submitted)).max().unwrap_or(0),
            since: arrivals.chain(awaited.filter(|_| unarrived > 0).map(|left| left.since)).min()?,
            token: holding.last_batch.map_or(holding.token, |(token, _)| token),
            seq: holding.last_batch.map(|(_, seq)| seq).or(awaited.and_then(|left| left.seq)),
        })
    }

    fn inherited_lines(&self, holder: Token) -> u64 {
        let inherited = self.stretches.iter().filter(|stretch| !stretch.key.reader.same_owner(holder));
        inherited.map(Stretch::unaccounted).fold(0, u64::saturating_add)
    }
}

impl Backlogs {
    /// Returns what the flow's next holder must expect from this node, which has held the flow under `token`. `assigned`
    /// is what this node had to expect itself.
    pub fn left_by(&self, flow: &FlowId, token: Token, assigned: Option<LeftBacklog>) -> Option<LeftBacklog> {
        let Some(flow) = self.known(flow) else { return assigned };
        let flow = flow.lock();
        let own =
            flow.holding.as_ref().map(|holding| (holding.token, flow.left())).or(flow.released.as_deref().copied());
        own.filter(|(holder, _)| holder.same_owner(token)).map_or(assigned, |(_, left)| left)
    }

    /// Returns the backlog of an earlier holder that the flow is waiting for.
    pub fn awaited(&self, flow: &FlowId) -> Option<LeftBacklog> {
        Some(self.known(flow)?.lock().holding.as_ref()?.awaited.as_ref()?.left)
    }
}

impl Drain {
    /// Returns the records of earlier holders that were released since the last call, and whether a backlog is awaited.
    pub(crate) fn take_late_records(&self) -> (Vec<LateRecords>, bool) {
        let taken =
            self.with(|flow| flow.holding.as_mut().map(|it| (std::mem::take(&mut it.late), it.awaited.is_some())));
        taken.unwrap_or_default()
    }

    /// Stops waiting for the previous holder's backlog if it is overdue, or if the flow `is_leaving` and its next holder
    /// cannot wait instead. Returns the part that is lost, which may have no records.
    pub(crate) fn take_overdue(&self, now: Moment, is_leaving: bool) -> Option<LeftBacklog> {
        self.with(|flow| {
            let present = flow.inherited_lines(flow.holding.as_ref()?.token);
            let Holding { awaited, last_batch, reading_since, .. } = flow.holding.as_mut()?;
            if present > 0 {
                awaited.as_mut()?.deadline = Some(now.after(LEFT_BACKLOG_TIMEOUT));
            }
            let has_committed = |it: &Awaited| it.left.seq != last_batch.map(|(_, seq)| seq);
            let left = awaited.take_if(|it| it.is_due(now) || is_leaving && has_committed(it))?.left;
            let records = if is_covered(&left, *reading_since) { 0 } else { left.records.saturating_sub(present) };
            Some(LeftBacklog { records, ..left })
        })
    }
}
