//! Classifies each record of a message as a row to store, a duplicate, a filtered record or a rejected record.

use std::cell::Cell;

use tenure_document::flow::spec::{Sink, Spec};
use tenure_flow_rules::symptom::SymptomKind;

use super::{
    Decoded, Mark, SelectedRange,
    enclosing::EnclosingValues,
    expansion::Expansion,
    format::{Content, Record},
    history::context_of,
    message::Message,
    monitors::Monitors,
    ndjson::Read,
    novelty::{Novelty, RepeatClassifier},
    observer::Observer,
    paging::{MorePages, PageContent, has_array_of_records},
    raw::ListedElements,
    row::RowReader,
    scan::Raw,
    steps::{Path, Stop},
    strays::StrayDetector,
};
use crate::{
    record::{Batch, Position, Rejected, Rows},
    stored_error::debug_assert_codec_error,
};

/// Base memory limit for the rows of one message. The limit grows by [`ROW_BYTES_PER_BYTE`] for each byte of the
/// message.
///
/// Without a limit, a small message could fill a node's memory, because each column holds its own copy of a value. In
/// particular, a column whose pointer starts with `^/` copies one value of the message into every row.
const MAX_MESSAGE_ROW_BYTES: usize = 32 * 1024 * 1024;
const ROW_BYTES_PER_BYTE: usize = 3;
const NO_LATER_STEP: &str = "the message has no records, because no element has the field of a later `each` step";

/// Returns the memory limit for the rows of a message.
#[inline]
pub(super) fn max_message_row_bytes(text: &str) -> usize {
    MAX_MESSAGE_ROW_BYTES + ROW_BYTES_PER_BYTE * text.len()
}

/// What the positions of a flow's earlier records say about the next one.
#[derive(Debug)]
pub(super) struct SeenPositions {
    pub(super) strays: StrayDetector,
    /// The latest position, or an empty position if none has been seen yet. It is only tracked if the codec has a
    /// `where` filter and the positions have no declared order.
    latest: Option<Position>,
    /// Present while the page of a backfill is decoded.
    pub(super) range: Option<Box<SelectedRange>>,
}

/// Classifies the records of one flow.
#[derive(Debug)]
pub(super) struct Records {
    pub(super) rows: RowReader,
    /// Present only if the codec has the `each` setting.
    envelope: Option<Box<Envelope>>,
    /// Present only if the source reads pages.
    pub(super) pages: Option<Box<MorePages>>,
    pub(super) repeats: Box<RepeatClassifier>,
    /// Present only if each record is expected to have a position.
    pub(super) positions: Option<Box<SeenPositions>>,
    pub(super) observer: Observer,
    pub(super) monitors: Box<Monitors>,
    /// Maximum size in bytes of one record in a message that contains an array of records.
    max_record: u32,
    /// Whether the source is `ingest`. If so, a message that contains no records is stored as a rejected record instead
    /// of being filtered out. This is because a successful ingest response tells the sender that the entire body was
    /// kept.
    is_ingest: bool,
    /// Whether the sink needs to know where each message ends, because it can store a position within a batch.
    pub(super) notes_message_ends: bool,
    /// The number of messages to decode before another [run](super::run) is tried.
    pub(super) run_backoff: u8,
}

/// The state of a flow whose messages contain several records.
#[derive(Debug)]
struct Envelope {
    values: EnclosingValues,
    /// Whether a cursor has been stored or received. From then on, a message without one is merely the last page.
    has_had_cursor: bool,
    /// Whether the messages are HTTP responses.
    is_response: bool,
    /// Present while a message is decoded for a viewer of raw records.
    listed: Option<Box<ListedElements>>,
}

/// Whether the later steps of `each` have found their fields in a message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LaterSteps {
    Found,
    /// No element has the field of a step, so nothing is stored.
    Missing,
    /// In addition, another field seems to have the records.
    Renamed,
}

