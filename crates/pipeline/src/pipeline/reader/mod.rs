//! The reader, which opens a flow's connections and splits what they deliver into entries.
//!
//! While the flow reads directly, its [feed](super::feed) takes the entries, and decides what follows a connection.
//! Otherwise the reader adds the entries to a backlog, reconnects by itself, and needs neither a claim nor a writer. The
//! second connection of a flow with `continuity` is a *warm reader*, which fills a window until the node adopts it.

mod announcements;
pub(super) mod connection;
mod continuity;
mod events;
mod headers;
mod live_feeds;
mod messages;
mod outage;
mod parked;
mod renewal;
mod replies;
mod warm;
mod window;

use std::{
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use tenure_codec::{
    decoder::{ConnectionContext, FrameSplitter},
    record::Position,
};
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
    attempts::{Attempts, NextRequest},
    backlog::{BacklogAdmission, ReadPace},
    grant::Validity,
    reads::may_delay_reads,
};
use tracing::info;

pub use self::{
    announcements::Announcements,
    continuity::WarmUp,
    events::ReaderHook,
    live_feeds::{LiveFeed, LiveFeeds},
    warm::WarmTotals,
};
use self::{
    connection::{Connection, Step, Turn},
    events::{EventSender, EventTracker},
    headers::HeaderMarker,
    outage::{Outage, OutageStage, REPORT_TIMEOUT},
    replies::HeldMarks,
    window::Window,
};
pub(super) use self::{
    messages::{MAX_MESSAGES_PER_STEP, end_of_records},
    outage::Seam,
};
use super::{Parts, writer::Writer};
use crate::{
    backlog::{Appender, Appending, BLOCK_BYTES, HeldBacklog, Offset},
    entries::{FeedEntry, split},
};

/// How often a paused reader checks whether its backlog has room.
const PAUSE_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Reader {
    spec: Arc<Spec>,
    opener: Arc<dyn Opener>,
    pub(super) world: Arc<dyn World>,
    pub(super) validity: Validity,
    pub(super) is_strict: bool,
    /// Absent if the flow has no backlog, or resumes and does not need it.
    appender: Option<Box<Appender>>,
    /// Takes the place of the backlog in a warm reader.
    window: Option<Box<Window>>,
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
    bytes: u64,
    /// What the sources have reported, and no gauge has received yet.
    report: Option<Box<SourceReport>>,
    /// Whether the latest bytes have only continued a record.
    is_within_record: bool,
    seam: Seam,
    /// Present if the source replies to messages once they are stored.
    replies: Option<Box<HeldMarks>>,
    /// Present if the feed resumes, and was connected when its write failed.
    pace: Option<Box<ReadPace>>,
}

/// The writer that is storing the reader's entries.
#[derive(Clone, Copy)]
pub(super) struct Consumer<'a> {
    pub(super) writer: &'a Writer,
    pub(super) parts: &'a Parts,
    /// Whether the writer has decoded all entries.
    pub(super) is_at_end: bool,
}

impl Reader {
    /// Creates a reader without a backlog, whose pipeline opens the sources.
    pub(super) fn direct(Parts { spec, grant, opener, world, .. }: &Parts, attempts: Attempts) -> Reader {
        let mut reader = Reader::unstarted(None, spec, opener, world, &grant.validity, grant.holder);
        reader.connection.attempts = attempts;
        reader
    }

    /// Creates a reader that connects after `delay`, or when a writer is ready.
    fn new(backlog: HeldBacklog, Parts { spec, grant, opener, world, .. }: &Parts, delay: Duration) -> Reader {
        let appender = Some(Box::new(Appender::new(backlog, grant, spec)));
        let mut reader = Reader::unstarted(appender, spec, opener, world, &grant.validity, grant.holder);
        reader.is_strict = grant.on_lease_loss == OnLeaseLoss::Stop;
        reader.wait(delay);
        // The stored position tells a broker's source which retained messages the flow has already read.
        if spec.source.capabilities().keeps_position {
            reader.connection.step = Step::Waiting(Box::pin(std::future::pending()));
        }
        reader
    }

