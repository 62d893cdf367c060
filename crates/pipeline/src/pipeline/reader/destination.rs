//! Where a reader puts its entries.

use tenure_document::moment::Moment;
use tenure_flow_rules::backlog::BacklogAdmission;

use super::window_pool::PooledWindow;
use crate::backlog::{Appender, Appending};

/// The methods are those of [`Appender`]. A window takes all entries, and has no writer.
pub(super) enum Destination {
    /// The flow has no backlog, or resumes and does not need it.
    Absent,
    Backlog(Box<Appender>),
    /// The reader is a warm reader.
    Window(Box<PooledWindow>),
}

impl Destination {
    pub(super) fn backlog(&self) -> Option<&Appender> {
        if let Destination::Backlog(appender) = self { Some(appender) } else { None }
    }

    pub(super) fn window(&self) -> Option<&PooledWindow> {
        if let Destination::Window(window) = self { Some(window) } else { None }
    }

    pub(super) fn connected(&self, started: i64) {
        match self {
            Destination::Absent => (),
            Destination::Backlog(appender) => appender.connected(started),
            Destination::Window(window) => window.change(|window| window.connected(started)),
        }
    }

    pub(super) fn disconnected(&self, detail: &str) {
        match self {
            Destination::Absent => (),
            Destination::Backlog(appender) => appender.disconnected(),
            Destination::Window(window) => window.change(|window| window.disconnected(detail)),
        }
    }

    pub(super) fn append(&mut self, new: Appending, now: Moment) -> BacklogAdmission {
        match self {
            Destination::Absent => BacklogAdmission::Drop,
            Destination::Backlog(appender) => appender.append(new, now),
            Destination::Window(window) => {
                window.append(new, now);
                BacklogAdmission::Keep
            }
        }
    }

    pub(super) fn is_delayed(&self, now: Moment) -> bool {
        self.backlog().is_none_or(|appender| appender.is_delayed(now))
    }

    pub(super) fn must_pause(&self, now: Moment) -> bool {
        self.backlog().is_some_and(|appender| appender.must_pause(now))
    }

    pub(super) fn close(&self, is_only_reader: bool) {
        if let Some(appender) = self.backlog() {
            appender.close(is_only_reader);
        }
    }
}