/// The state of the message being decoded.
struct Reading<'b, 't> {
    batch: &'b mut Batch,
    decoded: Decoded,
    /// Maximum bytes of memory that the batch's rows may use. Each rejected record of this message lowers the limit by
    /// its size.
    max_weight: usize,
    /// Present if the entire message is to be rejected.
    stop: Option<Stop>,
    /// The last position found in the message's records.
    last_mark: Option<Mark<'t>>,
    /// A hash of the values that all records of this message share. It lets duplicate detection tell apart identical
    /// records from different messages.
    context: u64,
    /// Whether a record without a position suggests that the codec's `position` is wrong.
    expects_position: bool,
    /// Whether the message has an array of records. `None` if it must not count as a page at all.
    is_page: Option<bool>,
    has_cursor: bool,
    /// The index of the current record in its array or object.
    index: Option<u32>,
}

impl Records {
    pub(super) fn new(spec: &Spec, stored: Option<Position>) -> Records {
        let rows = RowReader::new(spec);
        let repeats = RepeatClassifier::new(spec, stored.clone());
        let filters = spec.filters_records();
        let has_sessions = spec.codec.position().is_some_and(|position| position.session().is_some());
        let positions = rows.has_positions().then(|| {
            Box::new(SeenPositions {
                strays: StrayDetector::new(stored.as_ref(), has_sessions, repeats.order.is_some()),
                latest: (filters && repeats.order.is_none()).then(|| stored.clone().unwrap_or_default()),
                range: None,
            })
        });
        Records {
            envelope: rows.plan.each.as_ref().map(|_| {
                Box::new(Envelope {
                    values: EnclosingValues::default(),
                    has_had_cursor: stored.is_some(),
                    is_response: spec.source.capabilities().reads_bodies,
                    listed: None,
                })
            }),
            pages: MorePages::of(spec),
            monitors: Monitors::new(spec, stored.as_ref()),
            rows,
            repeats,
            positions,
            observer: Observer::default(),
            max_record: spec.codec.max_record(),
            is_ingest: spec.source.capabilities().is_pushed,
            notes_message_ends: matches!(spec.sink, Sink::Serve(_))
                || matches!(&spec.sink, Sink::Http(http) if http.sends_single_records()),
            run_backoff: 0,
        }
    }

    /// Decodes one line or message into the batch.
    pub(super) fn message(&mut self, text: &str, batch: &mut Batch) -> Decoded {
        let (extent, rejected) = (batch.rows.extent(), batch.rejected.len());
        let limit = max_message_row_bytes(text);
        self.run_backoff = self.run_backoff.saturating_sub(1);
        let max_weight = batch.rows.weight() + limit;
        let expanded = self.rows.plan.each.as_ref().map(|each| each.expand(text));
        let json = expanded.as_deref().unwrap_or(text);
        let mut reading = Reading {
            batch,
            decoded: Decoded::default(),
            max_weight,
            stop: None,
            last_mark: None,
            context: 0,
            expects_position: self.rows.has_positions(),
            is_page: Some(false),
            has_cursor: false,
            index: None,
        };
        match self.envelope.take() {
            Some(mut envelope) => {
                self.elements(&mut envelope, json, limit, &mut reading);
                self.envelope = Some(envelope);
                if reading.decoded.rows > 0 {
                    self.monitors.note_message(json);
                }
            }
            None => {
                if self.needs_branch_identity() {
                    self.identify_branches(&mut None, &Path::new(text, &Cell::new(0), &[]), limit);
                }
                let novelty = self.record(text, None, true, &mut reading);
                self.rows.note_record(&mut reading.batch.rows, extent);
                if !self.rows.plan.branches.is_empty() {
                    self.branches_of_message(text, novelty, limit, &mut reading);
                }
            }
        }
        let Reading { batch, mut decoded, stop, mut last_mark, expects_position, is_page, has_cursor, .. } = reading;
        let must_read_again = self.repeats.order.as_ref().is_some_and(|repeats| repeats.must_read_again());
        let needs_search = self.repeats.needs_search();
        if stop.is_some() || must_read_again || needs_search {
            batch.rows.truncate(extent);
            batch.rejected.truncate(rejected);
            batch.rejected.shrink_to_fit();
            self.repeats.order.iter_mut().for_each(|repeats| repeats.cancel_message());
            self.repeats.merge.iter_mut().for_each(|merge| merge.rewind());
            if self.take_elements().is_some() {
                self.list_elements();
            }
        }
        if needs_search {
            return Decoded::default();
        }
        if must_read_again {
            return self.message(text, batch);
        }
        match stop {
            Some(Stop::TooHeavy) => {
                let error = format!(
                    "the rows of this message would use more than {} MiB; send smaller messages, or copy less \
                     into each row",
                    limit >> 20
                );
                return self.unreadable(Rejected::new(error, text.as_bytes()), batch);
            }
            Some(Stop::Shape(error)) => return self.unreadable(Rejected::valid(error, text.as_bytes()), batch),
            None => self.rows.annotate(&mut batch.rejected[rejected..]),
        }
        if let (Some(pages), Some(is_page)) = (&mut self.pages, is_page) {
            let has_records = decoded.records() > decoded.repeated;
            pages.note(json, PageContent { is_page: is_page || last_mark.is_some(), has_records, has_cursor });
            last_mark = pages.restart().or(last_mark);
        }
        decoded.has_moved = self.advance(last_mark.as_ref(), batch);
        if self.notes_message_ends && decoded.rows > 0 {
            batch.end_message(decoded.has_moved);
        }
        decoded.lacks_position = decoded.rows > 0 && last_mark.is_none() && expects_position;
        self.observe(text, last_mark.is_some(), decoded.rows + decoded.repeated > 0);
        decoded
    }

