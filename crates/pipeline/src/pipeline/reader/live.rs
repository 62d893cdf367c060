//! Reads a live feed into its backlog, or into the window of a warm reader. This reader reconnects by itself, and needs
//! neither a claim nor a writer. It also continues the connection of a feed that resumes, while that feed's sink fails.

mod continuity;
mod messages;
mod replies;
mod resuming;

use std::{
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use tenure_codec::record::Position;
use tenure_connector::{
    source::{Chunk, Ending, Opener, Source, SourceReport, SourceSecrets},
    world::World,
};
use tenure_document::{
    flow::{OnLeaseLoss, Reason, Spec, guarantees::sends_position, reason::Code},
    moment::Moment,
    token::Holder,
};
use tenure_flow_rules::{
    attempts::{Attempts, Delivered, NextAttempt, NextRequest},
    backlog::{BacklogAdmission, ReadPace},
    grant::Validity,
    reads::may_delay_reads,
    supervisor::INITIAL_BACKOFF,
};
use tracing::info;

pub use self::continuity::WarmUp;
use self::replies::ReplyMarks;
use super::{
    connection::{Connection, Step, Turn},
    destination::Destination,
    events::{EventSender, EventTracker},
    headers::HeaderMarker,
};
use crate::{
    backlog::{Appender, Appending, HeldBacklog},
    entries::{FeedEntry, split},
    pipeline::{Parts, writer::Writer},
};

/// How often a paused reader checks whether its backlog has room.
const PAUSE_INTERVAL: Duration = Duration::from_millis(50);
/// How long a reader gives a working writer to commit its records and report the end of the connection to the node.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::pipeline) struct LiveReader {
    spec: Arc<Spec>,
    opener: Arc<dyn Opener>,
    pub(super) world: Arc<dyn World>,
    pub(super) validity: Validity,
    pub(super) is_strict: bool,
    pub(super) appender: Destination,
    pub(super) connection: Connection,
    headers: HeaderMarker,
    /// Present if the flow has `continuity`.
    events: Option<Box<EventTracker>>,
    pub(super) secrets: Option<SourceSecrets>,
    outage: Option<Box<Outage>>,
    /// The number of frames on the current connection.
    frames: u64,
    last_frame: Moment,
    /// The wall-clock time of the latest bytes.
    arrived: i64,
    /// The number of bytes that no gauge has counted yet.
    pub(super) bytes: u64,
    /// What the sources have reported, and no gauge has received yet.
    pub(super) report: SourceReport,
    /// Whether the latest bytes have only continued a record.
    is_within_record: bool,
    seam: Seam,
    /// Present if the source replies to messages once they are stored.
    replies: Option<Box<ReplyMarks>>,
    /// Present if the feed resumes, and was connected when its write failed.
    pace: Option<Box<ReadPace>>,
}

/// How the reader's entries in the backlog follow the records in the sink. The next writer needs this for the gap ledger.
#[derive(Clone, Copy)]
pub(in crate::pipeline) struct Seam {
    /// Whether the backlog has everything since a time at which the gap ledger showed the flow as running.
    pub(in crate::pipeline) is_continuous: bool,
    /// Whether records may be missing between the stored position and the reader's next entry.
    pub(in crate::pipeline) follows_break: bool,
}

impl Seam {
    const BROKEN: Seam = Seam { is_continuous: false, follows_break: true };
}

/// The writer that is storing the reader's entries.
#[derive(Clone, Copy)]
pub(super) struct Consumer<'a> {
    pub(super) writer: &'a Writer,
    pub(super) parts: &'a Parts,
    /// Whether the writer has decoded all entries.
    pub(super) is_at_end: bool,
}

/// A time without a connection.
struct Outage {
    since: Moment,
    /// When the last data arrived, if the upstream has stopped responding without notice.
    last_data: Option<Moment>,
    reason: Reason,
    stage: OutageStage,
}