    fn unstarted(
        appender: Option<Box<Appender>>,
        spec: &Arc<Spec>,
        opener: &Arc<dyn Opener>,
        world: &Arc<dyn World>,
        validity: &Validity,
        holder: Holder,
    ) -> Reader {
        let headers = HeaderMarker::new(spec, appender.is_some());
        Reader {
            spec: Arc::clone(spec),
            opener: Arc::clone(opener),
            world: Arc::clone(world),
            validity: validity.clone(),
            is_strict: false,
            appender,
            window: None,
            connection: Connection::new(spec, None, Attempts::new(&spec.id, holder, NextRequest::default(), Moment(0))),
            headers,
            events: None,
            secrets: None,
            outage: None,
            frames: 0,
            last_frame: Moment(0),
            arrived: 0,
            bytes: 0,
            report: None,
            is_within_record: false,
            seam: Seam::BROKEN,
            replies: None,
            pace: None,
        }
    }

    /// Continues under a new pipeline. If the previous one has reported a failure, this one is the retry.
    fn resume(&mut self, spec: &Arc<Spec>, sender: Option<EventSender>) {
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

    /// Lets a feed that resumes continue in its backlog, after the entries that the `writer` has not committed.
    pub(super) fn use_backlog(&mut self, backlog: HeldBacklog, writer: &Writer, parts: &Parts) {
        let (now, bytes) = (parts.world.now(), parts.gauge.bytes.load(Ordering::Relaxed));
        self.appender = Some(Box::new(Appender::new(backlog, &parts.grant, &parts.spec)));
        self.pace = Some(Box::new(ReadPace::new(now, bytes, now.since(writer.started_at))));
        (self.is_strict, self.headers) =
            (parts.grant.on_lease_loss == OnLeaseLoss::Stop, HeaderMarker::new(&parts.spec, true));
        (self.last_frame, self.seam) =
            (writer.last_activity(now), Seam { is_continuous: writer.has_recovered(), follows_break: false });
        if !self.connection.is_open() {
            let reason = Reason::new(Code::SourceClosed, "the connection ended before its records were stored");
            self.failed(reason, Duration::ZERO, false, OutageStage::Unrecorded);
            self.connection.step = Step::Ended;
        }
    }

    /// Reverses [`Reader::use_backlog`].
    pub(super) fn leave_backlog(&mut self) {
        self.appender.take().into_iter().for_each(|appender| appender.close(true));
        (self.is_strict, self.pace, self.headers) = (false, None, HeaderMarker::new(&self.spec, false));
        // The reader may have paused because of its backlog.
        if self.connection.is_open() {
            self.connection.step = Step::Reading;
        }
    }

    /// Returns `None` unless the reader has a backlog.
    pub(super) fn appender(&self) -> Option<&Appender> {
        self.appender.as_deref()
    }

    /// Prepares for [`Reader::blocks_of`] the entries that follow `context`.
    pub(super) fn resume_headers(&mut self, context: &ConnectionContext) {
        // A second panic over the same frame would abort the process.
        if std::thread::panicking() {
            self.headers = HeaderMarker::new(&self.spec, false);
        }
        self.headers.resume(context);
    }

    /// Converts entries that were read directly for the backlog. The first ones `arrived` at this wall-clock time.
    pub(super) fn blocks_of(&mut self, entries: &[u8], mut arrived: i64) -> Vec<Appending> {
        let (mut blocks, mut new) = (Vec::new(), Appending::default());
        for (entry, _) in FeedEntry::all(entries) {
            if let FeedEntry::Arrival(time) = entry {
                arrived = time;
                // The first entry gets its time anyway.
                if new.is_empty() {
                    continue;
                }
            }
            entry.expand(|entry| {
                self.headers.collect(&mut new, &entry, arrived);
                if new.as_bytes().len() >= BLOCK_BYTES {
                    blocks.push(std::mem::take(&mut new));
                }
            });
        }
        blocks.push(new);
        blocks
    }

    /// Adds those blocks to the backlog, whatever room it has. Returns the backlog's new end.
    pub(super) fn keep(&mut self, blocks: Vec<Appending>) -> Option<Offset> {
        let appender = self.appender.as_mut()?;
        blocks.into_iter().for_each(|block| appender.keep(block, self.world.now()));
        appender.end()
    }

    /// Notes whether the sink has rejected the flow's latest write. See [`ReadPace`].
    pub(super) fn set_refused(&mut self, is_refused: bool) {
        self.pace.iter_mut().for_each(|pace| pace.is_refused = is_refused);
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

    /// Passes on what the reader has counted. Returns true if it has read anything since the last call.
    pub(super) fn report_to(&mut self, has_stepped: bool, parts: &Parts) -> bool {
        self.report.take().into_iter().for_each(|report| report.add_to(&parts.gauge));
        let has_read = has_stepped || self.bytes > 0;
        if has_read {
            parts.gauge.bytes.fetch_add(std::mem::take(&mut self.bytes), Ordering::Relaxed);
            parts.note_incomplete_record(self.is_within_record);
        }
        has_read
    }

    /// Like [`Reader::close`], but first reads the data that waits in a live feed's socket.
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

    /// Closes a reader that no pipeline will get. `is_only_reader` is true if the feed has certainly had no other.
    fn retire(mut self: Box<Self>, is_only_reader: bool) {
        // If another node may have read the feed too, the rest could be doubled.
        if is_only_reader {
            self.read_rest_and_close()
        } else {
            self.close()
        }
        self.appender.iter().for_each(|appender| appender.close(is_only_reader));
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
        consumer.into_iter().for_each(|it| self.note_recovery(it.writer));
        match ready!(self.connection.poll_turn(cx)) {
            Turn::Read => return self.poll_read(cx, consumer),
            Turn::Resume => {
                self.last_frame = self.world.now();
                if self.appender().is_some_and(|appender| appender.must_pause(self.last_frame)) {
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
        self.appender.iter().for_each(|appender| appender.connected(started));
        self.window.iter_mut().for_each(|window| window.connected(started));
        self.connection.attempts.begin(now);
        let first = self.open(source);
        if let Some(outage) = self.outage.take().filter(|outage| !outage.has_gap()) {
            let lasted = now.since(outage.end.at());
            let detail = format!("{}; reconnected after {:.1} s", outage.reason.detail, lasted.as_secs_f64());
            info!(flow = %self.spec.id, detail, "the feed has reconnected before its earlier records were stored");
            self.append(&FeedEntry::Interrupted(&detail));
        }
        self.append(&first);
        if let Some(events) = &mut self.events {
            events.opened(now, None);
        }
    }

    /// Starts to read a source that was just opened. Returns the first entry of the connection.
    pub(super) fn open(&mut self, source: Box<dyn Source>) -> FeedEntry<'static> {
        (self.last_frame, self.frames, self.replies) = (self.world.now(), 0, None);
        (self.arrived, self.secrets) = (self.world.unix_micros().max(1), source.secrets());
        self.connection.open(source)
    }

    /// Returns the reason to reconnect if the feed has been idle for too long. `writer` must have all entries.
    pub(super) fn poll_idle(&mut self, cx: &mut Context<'_>, writer: Option<&Writer>) -> Option<Reason> {
        let opened = self.connection.attempts.since;
        let last_activity = |now| writer.map_or(self.last_frame, |writer| writer.last_activity(now).max(opened));
        self.connection.poll_idle(cx, &*self.world, last_activity)
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, consumer: Option<Consumer<'_>>) -> Poll<()> {
        if let Some(reason) = self.poll_idle(cx, consumer.filter(|it| it.is_at_end).map(|it| it.writer)) {
            self.ended(reason, Ending::default(), consumer);
            return Poll::Ready(());
        }
        self.poll_source(cx, consumer)
    }

    /// Reads a source of bytes once. `collect` receives each chunk with its time of arrival, and returns the number of
    /// frames that the chunk completes.
    #[inline]
    pub(super) fn poll_chunks(
        &mut self,
        cx: &mut Context<'_>,
        mut collect: impl FnMut(&mut FrameSplitter, &mut HeaderMarker, Chunk<'_>, i64) -> u64,
    ) -> Poll<Result<(), Reason>> {
        let Connection { source: Some(source), splitter, .. } = &mut self.connection else { return Poll::Pending };
        let mut frames = 0;
        let mut take = |chunk: Chunk<'_>| {
            // An empty chunk only ends a record, whose bytes arrived earlier.
            if !chunk.bytes.is_empty() {
                (self.bytes, self.arrived) = (self.bytes + chunk.bytes.len() as u64, self.world.unix_micros().max(1));
            }
            frames += collect(splitter, &mut self.headers, chunk, self.arrived);
        };
        let mut answered = |message: &[u8]| self.events.iter_mut().for_each(|events| events.check_renewal(message));
        let polled = source.poll_with_answered(cx, &mut take, &mut answered);
        self.note_read(frames, polled.is_ready());
        polled
    }

    /// Counts the frames of a read, and what the source reports besides them.
    pub(super) fn note_read(&mut self, frames: u64, is_ready: bool) {
        let Connection { source: Some(source), splitter, .. } = &mut self.connection else { return };
        let report = source.take_report();
        if report != SourceReport::default() {
            self.report.get_or_insert_default().merge(report);
        }
        if frames > 0 {
            (self.frames, self.last_frame, self.is_within_record) = (self.frames + frames, self.world.now(), false);
        } else if is_ready {
            self.is_within_record = splitter.unfinished() > 0;
        }
    }

    /// Reads once into the backlog or the window.
    fn poll_source(&mut self, cx: &mut Context<'_>, consumer: Option<Consumer<'_>>) -> Poll<()> {
        let mut new = Appending::default();
        let polled = if self.connection.source.as_mut().is_some_and(|source| source.messages().is_some()) {
            let polled = self.poll_messages(cx, &mut new);
            self.note_read(new.records, polled.is_ready());
            polled
        } else {
            self.poll_chunks(cx, |splitter, headers, chunk, arrived| {
                let before = new.records;
                new.reserve(chunk.bytes.len());
                split(splitter, chunk, |entry| headers.collect(&mut new, &entry, arrived));
                new.records - before
            })
        };
        if polled.is_pending() && new.is_empty() {
            return Poll::Pending;
        }
        let now = self.world.now();
        self.events.iter_mut().filter(|_| new.records > 0).for_each(|events| events.received(&new, now));
        let paced = self.pace.as_mut().and_then(|pace| pace.pause_after(now, new.as_bytes().len()));
        let admission = self.store(new, now);
        if let Poll::Ready(Err(reason)) = polled {
            self.ended(reason, self.connection.ending(), consumer);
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

    fn store(&mut self, new: Appending, now: Moment) -> BacklogAdmission {
        let Some(window) = &mut self.window else {
            return self.appender.as_mut().map_or(BacklogAdmission::Drop, |appender| appender.append(new, now));
        };
        window.append(new, now);
        BacklogAdmission::Keep
    }

    fn append_cut_off(&mut self) {
        // A feed that resumes sends the record again. The holder has received it, if the upstream sends everything to
        // both connections.
        if !sends_position(&self.spec)
            && let Some(frame) = self.connection.splitter.cut_off()
            && !self.window.as_ref().is_some_and(|window| window.may_discard)
        {
            self.append(&FeedEntry::Frame(frame));
        }
    }

    fn append(&mut self, entry: &FeedEntry<'_>) {
        let mut new = Appending::default();
        self.headers.collect(&mut new, entry, self.arrived);
        if self.store(new, self.world.now()) == BacklogAdmission::Drop {
            // The next poll must fetch the dropped response again.
            self.connection.attempts.request_mut().etag = None;
        }
    }
}