    /// Passes a decoded message to the observer. `has_records` is true if it had a new or a repeated record.
    pub(super) fn observe(&mut self, text: &str, has_position: bool, has_records: bool) {
        // Count the message as good only if at least one column reads a field of the record. Without such a column,
        // every line becomes a row, even an error message from the upstream. A stored row then proves nothing.
        let is_good = has_records && self.observer.symptom().is_none() && self.rows.has_fields();
        self.observer.message(text.as_bytes(), has_position, is_good);
    }

    pub(super) fn note_latest(&mut self, mark: &Mark<'_>) {
        self.positions.iter_mut().flat_map(|seen| &mut seen.latest).for_each(|latest| latest.set(&mark.text));
    }

    /// Adds a row without values from a record. It shows nothing about the feed's format, so no monitor sees it.
    pub(super) fn tombstone(&mut self, batch: &mut Batch) -> Decoded {
        let max_weight = batch.rows.weight() + MAX_MESSAGE_ROW_BYTES;
        if let Err(error) = self.rows.read_tombstone(&mut batch.rows, max_weight) {
            batch.rows.pop();
            return self.unreadable(Rejected::valid(error, b""), batch);
        }
        if self.notes_message_ends {
            batch.end_message(false);
        }
        Decoded { rows: 1, ..Decoded::default() }
    }

    /// Filters out a message that lacks the codec's `prefix`.
    pub(super) fn lacks_prefix(&mut self, text: &str) -> Decoded {
        self.observer.note_symptom(SymptomKind::Filtered, text.as_bytes());
        self.observer.message(text.as_bytes(), false, false);
        Decoded::FILTERED
    }

    /// Starts an empty list for the records of the next message, if the codec has the `each` setting.
    pub(super) fn list_elements(&mut self) {
        if let Some(envelope) = &mut self.envelope {
            envelope.listed = Some(Box::default());
        }
    }

    /// Ends the list that [`Records::list_elements`] has started, and returns it.
    pub(super) fn take_elements(&mut self) -> Option<Box<ListedElements>> {
        self.envelope.as_mut()?.listed.take()
    }

    /// Adds a message without any readable record to the batch's rejected records.
    pub(super) fn unreadable(&mut self, mut rejected: Rejected, batch: &mut Batch) -> Decoded {
        self.rows.annotate(std::slice::from_mut(&mut rejected));
        self.observer.message(&rejected.raw, false, false);
        self.monitors.note_unread(&self.rows, 1);
        debug_assert_codec_error(&rejected.error);
        batch.rejected.push(rejected);
        Decoded::REJECTED
    }

