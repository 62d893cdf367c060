//! Reports the state of a connection to the node, for a flow with `continuity`.

use std::{sync::Arc, task::Context, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::continuity::{ReaderEvent, ReaderId, established_at};

use super::renewal::RenewalMatcher;
use crate::backlog::Appending;

/// How long a holder leaves the feed to its standby before it reconnects. If the holder stored a record after the
/// interruption, the standby's records of the interruption would count as repeats.
const STANDBY_TAKEOVER_DELAY: Duration = Duration::from_secs(1);

/// Receives the events of a node's readers. It must neither block nor call into [`LiveFeeds`](super::LiveFeeds).
pub type ReaderHook = Arc<dyn Fn(&FlowId, ReaderId, ReaderEvent) + Send + Sync>;
pub(super) type SharedHook = Arc<Mutex<Option<ReaderHook>>>;

/// Sends the events of one reader.
#[derive(Clone)]
pub(super) struct EventSender {
    pub(super) hook: SharedHook,
    pub(super) flow: FlowId,
    pub(super) reader: ReaderId,
}

impl EventSender {
    pub(super) fn send(&self, event: ReaderEvent) {
        let Some(hook) = self.hook.lock().clone() else { return };
        hook(&self.flow, self.reader, event);
    }
}

/// Follows a reader's connections, and decides when each [`ReaderEvent`] is due.
pub(super) struct EventTracker {
    pub(super) sender: EventSender,
    renewal: Option<RenewalMatcher>,
    is_standby_mode: bool,
    connection: Option<ConnectionProgress>,
    /// Fires when the connection counts as established.
    timer: Option<BoxFuture<'static, ()>>,
    /// The reader must not connect before this time.
    pub(super) not_before: Moment,
}

struct ConnectionProgress {
    opened: Moment,
    first_frame: Option<Moment>,
    is_established: bool,
    is_renewal_announced: bool,
}

impl EventTracker {
    pub(super) fn new(sender: EventSender) -> EventTracker {
        EventTracker {
            sender,
            renewal: None,
            is_standby_mode: false,
            connection: None,
            timer: None,
            not_before: Moment(0),
        }
    }

    pub(super) fn use_document(&mut self, spec: &Spec) {
        let settings = spec.continuity.as_deref();
        let condition = settings.and_then(|settings| settings.renew_on.as_ref());
        self.renewal = condition.map(|condition| RenewalMatcher::new(condition, &spec.codec));
        self.is_standby_mode = spec.is_standby_mode();
    }

    /// Reports the state of the connection again if the reader has got a new ID.
    pub(super) fn use_sender(&mut self, sender: EventSender) {
        let is_new = sender.reader != self.sender.reader;
        self.sender = sender;
        let Some(connection) = self.connection.as_ref().filter(|_| is_new) else { return };
        self.sender.send(ReaderEvent::Opened);
        if connection.is_established {
            self.sender.send(ReaderEvent::Established);
        }
        if connection.is_renewal_announced {
            self.sender.send(ReaderEvent::RenewalAnnounced);
        }
    }

    pub(super) fn is_established(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.is_established)
    }

    pub(super) fn opened(&mut self, opened: Moment, first_frame: Option<Moment>) {
        self.connection =
            Some(ConnectionProgress { opened, first_frame, is_established: false, is_renewal_announced: false });
        self.sender.send(ReaderEvent::Opened);
    }

    /// Notes that the connection has ended, or that an attempt to connect has failed.
    pub(super) fn ended(&mut self, reason: &Reason, is_warm: bool, now: Moment) {
        if self.is_standby_mode && self.is_established() && !is_warm {
            self.not_before = now.after(STANDBY_TAKEOVER_DELAY);
        }
        self.timer = None;
        if self.connection.take().is_some() || reason.code != Code::Paced {
            self.sender.send(ReaderEvent::Ended(reason.clone()));
        }
    }

    /// Tests a line or message against `renew_on`.
    pub(super) fn check_renewal(&mut self, message: &[u8]) {
        if let (Some(renewal), Some(connection)) = (&mut self.renewal, &mut self.connection)
            && !connection.is_renewal_announced
            && renewal.matches(message)
        {
            connection.is_renewal_announced = true;
            self.sender.send(ReaderEvent::RenewalAnnounced);
        }
    }

    /// Notes entries that have just arrived and that include a frame.
    pub(super) fn received(&mut self, new: &Appending, now: Moment) {
        if self.renewal.is_some() {
            new.frames().for_each(|frame| self.check_renewal(&frame.bytes));
        }
        let Some(connection) = &mut self.connection else { return };
        if connection.first_frame.is_none() {
            (connection.first_frame, self.timer) = (Some(now), None);
        }
    }

    /// Reports that the connection is established once that is due, and wakes the task of `cx` then.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, world: &dyn World) {
        while let Some(connection) = self.connection.as_mut().filter(|connection| !connection.is_established) {
            let wait = established_at(connection.opened, connection.first_frame).since(world.now());
            if wait.is_zero() {
                connection.is_established = true;
                self.sender.send(ReaderEvent::Established);
            } else if self.timer.get_or_insert_with(|| world.sleep(wait)).as_mut().poll(cx).is_pending() {
                return;
            }
            self.timer = None;
        }
    }
}
