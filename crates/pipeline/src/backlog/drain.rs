//! The writer's end of a backlog.

use std::{ops::Range, sync::atomic::Ordering, time::Duration};

use crc32c::crc32c;
use futures_util::future::BoxFuture;
use tenure_codec::{decoder::ConnectionMerge, record::Position};
use tenure_connector::{gauge::Gauge, sink::Claimed, stop::StopSignal};
use tenure_document::{
    flow::{Spec, spec::DatabaseAddress},
    moment::Moment,
};
use tenure_flow_rules::{
    backlog::{FirstClaim, UnconfirmedWrite, WriteOutcome, has_room, is_live},
    grant::Grant,
    scope::scope_without_routes,
};

use super::{
    block_index::DiskBlock,
    flow::{FlowBacklog, Holding, WriterState},
    inherited::Released,
    node::{Backlogs, HeldBacklog, SaveScope},
    stored::{BatchCounts, Bookmark, Offset, ScopedPosition, StretchKey, Submitted},
    stretch::{Found, Stretch},
};

/// Takes entries from a backlog under one claim. Once a later writer has replaced it, its methods do nothing.
pub(crate) struct Drain {
    backlog: HeldBacklog,
    claim: FirstClaim,
    /// False for a sink that stores records at least once, and therefore simply gets an unconfirmed batch again.
    pub(super) is_fenced: bool,
    /// False once an edit has made the feed resume, so that the upstream may send the backlog's records again.
    is_live: bool,
    scope: u32,
    origin: u64,
}

/// How a writer must decode one stretch.
pub(crate) struct Pass {
    pub(crate) key: StretchKey,
    /// The next entry to decode. The context and the position are those at the latest batch.
    pub(crate) at: Bookmark,
    /// Whether this holder has read the entries, and their positions are comparable with the flow's current ones.
    pub(crate) is_own: bool,
    /// Whether the flow's current reader is adding to the stretch.
    pub(crate) is_open: bool,
    /// Whether the entries come from a feed that resumes. They then follow the sink's position.
    pub(crate) is_requested: bool,
    /// The document that decodes the entries, if an edit has changed the source since they were read.
    pub(crate) spec: Option<Spec>,
    /// Whether the sink has moved on, so that the entries must neither be compared with its position nor change it.
    pub(crate) is_late: bool,
    /// The entries before this offset may be stored already.
    pub(crate) doubtful_before: Offset,
    /// The entries that arrived during this time may be stored already.
    pub(crate) doubtful_arrivals: Option<Range<i64>>,
    /// The records at this position or above may be stored already.
    pub(crate) doubtful_position: Option<Position>,
}

impl Pass {
    /// Returns the position that precedes the next entry, if the feed had one.
    pub(crate) fn position(&self) -> Option<Position> {
        self.at.position.as_ref().filter(|it| !it.text.is_empty()).map(|it| Position(it.text.clone()))
    }
}

/// Returns a checksum that identifies the sink's database, if it has one.
pub(super) fn database_of(spec: &Spec) -> Option<u32> {
    spec.sink.database().map(|database| match database.address() {
        DatabaseAddress::Plain(address) => crc32c(address.as_bytes()),
        DatabaseAddress::Secret(url) => crc32c(url.origin().to_string().as_bytes()),
    })
}

/// Returns the value of [`ScopedPosition::scope`].
pub(super) fn scope_of(origin: u64, spec: &Spec) -> u32 {
    crc32c(format!("{origin} {}", scope_without_routes(spec)).as_bytes())
}

impl Drain {
    /// Becomes the backlog's writer, and determines what became of the previous writer's last batch.
    pub(crate) fn new(
        backlog: HeldBacklog,
        grant: &Grant,
        spec: &Spec,
        claimed: &Claimed,
        gauge: &Gauge,
        stop: &StopSignal,
    ) -> Drain {
        let (database, scope) = (database_of(spec), scope_of(grant.origin, spec));
        let claim = FirstClaim { token: grant.token, seq: claimed.seq, database: database.unwrap_or_default() };
        let (is_fenced, is_live) = (database.is_some(), is_live(spec.document()));
        let drain = Drain { backlog, claim, is_fenced, is_live, scope, origin: grant.origin };
        let mut flow = drain.backlog.flow.lock();
        let FlowBacklog { holding, writer, stretches, .. } = &mut *flow;
        if let Some(holding) = holding.as_mut().filter(|holding| holding.token.same_owner(claim.token))
            && writer.as_ref().is_none_or(|writer| writer.token <= claim.token)
        {
            let (token, queued_for) = (claim.token, Duration::ZERO);
            *writer = Some(WriterState {
                token,
                writing_since: None,
                queued_for,
                fetched: 0,
                is_limited: false,
                signal: stop.clone(),
            });
            holding.note_claim(grant, claim.seq, drain.backlog.node.0.world.now());
            holding.first_claim.get_or_insert_with(|| (claim, drain.scoped(claimed.position.clone())));
            holding.merging = spec.continuity.as_ref().map(|_| holding.merging.take().unwrap_or_default());
            if let Some(merging) = &mut holding.merging {
                merging.claimed(grant, spec, claimed.seq, drain.node().wall_clock());
                drain.node().0.has_merging.notify_one();
            }
            stretches.iter_mut().filter(|it| drain.may_store(it)).for_each(|it| drain.take_over(it, holding, gauge));
            flow.update_inherited_stretches();
        }
        drop(flow);
        drain
    }