    /// Applies a position that arrived without a record.
    pub(super) fn position(&mut self, mark: &Mark<'_>, batch: &mut Batch) -> Decoded {
        self.monitors.opening.iter_mut().for_each(|opening| opening.note(mark));
        self.repeats.order.iter_mut().for_each(|repeats| repeats.pass(mark));
        Decoded { has_moved: self.advance(Some(mark), batch), ..Decoded::default() }
    }

    /// Updates the batch's position at the end of a message. Returns true if the message had a new position.
    pub(super) fn advance(&mut self, last: Option<&Mark<'_>>, batch: &mut Batch) -> bool {
        let position = match &mut self.repeats.order {
            Some(repeats) => repeats.end_message().map(|position| &*position.0),
            None => last.map(|mark| &*mark.text),
        };
        position.map(|position| batch.position.get_or_insert_default().set(position)).is_some()
    }

    fn elements<'t>(&mut self, envelope: &mut Envelope, text: &'t str, limit: usize, reading: &mut Reading<'_, 't>) {
        let plan = self.rows.plan.clone();
        let Some(each) = &plan.each else { return };
        let around = &mut envelope.values.rows;
        let (message, cursor) = match each.read(text, around, limit).and_then(|it| Ok((each.cursor(&it)?, it))) {
            Ok((_, message))
                if self
                    .pages
                    .as_ref()
                    .is_some_and(|pages| pages.is_not_a_page(message.position.map(|raw| raw.text))) =>
            {
                reading.is_page = None;
                let error = "the message has no records in an array at the codec's `each`, so it is not a page";
                return reading.reject(Rejected::valid(error, text.as_bytes()));
            }
            Ok((cursor, message)) => (message, cursor.or_else(|| self.pages.as_mut()?.take_link())),
            Err(error) => {
                reading.stop = (around.weight() > limit).then_some(Stop::TooHeavy);
                self.monitors.note_unread(&self.rows, 1);
                return reading.reject(Rejected::new(error, text.as_bytes()));
            }
        };
        let (has_array, has_cursor) = (message.position.is_some_and(|raw| raw.text != "null"), cursor.is_some());
        if !has_array && message.is_wanted {
            reading.stop = each.steps.hidden_records(0, text).map(Stop::Shape);
            if reading.stop.is_some() {
                return;
            }
            // Storing the cursor of a page whose records were not found would skip those records for good.
            if has_cursor && has_array_of_records(text) {
                reading.is_page = None;
                let error = "the message has no records in the field that the codec's `each` setting points to, but \
                    has an array elsewhere; its cursor is not stored until `each` is corrected";
                return reading.reject(Rejected::valid(error, text.as_bytes()));
            }
        }
        let is_first_cursor = has_cursor && !envelope.has_had_cursor;
        reading.expects_position |= each.lacks_cursor(&message) && !envelope.has_had_cursor && !has_cursor;
        (reading.is_page, reading.has_cursor) = (Some(has_array), has_cursor);
        // A message's rows and its position always go into the same batch, so the cursor cannot be stored first.
        if let Some(cursor) = cursor {
            self.monitors.opening.iter_mut().for_each(|opening| opening.note(&cursor));
            reading.last_mark = Some(cursor);
        }
        match message {
            Read { position: Some(first), is_wanted, .. } if has_array => {
                match self.walk(each, (text, first), is_wanted, envelope, limit, reading) {
                    Ok(LaterSteps::Found) => (),
                    // An element may lack a field, but it takes an earlier page to show that the steps are right.
                    Ok(_) if is_wanted && (is_first_cursor || self.is_ingest) => {
                        reading.stop = Some(Stop::Shape(NO_LATER_STEP.to_owned()));
                    }
                    // The cursor advances, because the other field may rightly be ignored, and the page may never change.
                    Ok(LaterSteps::Renamed) if has_cursor && envelope.is_response => {
                        let error = "the message has no records, because no element has the field of a later `each` \
                            step, but one has a similar array; if the upstream has renamed the field, correct `each` \
                            and replay this page";
                        reading.reject(Rejected::valid(error, text.as_bytes()));
                    }
                    Ok(_) => {
                        reading.decoded.filtered = reading.decoded.filtered.max(1);
                        let symptom = if is_wanted { SymptomKind::NoArray } else { SymptomKind::Filtered };
                        self.observer.note_symptom(symptom, text.as_bytes());
                    }
                    Err(Stop::Shape(_)) if !is_wanted => reading.decoded.filtered += 1,
                    Err(stop) => reading.stop = Some(stop),
                }
            }
            // Some APIs leave out the array of an empty page.
            Read { is_wanted: true, .. } if has_cursor && !self.is_ingest => self.observer.array_found(),
            Read { is_wanted: true, position, .. } => {
                if self.is_ingest {
                    let error = "the message has no records in the field that the codec's `each` setting points to";
                    return reading.reject(Rejected::valid(error, text.as_bytes()));
                }
                reading.decoded.filtered += usize::from(position.is_none());
                self.observer.note_symptom(SymptomKind::NoArray, text.as_bytes());
            }
            Read { .. } => {
                reading.decoded.filtered += 1;
                self.observer.note_symptom(SymptomKind::Filtered, text.as_bytes());
            }
        }
        envelope.has_had_cursor |= has_cursor && reading.stop.is_none();
    }

    /// Decodes the records of a message, in which the first step has found the value `first`.
    fn walk<'t>(
        &mut self,
        each: &Message,
        (text, first): (&'t str, Raw<'t>),
        is_wanted: bool,
        Envelope { values, listed, .. }: &mut Envelope,
        limit: usize,
        reading: &mut Reading<'_, 't>,
    ) -> Result<LaterSteps, Stop> {
        values.reset();
        reading.context = context_of(&values.rows);
        let (mut expansion, last_id) = (Expansion::new(&self.rows, text, limit), Cell::new(0));
        expansion.evidence = self.monitors.siblings().next_evidence();
        let (mut path, mut has_records) = (Path::new(text, &last_id, &[]), false);
        let mut for_identity = None;
        each.steps.walk_from(Some(first), &mut path, &mut |path| {
            if !std::mem::replace(&mut has_records, true) {
                self.observer.array_found();
            }
            if is_wanted && expansion.update(each, values, path)? {
                reading.context = context_of(&values.rows);
            }
            let (record, is_wanted) = (path.last().text, is_wanted && values.is_wanted());
            let since = (reading.batch.rows.extent(), reading.batch.rejected.len());
            reading.index = Some(path.last().index);
            let novelty = if record.len() <= self.max_record as usize {
                if self.needs_branch_identity() {
                    self.identify_branches(&mut for_identity, path, limit);
                }
                self.record(record, is_wanted.then_some(&values.rows), is_wanted, reading)
            } else {
                self.monitors.note_unnumbered(1);
                reading.reject(Rejected::too_long(record.as_bytes(), record.len() as u64, "max_line"));
                None
            };
            reading.max_weight += expansion.note_record(&self.rows, None, path, since, reading.batch);
            if !self.rows.plan.branches.is_empty() {
                self.branches(&mut expansion, path, novelty, reading);
            }
            listed.iter_mut().for_each(|listed| listed.push(path, reading.decoded));
            reading.stop.take().map_or(Ok(()), Err)
        })?;
        let is_found = (path.has_arrived || !path.has_missed) && !reading.lacks_branches(&expansion);
        if is_found && !has_records {
            self.observer.array_found();
        }
        if is_wanted {
            expansion.evidence.note(&self.rows.plan, (each, None), &path);
            self.monitors.siblings().learn(expansion.evidence);
            self.observer.note_steps(expansion.evidence, text.as_bytes());
        }
        Ok(match (is_found, expansion.evidence.renamed()) {
            (true, _) => LaterSteps::Found,
            (false, 0) => LaterSteps::Missing,
            (false, _) => LaterSteps::Renamed,
        })
    }

    #[inline]
    fn needs_branch_identity(&self) -> bool {
        self.repeats.merge.is_some() && !self.rows.plan.branches.is_empty()
    }

    /// Decodes the records within the one at the end of `path` in advance, because they are part of its identity.
    #[inline(never)]
    fn identify_branches(&mut self, expansion: &mut Option<Expansion>, path: &Path<'_, '_>, limit: usize) {
        let expansion = expansion.get_or_insert_with(|| Expansion::new(&self.rows, path.elements[0].text, limit));
        let (mut batch, mut max_weight) = (Batch::default(), limit);
        // An error occurs again when the records are decoded for the sink.
        let _error = expansion.read_branches(&self.rows, path, (&mut batch, &mut max_weight), &mut |_, _| ());
        self.repeats.merge.iter_mut().for_each(|merge| merge.note_branches(&batch));
    }

    #[inline(never)]
    fn branches_of_message(&mut self, text: &str, new: Option<NewRecord>, limit: usize, reading: &mut Reading<'_, '_>) {
        let (mut expansion, last_id) = (Expansion::new(&self.rows, text, limit), Cell::new(0));
        expansion.evidence = self.monitors.siblings().next_evidence();
        self.branches(&mut expansion, &Path::new(text, &last_id, &[]), new, reading);
        self.monitors.siblings().learn(expansion.evidence);
        self.observer.note_steps(expansion.evidence, text.as_bytes());
        if reading.lacks_branches(&expansion) {
            self.observer.note_symptom(SymptomKind::NoArray, text.as_bytes());
            reading.stop = reading.stop.take().or(self.is_ingest.then(|| Stop::Shape(NO_LATER_STEP.to_owned())));
        }
    }

    /// Adds the records within the one at the end of `path`. They are stored only if that record is `new`.
    fn branches(
        &mut self,
        expansion: &mut Expansion,
        path: &Path<'_, '_>,
        new: Option<NewRecord>,
        reading: &mut Reading<'_, '_>,
    ) {
        let Some(NewRecord { has_row, is_late }) = new.filter(|_| reading.stop.is_none()) else { return };
        let (reader, monitors) = (&self.rows, &mut self.monitors);
        let mut note_row = |text: &str, rows: &Rows| monitors.note_columns(reader, text, rows);
        match expansion.read_branches(reader, path, (reading.batch, &mut reading.max_weight), &mut note_row) {
            Ok(inner) if inner.records() == 0 => reading.decoded.filtered += usize::from(!has_row),
            Ok(inner) => {
                reading.decoded += Decoded { late: if is_late { inner.rows } else { 0 }, ..inner };
                if !has_row {
                    self.observer.good_record();
                }
            }
            Err(stop) => reading.stop = Some(stop),
        }
    }

    /// Decodes one record. `is_wanted` is false if the codec's `where` filter excludes the record's whole message.
    fn record<'t>(
        &mut self,
        text: &'t str,
        around: Option<&Rows>,
        is_wanted: bool,
        reading: &mut Reading<'_, 't>,
    ) -> Option<NewRecord> {
        let Record { mut mark, content } = self.rows.read(text, around, &mut reading.batch.rows, reading.max_weight);
        if reading.batch.rows.weight() > reading.max_weight {
            reading.stop = Some(Stop::TooHeavy);
            return None;
        }
        let mut is_kept = is_wanted && !matches!(content, Content::Filtered);
        let stray = mark.take_if(|mark| match self.positions.as_deref_mut() {
            Some(SeenPositions { range: Some(range), .. }) => {
                is_kept &= range.admits(&mark.text);
                false
            }
            seen => seen.is_some_and(|seen| seen.strays.is_stray(mark, is_kept)),
        });
        if let (Some(opening), Some(mark)) = (&mut self.monitors.opening, &mark) {
            opening.note(mark);
        }
        match (&mark, &content) {
            (Some(mark), _) => self.monitors.note_position(mark, is_kept),
            (None, Content::Invalid(_)) => self.monitors.note_unnumbered(1),
            (None, _) => (),
        }
        let new = if !is_kept {
            self.repeats.order.iter_mut().zip(&mark).for_each(|(repeats, mark)| repeats.pass(mark));
            self.observer.note_symptom(SymptomKind::Filtered, text.as_bytes());
            reading.decoded.filtered += 1;
            reading.batch.rows.pop();
            let latest = self.positions.as_ref().and_then(|seen| seen.latest.as_ref());
            if latest.zip(mark.as_ref()).is_some_and(|(latest, mark)| !mark.may_follow(latest)) {
                return None;
            }
            None
        } else {
            self.wanted(text, mark.as_ref(), stray.as_ref(), content, reading)
        };
        if let Some(mark) = mark {
            self.note_latest(&mark);
            reading.last_mark = Some(mark);
        }
        new
    }

    /// Classifies a record that passed the filter. `stray` is a value that the record has in place of a position.
    fn wanted(
        &mut self,
        text: &str,
        mark: Option<&Mark<'_>>,
        stray: Option<&Mark<'_>>,
        content: Content,
        reading: &mut Reading<'_, '_>,
    ) -> Option<NewRecord> {
        let novelty = if self.repeats.merge.is_none() {
            self.repeats.classify((text, reading.context), mark, stray)
        } else {
            let rows = &reading.batch.rows;
            let row = matches!(content, Content::Row | Content::Enclosing).then(|| rows.row(rows.len() - 1));
            self.repeats.classify_merged((text, reading.context), mark, stray, row)
        };
        if let Some(mark) = mark {
            let order = self.repeats.order.as_deref();
            reading.decoded.behind += usize::from(order.is_some_and(|order| order.is_going_back()));
            self.monitors.opening.iter_mut().for_each(|opening| opening.note_record(mark, order));
        }
        let error = match (novelty, content) {
            (Novelty::Repeat, content) => {
                if matches!(content, Content::Row | Content::Enclosing) {
                    self.observer.good_record();
                }
                reading.decoded.repeated += 1;
                reading.batch.rows.pop();
                return None;
            }
            (_, Content::Invalid(error)) => error,
            (Novelty::Doubtful(doubt), _) => self.repeats.error(doubt, mark),
            (Novelty::New { is_late }, content) => {
                let has_row = !matches!(content, Content::Enclosing);
                match (mark, content) {
                    (None, _) if reading.expects_position => {
                        self.observer.note_symptom(SymptomKind::NoPosition, text.as_bytes())
                    }
                    (_, Content::NullRow) => self.observer.note_symptom(SymptomKind::NullRow, text.as_bytes()),
                    (_, Content::Enclosing) => (),
                    _ => self.observer.good_record(),
                }
                self.monitors.note_row(&self.rows, text, &reading.batch.rows);
                if !has_row {
                    reading.batch.rows.pop();
                    return Some(NewRecord { has_row, is_late });
                }
                if self.rows.keeps_originals {
                    reading.batch.rows.keep_original(text, reading.index);
                    reading.max_weight += text.len();
                }
                reading.decoded.rows += 1;
                reading.decoded.late += usize::from(is_late);
                return Some(NewRecord { has_row, is_late });
            }
        };
        reading.batch.rows.pop();
        reading.reject(Rejected::valid(error, text.as_bytes()));
        None
    }
}

/// A record that is neither filtered out, nor repeated, nor rejected.
#[derive(Clone, Copy)]
struct NewRecord {
    /// False if the record only contains the records of tables that have their own `each`.
    has_row: bool,
    is_late: bool,
}

impl Reading<'_, '_> {
    /// True if nothing of the message is stored, because it lacks the fields of the tables that have their own `each`.
    fn lacks_branches(&self, expansion: &Expansion) -> bool {
        expansion.lacks_branches() && self.decoded.records() == self.decoded.filtered
    }

    fn reject(&mut self, rejected: Rejected) {
        let rejected = rejected.at_index(self.index);
        self.max_weight = self.max_weight.saturating_sub(rejected.weight());
        if self.batch.rows.weight() > self.max_weight {
            self.stop = Some(Stop::TooHeavy);
        }
        debug_assert_codec_error(&rejected.error);
        self.batch.rejected.push(rejected);
        self.decoded.rejected += 1;
    }
}
