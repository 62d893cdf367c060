//! Finds out whether an adopted reader has continued where the previous connection ended.

use tenure_flow_rules::{continuity::MAX_LAG_MS, gap::TakeoverEvidence};

use super::Feeder;
use crate::pipeline::{Parts, writer::Writer};

impl Feeder {
    /// True while the gap ledger waits for the result of a takeover.
    pub(in crate::pipeline::feed) fn is_comparing(&self) -> bool {
        self.takeover.is_some()
    }

    /// Returns what is known about the takeover of the flow's current reader, before any of its entries is decoded.
    pub(in crate::pipeline::feed) fn takeover_evidence(&self) -> Option<TakeoverEvidence> {
        self.takeover.as_ref().map(|takeover| TakeoverEvidence { token: takeover.key.reader, is_covered: false })
    }

    /// Notes that the reader has no connection any more, so that its takeover covers no gap.
    pub(in crate::pipeline::feed) fn abandon_takeover(&mut self) {
        if let Some(takeover) = &mut self.takeover {
            takeover.is_unbroken = false;
            self.drain.set_takeover(Some(**takeover));
        }
    }

    /// Passes the state of the takeover on to the gap ledger. Call this while the entries before `self.handled` are
    /// committed.
    pub(super) fn review_takeover(&mut self, writer: &mut Writer, parts: &Parts) {
        let Some(takeover) = self.takeover.as_deref_mut().filter(|_| self.search.is_none()) else { return };
        // A reader without entries has no pass.
        let pass = self.pass.as_ref().filter(|pass| pass.key == takeover.key);
        let matcher = writer.merge().filter(|_| pass.is_some()).and_then(|merge| merge.matcher());
        takeover.has_overlapped |= matcher.is_some_and(|matcher| matcher.has_overlapped());
        let is_behind = matcher.is_some_and(|matcher| matcher.lacks_since(takeover.complete_from).next().is_some());
        // A connection may be behind only for a moment.
        let has_waited = pass.is_some_and(|pass| pass.at.arrived / 1000 > takeover.at + MAX_LAG_MS);
        let is_stored = takeover.end.bytes == 0 || pass.is_some() && self.handled >= takeover.end;
        let (is_complete, token) = (is_stored && (!is_behind || has_waited), takeover.key.reader);
        let is_covered = is_stored && takeover.is_unbroken && takeover.has_overlapped && !is_behind;
        writer.note_takeover(TakeoverEvidence { token, is_covered }, is_complete, parts);
        self.takeover.take_if(|_| is_complete);
        self.drain.set_takeover(self.takeover.as_deref().copied());
    }
}