#[derive(Clone, Copy, PartialEq)]
enum OutageStage {
    /// A connection has just ended while the writer was collecting a file, and the next one is expected to work.
    Brief,
    /// Only the reader knows of the outage.
    Unrecorded,
    /// A pipeline has ended with this failure. The node decides when to retry, and records the gap.
    Reported,
    /// The ledger has a gap for the outage, and the reader retries by itself.
    Recorded,
}

impl Outage {
    fn has_gap(&self) -> bool {
        matches!(self.stage, OutageStage::Reported | OutageStage::Recorded)
    }
}

impl LiveReader {
    /// Creates a reader that connects after `delay`, or when a writer is ready.
    pub(super) fn new(
        backlog: HeldBacklog,
        Parts { spec, grant, opener, world, .. }: &Parts,
        delay: Duration,
    ) -> LiveReader {
        let appender = Destination::Backlog(Appender::new(backlog, grant, spec));
        let mut reader = LiveReader::unstarted(appender, spec, opener, world, &grant.validity, grant.holder);
        reader.is_strict = grant.on_lease_loss == OnLeaseLoss::Stop;
        reader.wait(delay);
        // The stored position tells a broker's source which retained messages the flow has already read.
        if spec.source.capabilities().keeps_position {
            reader.connection.step = Step::Waiting(Box::pin(std::future::pending()));
        }
        reader
    }

    fn unstarted(
        appender: Destination,
        spec: &Arc<Spec>,
        opener: &Arc<dyn Opener>,
        world: &Arc<dyn World>,
        validity: &Validity,
        holder: Holder,
    ) -> LiveReader {
        LiveReader {
            spec: Arc::clone(spec),
            opener: Arc::clone(opener),
            world: Arc::clone(world),
            validity: validity.clone(),
            is_strict: false,
            appender,
            connection: Connection::new(spec, None, Attempts::new(&spec.id, holder, NextRequest::default(), Moment(0))),
            headers: HeaderMarker::new(spec),
            events: None,
            secrets: None,
            outage: None,
            frames: 0,
            last_frame: Moment(0),
            arrived: 0,
            bytes: 0,
            report: SourceReport::default(),
            is_within_record: false,
            seam: Seam::BROKEN,
            replies: None,
            pace: None,
        }
    }

    /// Continues under a new pipeline. If the previous one has reported a failure, this one is the retry.
    pub(super) fn resume(&mut self, spec: &Arc<Spec>, sender: Option<EventSender>) {
        if !self.spec.same_pipeline(spec) {
            self.connection.attempts.request_mut().etag = None;
            self.headers.use_document(spec);
        }
        self.spec = Arc::clone(spec);
        self.connection.set_idle_timeout(spec);
        self.review_events(sender);
        if let Some(outage) = self.outage.as_mut().filter(|outage| outage.stage == OutageStage::Reported) {
            outage.stage = OutageStage::Recorded;
            if self.connection.is_waiting() {
                self.connect();
            }
        }
    }

    /// Notes the result of a claim. A new reader then connects at once.
    pub(super) fn claimed(&mut self, position: Option<Position>) {
        self.set_position(position);
        if self.arrived == 0 && self.outage.is_none() && self.connection.is_waiting() {
            self.connect();
        }
    }

    /// Notes the position that the sink holds.
    pub(super) fn set_position(&mut self, position: Option<Position>) {
        if let Some(source) = &mut self.connection.source {
            source.position_committed(position.as_ref());
        }
        self.connection.set_position(position);
    }

    fn wait(&mut self, delay: Duration) {
        self.connection.step = Step::Waiting(self.world.sleep(delay));
    }

    fn is_at(&self, stage: OutageStage) -> bool {
        self.outage.as_ref().is_some_and(|outage| outage.stage == stage)
    }

    pub(super) fn seam(&self) -> Seam {
        Seam { is_continuous: self.seam.is_continuous && self.is_working(), ..self.seam }
    }

    /// Notes whether records may be missing after those that the ending writer has stored.
    pub(super) fn leave_writer(&mut self, follows_break: bool) {
        self.seam.follows_break = follows_break;
    }