    pub(super) fn node(&self) -> &Backlogs {
        &self.backlog.node
    }

    pub(super) fn with<T>(&self, work: impl FnOnce(&mut FlowBacklog) -> Option<T>) -> Option<T> {
        let mut flow = self.backlog.flow.lock();
        flow.writer.as_ref().filter(|writer| writer.token == self.claim.token)?;
        work(&mut flow)
    }

    pub(super) fn scoped(&self, position: Option<Position>) -> ScopedPosition {
        ScopedPosition { scope: self.scope, text: position.unwrap_or_default().0 }
    }

    /// False for a stretch that a later holder has read or written. This writer is then about to be fenced off.
    fn may_store(&self, stretch: &Stretch) -> bool {
        let latest = stretch.state.submitted.as_ref().map_or(stretch.key.reader, |submitted| submitted.write.token);
        latest <= self.claim.token || latest.lineage != self.claim.token.lineage
    }

    fn take_over(&self, stretch: &mut Stretch, holding: &mut Holding, gauge: &Gauge) {
        stretch.withdraw_offer();
        let Some(Submitted { write, through, counts }) = stretch.state.submitted.take() else { return };
        let outcome = match &holding.first_claim {
            _ if !self.is_fenced => WriteOutcome::NotStored,
            _ if write.token.same_owner(self.claim.token) => write.outcome(self.claim),
            // An earlier attempt of this holder ran without a backlog, and may have written.
            Some((first, _)) if holding.token.attempt == 0 || first.seq < write.seq => write.outcome(*first),
            _ => WriteOutcome::Unknown,
        };
        let state = stretch.change();
        match outcome {
            WriteOutcome::NotStored => (),
            WriteOutcome::Unknown => state.doubtful_before = state.doubtful_before.max(through.offset),
            WriteOutcome::Outdated => state.doubtful_before = state.end,
            WriteOutcome::Stored => {
                if state.head.offset < through.offset && through.offset <= state.end {
                    counts.add_to(gauge);
                }
                holding.advance(stretch, through, Released { counts, is_stored: true, is_late: true });
            }
        }
    }

    fn oldest(&self, flow: &FlowBacklog) -> Option<usize> {
        flow.stretches.iter().position(|stretch| !stretch.is_empty() && self.may_store(stretch))
    }

    /// True if there is nothing that this writer could store.
    pub(crate) fn is_empty(&self) -> bool {
        self.with(|flow| self.oldest(flow)).is_none()
    }

