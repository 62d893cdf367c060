//! What a reader with a backlog or a window does when its connection ends, and what it tells the pipeline about that.

use std::time::Duration;

use tenure_connector::source::Ending;
use tenure_document::flow::{Reason, guarantees::sends_position, reason::Code};
use tenure_flow_rules::{
    attempts::{Delivered, NextAttempt},
    gap::ConnectionEnd,
    supervisor::INITIAL_BACKOFF,
};

use super::{Consumer, Reader, connection::Step};
use crate::{
    entries::FeedEntry,
    pipeline::{Parts, writer::Writer},
};

/// How long a reader gives a working writer to commit its records and report the end of the connection to the node.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// How the reader's entries in the backlog follow the records in the sink. The next writer needs this for the gap ledger.
#[derive(Clone, Copy)]
pub(in crate::pipeline) struct Seam {
    /// Whether the backlog has everything since a time at which the gap ledger showed the flow as running.
    pub(in crate::pipeline) is_continuous: bool,
    /// Whether records may be missing between the stored position and the reader's next entry.
    pub(in crate::pipeline) follows_break: bool,
}

impl Seam {
    pub(super) const BROKEN: Seam = Seam { is_continuous: false, follows_break: true };
}

/// A time without a connection.
pub(super) struct Outage {
    pub(super) end: ConnectionEnd,
    pub(super) reason: Reason,
    pub(super) stage: OutageStage,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum OutageStage {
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
    pub(super) fn has_gap(&self) -> bool {
        matches!(self.stage, OutageStage::Reported | OutageStage::Recorded)
    }
}

impl Reader {
    pub(super) fn is_at(&self, stage: OutageStage) -> bool {
        self.outage.as_ref().is_some_and(|outage| outage.stage == stage)
    }

    pub(in crate::pipeline) fn seam(&self) -> Seam {
        Seam { is_continuous: self.seam.is_continuous && self.is_working(), ..self.seam }
    }

    /// Notes that the gap ledger shows the flow as running, if it does.
    pub(in crate::pipeline) fn note_recovery(&mut self, writer: &Writer) {
        self.seam.is_continuous |= writer.has_recovered() && self.is_working();
    }

    /// Notes whether records may be missing after those that the ending writer has stored.
    pub(in crate::pipeline) fn leave_writer(&mut self, follows_break: bool) {
        self.seam.follows_break = follows_break;
    }

    /// True if the reader is connected, or is between two requests.
    pub(in crate::pipeline) fn is_working(&self) -> bool {
        self.outage.is_none() && self.arrived != 0 && !self.connection.has_ended()
    }

    /// True if the reader is reconnecting, and the writer need not commit its records because of that.
    pub(in crate::pipeline) fn is_briefly_interrupted(&self) -> bool {
        self.is_at(OutageStage::Brief) && !self.connection.has_ended()
    }

    /// Returns why the reader is not connected, unless it is trying again after a failure that the node knows.
    pub(in crate::pipeline) fn failure(&self) -> Option<&Reason> {
        let is_retrying = matches!(self.connection.step, Step::Opening(..));
        self.outage.as_ref().filter(|outage| !(is_retrying && outage.has_gap())).map(|outage| &outage.reason)
    }

    /// Tells the node when the connection has ended, unless the ledger has that already.
    pub(in crate::pipeline) fn report_end(&self, parts: &Parts) {
        if let Some(outage) = self.outage.as_ref().filter(|outage| outage.stage != OutageStage::Recorded) {
            *parts.gauge.connection_end.lock() = Some(outage.end);
        }
    }

    /// Leaves the next attempt to the node, which the pipeline is about to tell of the failure.
    pub(in crate::pipeline) fn report_failure(&mut self) -> Option<Reason> {
        let reason = self.failure()?.clone();
        self.outage.as_mut()?.stage = OutageStage::Reported;
        self.seam = Seam::BROKEN;
        Some(reason)
    }

    /// Handles the end of the connection.
    pub(in crate::pipeline) fn ended(&mut self, reason: Reason, ending: Ending, consumer: Option<Consumer<'_>>) {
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
    pub(super) fn failed(&mut self, reason: Reason, delay: Duration, is_silent: bool, stage: OutageStage) {
        let now = self.world.now();
        match reason.code {
            Code::SourceEnded => self.connection.step = Step::Ended,
            _ if stage == OutageStage::Brief || self.appender().is_none_or(|it| it.is_delayed(now)) => self.wait(delay),
            _ => self.wait(delay.max(REPORT_TIMEOUT)),
        }
        if let Some(outage) = &mut self.outage {
            outage.stage = if outage.has_gap() { outage.stage } else { OutageStage::Unrecorded };
            outage.reason = reason;
            return;
        }
        // A window records its own interruptions, and the takeover has a gap for the rest of this outage.
        let stage = if self.arrived == 0 || self.is_warm() { OutageStage::Recorded } else { stage };
        let end = if is_silent { ConnectionEnd::Silent(self.last_frame) } else { ConnectionEnd::Announced(now) };
        self.outage = Some(Box::new(Outage { end, reason, stage }));
    }
}
