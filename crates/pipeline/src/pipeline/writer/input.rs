//! How a reader supplies its writer. The next batch and the decoder are the writer's own.

use std::sync::atomic::Ordering;

use tenure_codec::{
    decoder::{
        Arrival, ConnectionContext, ConnectionMerge, Decoded, DecodedRun, FrameDecoder, FrameEvidence, MIN_RUN_BYTES,
        MessageMetadata, loss_record,
    },
    record::{
        Position,
        tap::{RawRecord, RecordOutcome},
    },
};
use tenure_connector::source::SourceSecrets;
use tenure_document::{flow::Spec, moment::Moment};
use tenure_flow_rules::{backlog::DELAY_THRESHOLD, broker::BrokerLoss, gap::ConnectionEnd, supervisor::PageOutcome};

use super::{FeedStage, Parts, Writer, intake::report_raw};
use crate::{
    backlog::Pass,
    entries::{BrokerEntry, FeedEntry},
};

/// The next batch.
pub(in crate::pipeline) struct NextBatch<'a> {
    pub(in crate::pipeline) rows: usize,
    pub(in crate::pipeline) rejected: usize,
    pub(in crate::pipeline) position: Option<&'a Position>,
}

impl Writer {
    /// True if the next batch takes no more entries.
    pub(in crate::pipeline) fn is_full(&self) -> bool {
        self.intake.is_full()
    }

    /// True if the node has enough memory for entries that wait in the reader.
    pub(in crate::pipeline) fn may_read_ahead(&self) -> bool {
        self.intake.share.may_read_ahead()
    }