    /// Starts on the oldest stretch that has entries. Call this only if all fetched entries are released, so that the sink
    /// has `position`.
    pub(crate) fn begin_pass(
        &self,
        current: &Spec,
        position: Option<&Position>,
        gauge: &Gauge,
    ) -> Option<(Pass, Option<Box<ConnectionMerge>>)> {
        self.with(|flow| {
            let stored = self.scoped(position.cloned());
            let index = loop {
                let index = self.oldest(flow)?;
                self.take_over(&mut flow.stretches[index], flow.holding.as_mut()?, gauge);
                flow.update_inherited_stretches();
                if !flow.discard_if_outdated(index, &stored, current) {
                    break index;
                }
            };
            let (stretch, holding) = (&mut flow.stretches[index], flow.holding.as_ref()?);
            let (key, is_requested, state) = (stretch.key, stretch.is_requested(), &mut stretch.state);
            let spec = state.document.decoding(current);
            let scope = spec.as_ref().map_or(self.scope, |spec| scope_of(self.origin, spec));
            let has_same_positions = state.origin == self.origin
                && scope == self.scope
                && spec.as_ref().is_none_or(|spec| spec.codec.position() == current.codec.position());
            let is_own = key.reader.same_owner(self.claim.token) && has_same_positions;
            let earlier = holding
                .inherited
                .as_deref()
                .filter(|(reader, end)| (*reader, end.offset) <= (key.reader, state.head.offset));
            // Find the position that was stored before these entries were read. Only records below it are repeats.
            let is_next_holder = holding.token.directly_follows(key.reader) && holding.token.attempt == 0;
            // A sink without a fence may have stored the position of a batch that it gets again.
            let is_current = is_own && (self.is_fenced || state.head.position.is_none());
            let candidates = [
                Some(&stored).filter(|stored| is_current || stored.text.is_empty()),
                state.head.position.as_ref(),
                earlier.and_then(|(_, end)| end.position.as_ref()),
                holding.first_claim.as_ref().filter(|_| is_next_holder).map(|(_, position)| position),
            ];
            let before = candidates.into_iter().flatten().find(|it| it.scope == scope && state.origin == self.origin);
            let is_late = !is_own && before != Some(&stored);
            state.head.position = Some(before.cloned().unwrap_or_else(|| ScopedPosition { scope, text: "".into() }));
            let from = state.overlap.doubtful_from(key.reader, self.claim.token, holding.reading_since);
            let may_be_resent = is_late && !self.is_live && !stored.text.is_empty();
            let until = holding.doubtful_until.filter(|_| is_own);
            let mut pass = Pass {
                key,
                at: state.head.clone(),
                is_own,
                is_open: stretch.is_open,
                is_requested,
                spec,
                is_late,
                doubtful_before: if may_be_resent { state.end } else { state.doubtful_before },
                doubtful_arrivals: from.map(|from| from..i64::MAX).or(until.map(|until| i64::MIN..until)),
                doubtful_position: holding.first_position.clone().filter(|_| is_late && has_same_positions),
            };
            let merge = holding.merging.as_ref().map(|merging| merging.plan(&mut pass, state.end, holding, current));
            Some((pass, merge))
        })
    }

    /// Returns what follows in the current pass, or `None` if another stretch is next.
    pub(crate) fn fetch(&self, pass: Option<&Pass>) -> Option<Found> {
        let found = self.with(|flow| {
            let (oldest, writer) = (self.oldest(flow), flow.writer.as_mut()?);
            let index = oldest.filter(|_| !self.backlog.node.0.is_recovering.load(Ordering::Relaxed))?;
            let stretch = &mut flow.stretches[index];
            let Some(pass) = pass.filter(|pass| pass.key == stretch.key) else { return Some(None) };
            writer.fetched = pass.at.offset.since(stretch.state.head.offset).bytes;
            Some(match stretch.find(pass.at.offset) {
                Found::End if !stretch.is_open => None,
                found => Some(found),
            })
        });
        found.unwrap_or(Some(Found::End))
    }

