//! Reads a live feed into its backlog, or into the window of a warm reader. This reader reconnects by itself, and needs
//! neither a claim nor a writer.

mod continuity;

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::record::Position;
use tenure_document::{
    flow::{OnLeaseLoss, Reason, Spec, reason::Code},
    moment::{Moment, Rng},
    token::Holder,
};
use tenure_flow_rules::{
    backlog::BacklogAdmission,
    file_pace::is_brief_interruption,
    grant::Validity,
    supervisor::{INITIAL_BACKOFF, MAX_BACKOFF, backoff, made_progress, next_request, was_healthy},
};
use tracing::info;

pub use self::continuity::WarmUp;
use super::{
    connection::{Connection, split},
    destination::Destination,
    events::{EventSender, EventTracker},
    headers::HeaderMarker,
};
use crate::{
    backlog::{Appender, Appending, HeldBacklog},
    entries::FeedEntry,
    pipeline::Parts,
    source::{Chunk, Ending, Opener, Source, SourceReport, SourceSecrets},
    world::World,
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
    step: Step,
    /// The stored position, for control messages that mention it.
    position: Option<Position>,
    pub(super) secrets: Option<SourceSecrets>,
    outage: Option<Box<Outage>>,
    failures: u32,
    rng: Rng,
    /// The `ETag` of the previous response.
    etag: Option<Box<str>>,
    /// The delay that the upstream has asked for before each reconnect.
    retry: Duration,
    /// When the current connection opened, or else when the previous one ended.
    changed_at: Moment,
    frames: u64,
    last_frame: Moment,
    /// The wall-clock time of the latest bytes.
    arrived: i64,
    /// The number of bytes that no gauge has counted yet.
    pub(super) bytes: u64,
    /// What the sources have reported, and no gauge has received yet.
    pub(super) report: SourceReport,
    /// Whether the latest bytes have only continued a record.
    pub(super) is_within_record: bool,
    /// Whether the backlog has everything since a time at which the gap ledger showed the flow as running.
    pub(super) is_continuous: bool,
    /// Whether records may be missing between the stored position and this reader's next entry in the backlog.
    pub(super) follows_break: bool,
    /// Whether the writer has records that wait for their file, and will not report a brief outage.
    pub(super) is_collecting: bool,
}