    pub(in crate::pipeline) fn next_batch(&self) -> NextBatch<'_> {
        let batch = &self.intake.pending;
        NextBatch { rows: batch.rows.len(), rejected: batch.rejected.len(), position: batch.position.as_ref() }
    }

    /// True if the decoded entries have left nothing besides the write in flight.
    pub(in crate::pipeline) fn has_submitted_all(&self) -> bool {
        self.intake.pending.is_empty()
    }

    /// True if any decoded record will not be stored.
    pub(in crate::pipeline) fn has_discarded(&self) -> bool {
        self.intake.has_discarded
    }

    /// Sets the secrets that are hidden in rejected records and in errors.
    pub(in crate::pipeline) fn use_secrets(&mut self, secrets: &Option<SourceSecrets>) {
        self.intake.secrets.clone_from(secrets);
    }

    /// Notes that the flow's secrets could not be read.
    pub(in crate::pipeline) fn lack_secrets(&mut self) {
        self.intake.has_unknown_secrets = true;
    }

    pub(in crate::pipeline) fn without_secrets(&self, text: String) -> String {
        self.intake.without_secrets(text)
    }

    /// True if each chunk must be preceded by a [`FeedEntry::Arrival`].
    pub(in crate::pipeline) fn wants_arrival(&self) -> bool {
        self.intake.decoder.wants_arrival()
    }

    /// Returns what another writer needs to decode the connection's next entries.
    pub(in crate::pipeline) fn context(&self) -> ConnectionContext {
        self.intake.decoder.context()
    }

    /// Continues a connection of which another writer has decoded the start.
    pub(in crate::pipeline) fn resume(&mut self, context: &ConnectionContext) {
        self.intake.decoder.resume(context);
    }

    /// Decodes an entry into the next batch. Pass the sum of the results to [`Writer::note_direct`] or
    /// [`Writer::note_waited`].
    #[inline]
    pub(in crate::pipeline) fn decode(&mut self, entry: &FeedEntry<'_>, parts: &Parts) -> Decoded {
        self.intake.decode(entry, parts)
    }

    /// True if [`Writer::decode_run`] may be called for input of this size.
    #[inline]
    pub(in crate::pipeline) fn accepts_run(&self, bytes: usize, parts: &Parts) -> bool {
        bytes >= MIN_RUN_BYTES && self.intake.accepts_run(parts)
    }

    /// Like [`Writer::decode`] for as many of `frames` as are ordinary records, and fit into the next batch.
    pub(in crate::pipeline) fn decode_run<'t>(
        &mut self,
        mut frames: impl Iterator<Item = (&'t str, usize)>,
        bytes: usize,
    ) -> DecodedRun {
        self.intake.decode_run(&mut frames, bytes)
    }

    /// Like [`Writer::decode`], with what the log shows about the entry. If `keeps_position`, it does not move the position.
    #[inline]
    pub(in crate::pipeline) fn decode_waited(
        &mut self,
        entry: &FeedEntry<'_>,
        evidence: FrameEvidence,
        keeps_position: bool,
        parts: &Parts,
    ) -> Decoded {
        let position = keeps_position.then(|| self.intake.pending.position.clone());
        self.intake.decoder.set_evidence(evidence);
        let decoded = self.intake.decode(entry, parts);
        position.into_iter().for_each(|position| self.intake.pending.position = position);
        decoded
    }

    /// See [`FrameDecoder::needs_search`].
    pub(in crate::pipeline) fn needs_search(&self) -> bool {
        self.intake.decoder.needs_search()
    }

    /// Returns a decoder that searches the next entries for the last stored record. `spec` is their document.
    pub(in crate::pipeline) fn scout(&self, spec: &Spec) -> FrameDecoder {
        self.intake.decoder.scout(spec, self.intake.decoder.highest_position().cloned())
    }

    /// See [`FrameDecoder::first_new_position`].
    pub(in crate::pipeline) fn first_new_position(&self) -> Option<&Position> {
        self.intake.decoder.first_new_position()
    }

    /// Removes the position from the next batch.
    pub(in crate::pipeline) fn take_position(&mut self) -> Option<Position> {
        self.intake.pending.position.take()
    }

    /// Returns the state that recognises another connection's records, if the flow has `continuity`.
    pub(in crate::pipeline) fn merge(&mut self) -> Option<&mut ConnectionMerge> {
        self.intake.decoder.merge()
    }

    /// True if the records are compared with another connection's, and the highest of them has the sink's position.
    pub(in crate::pipeline) fn has_matched_stored_position(&mut self) -> bool {
        self.merge().is_some() && self.position().is_some_and(|it| self.intake.decoder.highest_position() == Some(it))
    }

    /// Accounts for entries that come straight from the source. `queued_bytes` of further ones wait in the reader.
    pub(in crate::pipeline) fn note_direct(&mut self, decoded: Decoded, queued_bytes: usize, parts: &Parts) {
        self.intake.set_queued_bytes(queued_bytes);
        self.backfill.iter_mut().for_each(|link| link.note_decoded(parts.world.unix_micros(), parts.world.now()));
        self.count(decoded, parts);
    }

    fn count(&mut self, decoded: Decoded, parts: &Parts) {
        self.intake.observe(decoded, parts);
        parts.gauge.repeated.fetch_add(decoded.repeated as u64, Ordering::Relaxed);
        parts.gauge.filtered.fetch_add(decoded.filtered as u64, Ordering::Relaxed);
    }

    /// Accounts for entries that the log may pass on again, and whose repeated and filtered records it therefore counts
    /// itself. The last one `arrived` at this wall-clock time.
    pub(in crate::pipeline) fn note_waited(&mut self, decoded: Decoded, arrived: i64, parts: &Parts) {
        self.intake.observe(decoded, parts);
        if let Some(link) = self.backfill.as_mut().filter(|_| decoded.records() > 0) {
            link.note_decoded(arrived, parts.world.now());
        }
        // A pause between decoded records is not a silence of the feed if the records have been waiting.
        let has_waited = || parts.world.unix_micros().abs_diff(arrived) > DELAY_THRESHOLD.as_micros() as u64;
        self.intake.activity.silence.take_if(|_| has_waited());
    }

    /// Prepares for the entries of a stretch. `is_first` is false if the writer has had another pass.
    pub(in crate::pipeline) fn begin_pass(
        &mut self,
        pass: &mut Pass,
        merge: Option<Box<ConnectionMerge>>,
        is_first: bool,
        parts: &Parts,
    ) {
        let intake = &mut self.intake;
        intake.follows_break |= !is_first || !pass.is_open;
        intake.decoder.resume(&pass.at.context);
        intake.decoder.set_merge(merge);
        pass.doubtful_position.take().into_iter().for_each(|position| intake.decoder.contest_from(position));
        intake.decode(&FeedEntry::Arrival(pass.at.arrived), parts);
        // An earlier reader's entries follow the stored position, and say nothing about the gap after that reader.
        if !pass.is_open {
            intake.decoder.collect_evidence(None);
        }
    }

    /// True if a live feed may have lost records between the stored position and the next batch.
    pub(in crate::pipeline) fn follows_break(&self) -> bool {
        self.intake.follows_break
    }

    pub(in crate::pipeline) fn note_break(&mut self) {
        self.intake.follows_break = true;
    }

    /// Starts a message of a broker, or a request body. `arrived` returns the wall-clock time.
    pub(in crate::pipeline) fn start_message(
        &mut self,
        metadata: Option<&dyn MessageMetadata>,
        arrived: impl FnOnce() -> i64,
    ) {
        self.intake.decoder.start_message();
        if self.wants_arrival() {
            self.intake.decoder.arrive(Arrival { unix_micros: arrived(), metadata });
        }
    }

    /// Applies a [`FeedEntry::Broker`] that `arrived` at this wall-clock time.
    pub(in crate::pipeline) fn apply_broker_entry(&mut self, encoded: &[u8], arrived: i64, parts: &Parts) {
        match postcard::from_bytes(encoded) {
            Ok(BrokerEntry::Message(metadata)) => self.start_message(Some(&metadata), || arrived),
            Ok(BrokerEntry::Continued(metadata)) => {
                self.intake.decoder.arrive(Arrival { unix_micros: arrived, metadata: Some(&metadata) });
            }
            Ok(BrokerEntry::Position(text)) => self.set_position(Position(text.into()), false, parts),
            Ok(BrokerEntry::Lost(detail)) => {
                let loss = BrokerLoss { detail, count: None, position_before: None, position_after: None };
                self.add_notice(&loss, parts);
                self.end_recovery(parts);
                parts.loss_report(self.seq).send(loss.into());
            }
            // The spool has checksums, so only a later release can have written this entry.
            Err(_) => (),
        }
    }

    /// Counts a message that the source has filtered out, such as a tombstone.
    pub(in crate::pipeline) fn filter_message(&mut self, bytes: &[u8], parts: &Parts) {
        if parts.gauge.wants_raw() {
            let redactor = self.intake.viewer_redactor();
            let bytes = if parts.spec.codec.redaction().is_some() { &[] } else { bytes };
            report_raw(&[RawRecord::new(bytes, RecordOutcome::Filtered)], 0, redactor.as_ref(), parts);
        }
        self.count(Decoded { filtered: 1, ..Decoded::default() }, parts);
    }

    /// Adds the row for a message that has only metadata.
    pub(in crate::pipeline) fn add_tombstone(&mut self, parts: &Parts) {
        let decoded = self.intake.decoder.tombstone(&mut self.intake.pending);
        self.intake.weigh(decoded, parts);
        self.count(decoded, parts);
    }

    /// Adds the notice of a loss, and reports the loss once that notice is committed.
    pub(in crate::pipeline) fn add_loss(&mut self, loss: &BrokerLoss, parts: &Parts) {
        self.add_notice(loss, parts);
        self.writes.change().losses.push((false, loss.clone()));
    }

    /// Adds the notice of a loss to the rejected records. The gap ledger is written after the commit, so only this
    /// notice is stored atomically with the position.
    fn add_notice(&mut self, loss: &BrokerLoss, parts: &Parts) {
        self.intake.pending.rejected.push(loss_record(loss));
        self.intake.weigh(Decoded::REJECTED, parts);
        self.count(Decoded::REJECTED, parts);
    }

    /// Stores the source's own position with the next batch. `has_rows` is true if rows were read on the way to it.
    pub(in crate::pipeline) fn set_position(&mut self, position: Position, has_rows: bool, parts: &Parts) {
        self.intake.pending.position = Some(position);
        self.intake.note_position(Decoded { has_moved: true, rows: has_rows.into(), ..Decoded::default() }, parts);
    }

    /// Notes the source's own position after the last message, if the sink can resume within a batch.
    pub(in crate::pipeline) fn set_end_position(&mut self, position: impl FnOnce() -> Option<Position>) {
        if let Some(end) = self.intake.pending.last_message_end().filter(|end| end.position.is_none()) {
            end.position = position();
            self.intake.other_bytes += end.position.as_ref().map_or(0, |position| position.0.len());
        }
    }

    /// Returns what the current response says about the next page.
    pub(in crate::pipeline) fn page(&self) -> PageOutcome {
        self.intake.decoder.page()
    }

    /// Notes that an HTTP response has ended normally, and that all of its entries are decoded.
    pub(in crate::pipeline) fn end_response(&mut self, parts: &Parts) {
        self.confirm_connection(FeedStage::ResponseComplete, parts);
        if !self.intake.decoder.is_behind() {
            parts.gauge.repeating.clear();
        }
    }

    /// Returns when the last record arrived, or 0.
    pub(in crate::pipeline) fn last_record(&self) -> Moment {
        self.intake.activity.last_record
    }

    /// Notes that a response has said that the records of the previous one are still current.
    pub(in crate::pipeline) fn confirm_records(&mut self, parts: &Parts) {
        self.intake.activity.last_record = parts.world.now();
        parts.gauge.last_record.store(self.last_record().0, Ordering::Relaxed);
    }

    /// Returns the time since which the feed counts as idle. Waiting for the sink does not count. A position that
    /// advances without a row is activity: a record was filtered out, or an event had an ID but no data.
    pub(in crate::pipeline) fn last_activity(&self, now: Moment) -> Moment {
        let activity = &self.intake.activity;
        let passed = activity.passed.as_ref().map_or(Moment(0), |passed| passed.0);
        if self.is_full() { now } else { activity.last_record.max(activity.idle_since).max(passed) }
    }

    /// Notes that the upstream has stopped responding, which it may have done right after its last activity.
    pub(in crate::pipeline) fn note_last_data(&self, parts: &Parts) {
        *parts.gauge.connection_end.lock() = Some(ConnectionEnd::Silent(self.last_activity(parts.world.now())));
    }
}