    /// Passes on what the reader has counted. Returns true if it has read anything since the last call.
    pub(super) fn report_to(&mut self, has_stepped: bool, parts: &Parts) -> bool {
        std::mem::take(&mut self.report).add_to(&parts.gauge);
        parts.gauge.is_between_requests.store(self.connection.is_waiting() && self.is_working(), Ordering::Relaxed);
        let has_read = has_stepped || self.bytes > 0;
        if has_read {
            parts.gauge.bytes.fetch_add(std::mem::take(&mut self.bytes), Ordering::Relaxed);
            parts.note_incomplete_record(self.is_within_record);
        }
        has_read
    }

    /// True if the reader is connected, or is between two requests.
    pub(super) fn is_working(&self) -> bool {
        self.outage.is_none() && self.arrived != 0 && !self.connection.has_ended()
    }

    /// True if the reader is reconnecting, and the writer need not commit its records because of that.
    pub(super) fn is_briefly_interrupted(&self) -> bool {
        self.is_at(OutageStage::Brief) && !self.connection.has_ended()
    }

    /// Returns why the reader is not connected, unless it is trying again after a failure that the node knows.
    pub(super) fn failure(&self) -> Option<&Reason> {
        let is_retrying = matches!(self.connection.step, Step::Opening(..));
        self.outage.as_ref().filter(|outage| !(is_retrying && outage.has_gap())).map(|outage| &outage.reason)
    }

    /// Returns when the last data arrived, if the upstream has since stopped responding without notice.
    pub(super) fn last_data(&self) -> Option<Moment> {
        self.outage.as_ref()?.last_data
    }

    /// Leaves the next attempt to the node, which the pipeline is about to tell of the failure.
    pub(super) fn report_failure(&mut self) -> Option<Reason> {
        let reason = self.failure()?.clone();
        self.outage.as_mut()?.stage = OutageStage::Reported;
        self.seam = Seam::BROKEN;
        Some(reason)
    }

    /// Like [`LiveReader::close`], but first reads the messages that a delayed read has already taken from the socket.
    pub(super) fn read_rest_and_close(&mut self) {
        if self.may_read() && !sends_position(&self.spec) && may_delay_reads(&self.spec) {
            self.read_remaining();
        }
        self.close();
    }

    /// Stops reading for good.
    pub(super) fn close(&mut self) {
        if self.events.take().is_some() && self.may_read() {
            self.read_remaining();
        }
        if self.connection.is_open() && self.connection.splitter.holds_lines() {
            self.append_cut_off();
        }
        self.connection.step = Step::Ended;
    }