enum Step {
    /// The reader connects when the timer fires.
    Waiting(BoxFuture<'static, ()>),
    /// The reader has been connecting since this wall-clock time.
    Opening(i64, BoxFuture<'static, Result<Box<dyn Source>, Reason>>),
    Reading,
    /// The backlog has no room at the moment.
    Paused(BoxFuture<'static, ()>),
    /// The reader does not connect again.
    Ended,
}

/// A time without a connection.
struct Outage {
    since: Moment,
    /// When the last data arrived, if the upstream has stopped responding without notice.
    last_data: Option<Moment>,
    reason: Reason,
    /// Whether a pipeline has ended with this failure. The node then decides when to retry, and records the gap.
    is_reported: bool,
    /// Whether the ledger has a gap for this outage anyway.
    is_recorded: bool,
    /// Whether a connection has just ended, and the next one is expected to work.
    is_brief: bool,
}

impl LiveReader {
    /// Creates a reader that connects after `delay`, or when a writer is ready.
    pub(super) fn new(
        backlog: HeldBacklog,
        Parts { spec, grant, opener, world, .. }: &Parts,
        delay: Duration,
    ) -> LiveReader {
        let appender = Destination::Backlog(Appender::new(backlog, grant, spec));
        LiveReader {
            is_strict: grant.on_lease_loss == OnLeaseLoss::Stop,
            step: Step::Waiting(world.sleep(delay)),
            ..LiveReader::unstarted(appender, spec, opener, world, &grant.validity, grant.holder)
        }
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
            connection: Connection::new(spec),
            headers: HeaderMarker::new(spec),
            events: None,
            step: Step::Ended,
            position: None,
            secrets: None,
            outage: None,
            failures: 0,
            rng: Rng::from_seed(holder.0 as u64).fork(spec.id.as_str()),
            etag: None,
            retry: Duration::ZERO,
            changed_at: Moment(0),
            frames: 0,
            last_frame: Moment(0),
            arrived: 0,
            bytes: 0,
            report: SourceReport::default(),
            is_within_record: false,
            is_continuous: false,
            follows_break: true,
            is_collecting: false,
        }
    }

    /// Continues under a new pipeline. If the previous one has reported a failure, this one is the retry.
    pub(super) fn resume(&mut self, spec: &Arc<Spec>, sender: Option<EventSender>) {
        if !self.spec.same_pipeline(spec) {
            self.etag = None;
            self.headers.use_document(spec);
        }
        self.spec = Arc::clone(spec);
        self.connection.set_idle_timeout(spec);
        self.review_events(sender);
        if self.outage.as_mut().is_some_and(|outage| std::mem::take(&mut outage.is_reported)) && self.is_waiting() {
            self.connect();
        }
    }

    /// Notes the result of a claim. A new reader then connects at once.
    pub(super) fn claimed(&mut self, position: Option<Position>) {
        self.set_position(position);
        if self.arrived == 0 && self.outage.is_none() && self.is_waiting() {
            self.connect();
        }
    }

    /// Notes the position that the sink holds.
    pub(super) fn set_position(&mut self, position: Option<Position>) {
        if let Some(source) = &mut self.connection.source {
            source.position_committed(position.as_ref());
        }
        self.position = position;
    }

    fn is_waiting(&self) -> bool {
        matches!(self.step, Step::Waiting(_))
    }

    /// True if the reader is connected, or is between two requests.
    pub(super) fn is_working(&self) -> bool {
        self.outage.is_none() && self.arrived != 0 && !matches!(self.step, Step::Ended)
    }

    /// True if the reader is reconnecting, and the writer need not commit its records because of that.
    pub(super) fn is_briefly_interrupted(&self) -> bool {
        self.outage.as_ref().is_some_and(|outage| outage.is_brief) && !matches!(self.step, Step::Ended)
    }

    /// True if the reader has read a complete response, and waits to send the next request.
    pub(super) fn is_between_requests(&self) -> bool {
        self.is_waiting() && self.is_working()
    }

    /// Returns why the reader is not connected, unless it is trying again after a failure that the node knows.
    pub(super) fn failure(&self) -> Option<&Reason> {
        let is_retrying = matches!(self.step, Step::Opening(..));
        self.outage.as_ref().filter(|outage| !(is_retrying && outage.is_recorded)).map(|outage| &outage.reason)
    }

    /// Returns when the last data arrived, if the upstream has since stopped responding without notice.
    pub(super) fn last_data(&self) -> Option<Moment> {
        self.outage.as_ref()?.last_data
    }

    /// Leaves the next attempt to the node, which the pipeline is about to tell of the failure.
    pub(super) fn report_failure(&mut self) -> Option<Reason> {
        let reason = self.failure()?.clone();
        let outage = self.outage.as_mut()?;
        (outage.is_reported, outage.is_recorded, self.is_continuous) = (true, true, false);
        self.follows_break = true;
        Some(reason)
    }

    /// Stops reading for good.
    pub(super) fn close(&mut self) {
        if self.events.take().is_some() && self.may_read() {
            self.read_remaining();
        }
        if self.connection.is_open() && self.connection.splitter.holds_lines() {
            self.append_cut_off();
        }
        self.connection.begin_close();
        self.step = Step::Ended;
    }

    /// Takes one step. `activity` returns the time since which the writer regards the feed as idle, if the writer has
    /// decoded all entries.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, activity: impl Fn(Moment) -> Option<Moment>) -> Poll<()> {
        let is_closed = self.connection.poll_close(cx).is_ready();
        if !self.may_read() {
            return Poll::Pending;
        }
        if let Some(events) = &mut self.events {
            events.poll(cx, &*self.world);
        }
        match &mut self.step {
            Step::Reading => ready!(self.poll_read(cx, activity)),
            Step::Waiting(timer) if is_closed => {
                ready!(timer.as_mut().poll(cx));
                // A node starts no pipeline while its session is unconfirmed, so the reader must then retry by itself.
                if self.outage.as_ref().is_some_and(|it| it.is_reported) && self.world.now() < self.validity.get() {
                    self.step = Step::Waiting(self.world.sleep(REPORT_TIMEOUT));
                } else {
                    self.connect();
                }
            }
            Step::Opening(started, opening) if is_closed => match (*started, ready!(opening.as_mut().poll(cx))) {
                (started, Ok(source)) => self.opened(started, source),
                (_, Err(reason)) => {
                    self.note_end(&reason);
                    self.failed(reason);
                }
            },
            Step::Paused(timer) => {
                ready!(timer.as_mut().poll(cx));
                self.last_frame = self.world.now();
                self.step = if self.appender.must_pause(self.last_frame) { self.pause() } else { Step::Reading };
            }
            Step::Waiting(_) | Step::Opening(..) | Step::Ended => return Poll::Pending,
        }
        Poll::Ready(())
    }

    /// False while a strict flow's session may have expired.
    pub(super) fn may_read(&self) -> bool {
        !self.is_strict || self.world.now() < self.validity.get()
    }

    fn pause(&self) -> Step {
        Step::Paused(self.world.sleep(PAUSE_INTERVAL))
    }

    fn connect(&mut self) {
        let not_before = self.events.as_ref().map_or(Moment(0), |events| events.not_before);
        let wait = self.changed_at.after(self.retry.min(MAX_BACKOFF)).max(not_before).since(self.world.now());
        let (world, opener, spec) = (Arc::clone(&self.world), Arc::clone(&self.opener), Arc::clone(&self.spec));
        let (position, etag, is_warm) = (self.position.clone(), self.etag.clone(), self.is_warm());
        let opening = async move {
            if !wait.is_zero() {
                world.sleep(wait).await;
            }
            // The pipeline has checked this for an ordinary reader.
            if is_warm {
                opener.room()?;
            }
            opener.open_if_changed(&spec, position.as_ref(), etag.as_deref()).await
        };
        self.step = Step::Opening(self.world.unix_micros(), Box::pin(opening));
    }

    fn opened(&mut self, started: i64, mut source: Box<dyn Source>) {
        // A claim or a commit may have finished while the source was opening.
        source.position_committed(self.position.as_ref());
        let now = self.world.now();
        self.appender.connected(started, now);
        (self.changed_at, self.last_frame, self.frames, self.step) = (now, now, 0, Step::Reading);
        (self.arrived, self.secrets) = (self.world.unix_micros().max(1), source.secrets());
        if let Some(outage) = self.outage.take().filter(|outage| !outage.is_recorded) {
            let lasted = now.since(outage.last_data.unwrap_or(outage.since));
            let detail = format!("{}; reconnected after {:.1} s", outage.reason.detail, lasted.as_secs_f64());
            info!(flow = %self.spec.id, detail, "the feed has reconnected before its earlier records were stored");
            self.append(&FeedEntry::Interrupted(&detail));
        }
        let first = self.connection.open(source);
        self.append(&first);
        if let Some(events) = &mut self.events {
            events.opened(now, None);
            self.review_row_search();
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, activity: impl Fn(Moment) -> Option<Moment>) -> Poll<()> {
        let last_activity = |now| activity(now).map_or(self.last_frame, |at: Moment| at.max(self.changed_at));
        if let Some(reason) = self.connection.poll_idle(cx, &*self.world, last_activity) {
            self.ended(reason, Ending::default());
            return Poll::Ready(());
        }
        self.poll_source(cx)
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Connection { source: Some(source), splitter, .. } = &mut self.connection else { return Poll::Pending };
        let mut new = Appending::default();
        let mut take = |chunk: Chunk<'_>| {
            // An empty chunk only ends a record, whose bytes arrived earlier.
            if !chunk.bytes.is_empty() {
                (self.bytes, self.arrived) = (self.bytes + chunk.bytes.len() as u64, self.world.unix_micros().max(1));
            }
            new.reserve(chunk.bytes.len());
            split(splitter, chunk, |entry| self.headers.collect(&mut new, &entry, self.arrived));
        };
        let mut answered = |message: &[u8]| self.events.iter_mut().for_each(|events| events.check_renewal(message));
        let polled = source.poll_with_answered(cx, &mut take, &mut answered);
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
                events.watch_silence(&new, now, || self.headers.decoder(&self.spec, source.charset()));
            }
        }
        let admission = self.appender.append(new, now);
        if let Poll::Ready(Err(reason)) = polled {
            let ending = source.ending();
            self.ended(reason, ending);
        } else if admission == BacklogAdmission::Pause {
            self.step = self.pause();
        }
        Poll::Ready(())
    }

    fn ended(&mut self, reason: Reason, ending: Ending) {
        let now = self.world.now();
        let lasted = now.since(std::mem::replace(&mut self.changed_at, now));
        self.append_cut_off();
        self.connection.begin_close();
        (self.retry, self.etag, self.is_within_record) = (ending.retry.unwrap_or(self.retry), ending.etag, false);
        if was_healthy(&self.spec, lasted)
            || made_progress(&self.spec, lasted >= INITIAL_BACKOFF && self.frames > 0, self.frames, lasted)
        {
            self.failures = 0;
        }
        if ending.is_complete {
            self.append(&FeedEntry::ResponseEnd { is_unchanged: ending.is_unchanged });
        }
        self.note_end(&reason);
        match next_request(&self.spec, self.retry, false, lasted) {
            Some(pause) if ending.is_complete && reason.code == Code::SourceClosed => {
                (self.step, self.failures) = (Step::Waiting(self.world.sleep(pause)), 0);
            }
            _ => self.failed(reason),
        }
    }

    fn failed(&mut self, reason: Reason) {
        let now = self.world.now();
        self.failures = self.failures.saturating_add(1);
        let was_open = matches!(self.step, Step::Reading);
        let is_brief = self.is_collecting && was_open && is_brief_interruption(&reason, self.failures);
        let minimum = if is_brief || self.appender.is_delayed(now) { Duration::ZERO } else { REPORT_TIMEOUT };
        self.step = match reason.code {
            Code::SourceEnded => Step::Ended,
            _ => Step::Waiting(self.world.sleep(backoff(self.failures, &mut self.rng).max(minimum))),
        };
        match &mut self.outage {
            Some(outage) => (outage.reason, outage.is_brief) = (reason, false),
            None => {
                // A window records its own interruptions, and the takeover has a gap for the rest of this outage.
                let is_recorded = self.arrived == 0 || self.is_warm();
                let is_silent = if was_open { !reason.is_announced } else { reason.code == Code::SourceUnreachable };
                let last_data = (is_silent && !is_recorded).then_some(self.last_frame);
                let outage = Outage { since: now, last_data, reason, is_reported: false, is_recorded, is_brief };
                self.outage = Some(Box::new(outage));
            }
        }
    }

    fn append_cut_off(&mut self) {
        // The holder has received the complete record, if the upstream sends everything to both connections.
        if let Some(frame) = self.connection.splitter.cut_off()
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
            self.etag = None;
        }
    }
}