    pub(crate) fn load(&self, pass: &Pass, blocks: Vec<DiskBlock>) -> BoxFuture<'static, Vec<u8>> {
        let HeldBacklog { node, flow } = self.backlog.clone();
        Box::pin(node.load(flow, pass.key, pass.at.offset, blocks))
    }

    /// True if the writer should not let its batch linger, because the batch's entries use up the room.
    pub(crate) fn is_crowded(&self) -> bool {
        !has_room(self.backlog.flow.lock().bytes().saturating_mul(2), self.backlog.node.free_bytes())
    }

    /// Notes that the entries before `pass.at` are about to be written as the batch `seq`.
    pub(crate) fn submit(&self, pass: &Pass, seq: u64, counts: BatchCounts, first: Option<&Position>, now: Moment) {
        self.with(|flow| {
            let write = UnconfirmedWrite { token: self.claim.token, seq, database: self.claim.database };
            flow.stretch(pass.key)?.change().submitted = Some(Submitted { write, through: pass.at.clone(), counts });
            flow.writer.as_mut()?.writing_since = Some(now);
            flow.holding.as_mut().filter(|it| pass.is_own && it.first_position.is_none())?.first_position =
                first.cloned();
            Some(())
        });
    }

    /// True if the backlog has only the empty stretch of `pass`, and needs nothing from the writer or the spool.
    pub(crate) fn is_unused(&self, pass: &Pass) -> bool {
        let is_unused = self.with(|flow| {
            let ([only], Some(holding)) = (&flow.stretches[..], &flow.holding) else { return None };
            let is_settled = holding.awaited.is_none() && holding.late.is_empty() && only.spooled.is_none();
            Some(is_settled && only.key == pass.key && only.is_open && only.is_empty())
        });
        is_unused == Some(true)
    }

    /// Spares the spooler from examining an unused backlog, until entries are added to it.
    pub(crate) fn begin_bypass(&self) {
        self.with(|flow| {
            flow.is_bypassed = flow.stretches.len() == 1 && !flow.has_recent_drop(self.node().0.world.now());
            Some(())
        });
    }

    /// Notes the writes that have bypassed the backlog. `seq` is the last one that is committed.
    pub(crate) fn note_direct_writes(
        &self,
        seq: u64,
        first: Option<&Position>,
        committed: Option<(Moment, Duration)>,
        writing_since: Option<Moment>,
    ) {
        self.with(|flow| {
            flow.writer.as_mut()?.writing_since = writing_since;
            if let Some((at, queued_for)) = committed {
                flow.writer.as_mut()?.queued_for = queued_for;
                (flow.last_commit, flow.has_failed_write) = (Some(at), false);
            }
            let holding = flow.holding.as_mut()?;
            holding.last_batch = Some((self.claim.token, seq));
            holding.first_position = holding.first_position.take().or_else(|| first.cloned());
            Some(())
        });
    }

    /// Notes the start or the end of a write that has none of the backlog's entries, but makes them wait.
    pub(crate) fn set_other_write(&self, since: Option<Moment>) {
        self.with(|flow| flow.writer.as_mut().map(|writer| writer.writing_since = since));
    }

    /// Notes whether the entries wait for `supervision.max_rate`.
    pub(crate) fn set_limited(&self, is_limited: bool) {
        self.with(|flow| flow.writer.as_mut().map(|writer| writer.is_limited = is_limited));
    }

    /// Returns what the next write must wait for, if the spool lacks a change. Otherwise, a restarted node could mistake
    /// that write for an earlier one, or store its entries again.
    pub(crate) fn saved(&self) -> Option<BoxFuture<'static, ()>> {
        let HeldBacklog { node, flow } = &self.backlog;
        let is_unsaved = flow.lock().stretches.iter().any(Stretch::is_unsaved);
        is_unsaved.then(|| node.save(vec![flow.clone()], SaveScope::States))
    }

    /// Releases the submitted entries, and returns their counts.
    pub(crate) fn committed(&self, pass: &Pass, now: Moment) -> Option<BatchCounts> {
        self.with(|flow| {
            let Submitted { write, through, counts } = flow.stretch(pass.key)?.change().submitted.take()?;
            let took = now.since(flow.writer.as_mut()?.writing_since.take().unwrap_or(now));
            (flow.last_commit, flow.has_failed_write) = (Some(now), false);
            flow.holding.iter_mut().for_each(|holding| holding.last_batch = Some((write.token, write.seq)));
            release(flow, pass, through, counts, true);
            flow.log_commit(|| self.node().wall_clock());
            flow.writer.as_mut()?.queued_for = if flow.is_empty() { Duration::ZERO } else { took };
            Some(counts)
        })
    }

    /// Releases the entries before `pass.at`, which need no write. `lost` of their frames were in a hole.
    pub(crate) fn release(&self, pass: &Pass, lost: u64) {
        self.with(|flow| {
            self.backlog.node.count_drops(flow, lost);
            release(flow, pass, pass.at.clone(), BatchCounts::default(), lost == 0)
        });
    }
}

fn release(flow: &mut FlowBacklog, pass: &Pass, through: Bookmark, counts: BatchCounts, is_stored: bool) -> Option<()> {
    flow.writer.as_mut()?.fetched = pass.at.offset.since(through.offset).bytes;
    let stretch = flow.stretches.iter_mut().find(|stretch| stretch.key == pass.key)?;
    let Some(holding) = &mut flow.holding else {
        stretch.advance(through);
        return None;
    };
    holding.advance(stretch, through, Released { counts, is_stored, is_late: pass.is_late });
    flow.update_inherited_stretches();
    Some(())
}

impl Holding {
    /// Releases the entries before `through`.
    fn advance(&mut self, stretch: &mut Stretch, through: Bookmark, released: Released) {
        if stretch.key.reader.same_owner(self.token) {
            return stretch.advance(through);
        }
        let (from, unaccounted) = (stretch.state.head.clone(), stretch.unaccounted());
        stretch.advance(through);
        if !stretch.is_requested() {
            self.note_inherited(stretch, &from, unaccounted.saturating_sub(stretch.unaccounted()), released);
        }
        if stretch.is_empty() {
            self.inherited = Some(Box::new((stretch.key.reader, stretch.state.head.clone())));
        }
    }
}

impl BatchCounts {
    pub(crate) fn add_to(self, gauge: &Gauge) {
        let counters = [&gauge.committed, &gauge.rejected, &gauge.repeated, &gauge.filtered];
        for (counter, count) in counters.into_iter().zip([self.rows, self.rejected, self.repeated, self.filtered]) {
            if count > 0 {
                counter.fetch_add(count, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for Drain {
    fn drop(&mut self) {
        self.with(|flow| {
            flow.has_failed_write |= flow.writer.take()?.writing_since.is_some();
            Some(())
        });
    }
}