    /// Takes one step.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, consumer: Option<Consumer<'_>>) -> Poll<()> {
        if !self.may_read() {
            let _closed = self.connection.poll_close(cx);
            return Poll::Pending;
        }
        if let Some(events) = &mut self.events {
            events.poll(cx, &*self.world);
        }
        self.seam.is_continuous |= consumer.is_some_and(|it| it.writer.has_recovered()) && self.is_working();
        match ready!(self.connection.poll_turn(cx)) {
            Turn::Read => return self.poll_read(cx, consumer),
            Turn::Resume => {
                self.last_frame = self.world.now();
                if self.appender.must_pause(self.last_frame) {
                    self.pause();
                }
            }
            // A node starts no pipeline while its session is unconfirmed, so the reader must then retry by itself.
            Turn::Connect if self.is_at(OutageStage::Reported) && self.world.now() < self.validity.get() => {
                self.wait(REPORT_TIMEOUT);
            }
            Turn::Connect => self.connect(),
            Turn::Open(started, Ok(source)) => self.opened(started, source),
            Turn::Open(_, Err(reason)) | Turn::Plan(reason) => {
                self.note_end(&reason);
                let (delay, is_silent) =
                    (self.connection.attempts.after_failure(), reason.code == Code::SourceUnreachable);
                self.failed(reason, delay, is_silent, OutageStage::Unrecorded);
            }
        }
        Poll::Ready(())
    }

    /// False while a strict flow's session may have expired.
    pub(super) fn may_read(&self) -> bool {
        !self.is_strict || self.world.now() < self.validity.get()
    }

    fn pause(&mut self) {
        self.connection.step = Step::Paused(self.world.sleep(PAUSE_INTERVAL));
    }

    fn connect(&mut self) {
        let (attempts, not_before) = (&self.connection.attempts, self.events.as_ref().map(|events| events.not_before));
        let wait =
            attempts.request().not_before(attempts.since).max(not_before.unwrap_or(Moment(0))).since(self.world.now());
        let delay = (!wait.is_zero()).then(|| self.world.sleep(wait));
        // The pipeline has checked the room for an ordinary reader.
        let opener = self.is_warm().then(|| Arc::clone(&self.opener));
        self.connection.connect((&self.spec, &self.opener), &*self.world, async move {
            if let Some(delay) = delay {
                delay.await;
            }
            opener.map_or(Ok(()), |opener| opener.room())
        });
    }

    fn opened(&mut self, started: i64, mut source: Box<dyn Source>) {
        // A claim or a commit may have finished while the source was opening.
        source.position_committed(self.connection.position.as_deref());
        let now = self.world.now();
        self.appender.connected(started);
        self.connection.attempts.begin(now);
        (self.last_frame, self.frames, self.replies) = (now, 0, None);
        (self.arrived, self.secrets) = (self.world.unix_micros().max(1), source.secrets());
        if let Some(outage) = self.outage.take().filter(|outage| !outage.has_gap()) {
            let lasted = now.since(outage.last_data.unwrap_or(outage.since));
            let detail = format!("{}; reconnected after {:.1} s", outage.reason.detail, lasted.as_secs_f64());
            info!(flow = %self.spec.id, detail, "the feed has reconnected before its earlier records were stored");
            self.append(&FeedEntry::Interrupted(&detail));
        }
        let first = self.connection.open(source);
        self.append(&first);
        if let Some(events) = &mut self.events {
            events.opened(now, None);
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, consumer: Option<Consumer<'_>>) -> Poll<()> {
        let (writer, opened) = (consumer.filter(|it| it.is_at_end).map(|it| it.writer), self.connection.attempts.since);
        let last_activity = |now| writer.map_or(self.last_frame, |writer| writer.last_activity(now).max(opened));
        if let Some(reason) = self.connection.poll_idle(cx, &*self.world, last_activity) {
            self.ended(reason, Ending::default(), consumer);
            return Poll::Ready(());
        }
        self.poll_source(cx, consumer)
    }

    fn poll_source(&mut self, cx: &mut Context<'_>, consumer: Option<Consumer<'_>>) -> Poll<()> {
        let Connection { source: Some(source), splitter, .. } = &mut self.connection else { return Poll::Pending };
        let mut new = Appending::default();
        let has_messages = source.messages().is_some();
        let mut take = |chunk: Chunk<'_>| {
            // An empty chunk only ends a record, whose bytes arrived earlier.
            if !chunk.bytes.is_empty() {
                (self.bytes, self.arrived) = (self.bytes + chunk.bytes.len() as u64, self.world.unix_micros().max(1));
            }
            new.reserve(chunk.bytes.len());
            split(splitter, chunk, |entry| self.headers.collect(&mut new, &entry, self.arrived));
        };
        let mut answered = |message: &[u8]| self.events.iter_mut().for_each(|events| events.check_renewal(message));
        let polled = if has_messages {
            self.poll_messages(cx, &mut new)
        } else {
            source.poll_with_answered(cx, &mut take, &mut answered)
        };
        let Connection { source: Some(source), splitter, .. } = &mut self.connection else { return Poll::Pending };
        self.report.merge(source.take_report());
        if polled.is_pending() && new.is_empty() {
            return Poll::Pending;
        }
        let now = self.world.now();
        self.is_within_record = new.records == 0 && splitter.unfinished() > 0;
        if new.records > 0 {
            (self.frames, self.last_frame) = (self.frames + new.records, now);
            if let Some(events) = &mut self.events {
                events.received(&new, now);
            }
        }
        let paced = self.pace.as_mut().and_then(|pace| pace.pause_after(now, new.as_bytes().len()));
        let admission = self.appender.append(new, now);
        if let Poll::Ready(Err(reason)) = polled {
            let ending = source.ending();
            self.ended(reason, ending, consumer);
        } else if admission == BacklogAdmission::Pause {
            self.pause();
        } else if admission == BacklogAdmission::Disconnect {
            let detail = "the backlog was full, so the flow has disconnected; it resumes once the backlog is stored";
            info!(flow = %self.spec.id, "{detail}");
            self.ended(Reason::new(Code::SourceClosed, detail), Ending::default(), consumer);
        } else if let Some(pause) = paced {
            self.connection.step = Step::Paused(self.world.sleep(pause));
        }
        Poll::Ready(())
    }

    fn ended(&mut self, reason: Reason, ending: Ending, consumer: Option<Consumer<'_>>) {
        let (now, is_unchanged) = (self.world.now(), ending.is_unchanged);
        self.append_cut_off();
        self.is_within_record = false;
        self.connection.note_ending(ending);
        if self.connection.attempts.is_complete {
            self.append(&FeedEntry::ResponseEnd { is_unchanged });
        }
        self.note_end(&reason);
        let is_silent = !reason.is_announced;
        // Only a writer finds out from which position the feed must resume.
        if sends_position(&self.spec) {
            self.failed(reason, Duration::ZERO, is_silent, OutageStage::Unrecorded);
            self.connection.step = Step::Ended;
            return;
        }
        let attempts = &mut self.connection.attempts;
        let has_advanced = now.since(attempts.since) >= INITIAL_BACKOFF && self.frames > 0;
        let delivered = Delivered { has_advanced, frames: self.frames, ..Delivered::default() };
        let next = attempts.after_end(&self.spec, &reason, delivered, now);
        attempts.begin(now);
        match next {
            NextAttempt::Request(pause) => self.wait(pause),
            NextAttempt::End(_) => self.connection.step = Step::Ended,
            NextAttempt::Reconnect(delay) => {
                let collects =
                    |it: Consumer<'_>| it.writer.collects_across_reconnects(it.parts) && !it.writer.is_idle();
                let is_brief = consumer.is_some_and(collects) && attempts.is_brief(&reason);
                let stage = if is_brief { OutageStage::Brief } else { OutageStage::Unrecorded };
                self.failed(reason, delay, is_silent, stage);
            }
        }
    }

    /// Begins an outage at `stage`, or continues one. `is_silent` is true if the upstream has failed without notice.
    fn failed(&mut self, reason: Reason, delay: Duration, is_silent: bool, stage: OutageStage) {
        let now = self.world.now();
        match reason.code {
            Code::SourceEnded => self.connection.step = Step::Ended,
            _ if stage == OutageStage::Brief || self.appender.is_delayed(now) => self.wait(delay),
            _ => self.wait(delay.max(REPORT_TIMEOUT)),
        }
        if let Some(outage) = &mut self.outage {
            outage.stage = if outage.has_gap() { outage.stage } else { OutageStage::Unrecorded };
            outage.reason = reason;
            return;
        }
        // A window records its own interruptions, and the takeover has a gap for the rest of this outage.
        let stage = if self.arrived == 0 || self.is_warm() { OutageStage::Recorded } else { stage };
        let last_data = (is_silent && stage != OutageStage::Recorded).then_some(self.last_frame);
        self.outage = Some(Box::new(Outage { since: now, last_data, reason, stage }));
    }

    fn append_cut_off(&mut self) {
        // A feed that resumes sends the record again. The holder has received it, if the upstream sends everything to
        // both connections.
        if !sends_position(&self.spec)
            && let Some(frame) = self.connection.splitter.cut_off()
            && !self.appender.window().is_some_and(|window| window.may_discard())
        {
            self.append(&FeedEntry::Frame(frame));
        }
    }

    fn append(&mut self, entry: &FeedEntry<'_>) {
        let mut new = Appending::default();
        self.headers.collect(&mut new, entry, self.arrived);
        if self.appender.append(new, self.world.now()) == BacklogAdmission::Drop {
            // The next poll must fetch the dropped response again.
            self.connection.attempts.request_mut().etag = None;
        }
    }
}
