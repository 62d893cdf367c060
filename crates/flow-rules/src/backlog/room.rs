//! Shares a node's room for backlogs among its flows.

use std::time::Duration;

use tenure_document::{
    flow::{Document, guarantees::sends_position},
    moment::Moment,
};

/// A backlog may grow to this multiple of the room that is still free. The largest backlog therefore stops growing
/// first, and leaves room for the others, although nothing that was accepted is ever evicted.
const MAX_SHARE_OF_FREE_ROOM: u64 = 8;
/// A backlog that waits for `supervision.max_rate` counts this many times. It can stay full for ever, so it must leave
/// most of the room to the other flows.
pub const LIMITED_FLOW_WEIGHT: u8 = 64;
/// A sink counts as working for this long after it has committed a batch of the flow, or has begun another.
const WORKING_SINK_PERIOD: Duration = Duration::from_secs(5);
/// Minimum time over which growth is measured.
const GROWTH_WINDOW: Duration = Duration::from_secs(3);

/// True if a backlog of this size may grow.
pub fn has_room(bytes: u64, free_bytes: u64) -> bool {
    bytes < free_bytes.saturating_mul(MAX_SHARE_OF_FREE_ROOM)
}

/// Returns the time until [`has_room`] becomes false, given the growth of the backlog and of the node's total in bytes
/// per second.
pub fn time_until_full(bytes: u64, free_bytes: u64, own_rate: u64, node_rate: u64) -> Option<Duration> {
    let margin = free_bytes.saturating_mul(MAX_SHARE_OF_FREE_ROOM).saturating_sub(bytes);
    let rate = node_rate.max(own_rate).saturating_mul(MAX_SHARE_OF_FREE_ROOM).saturating_add(own_rate);
    if margin == 0 { Some(Duration::ZERO) } else { margin.checked_div(rate).map(Duration::from_secs) }
}

/// What a flow's reader does with new records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BacklogAdmission {
    /// Add them to the backlog.
    Keep,
    /// Leave them in the connection, because there will soon be room.
    Pause,
    /// Read, count and drop them.
    Drop,
    /// Add them to the backlog, and close the connection.
    Disconnect,
}

/// What a flow does if its backlog is full, and its sink is not working.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WhenFull {
    /// The records are lost anyway, and reading them gives their number.
    Drop,
    /// The upstream waits for replies, which a dropped record must not get.
    Block,
    /// The feed resumes from its position once the backlog is stored.
    Disconnect,
}

impl WhenFull {
    /// Returns the policy of a flow that has a backlog.
    pub fn of(flow: &Document) -> WhenFull {
        if sends_position(flow) {
            WhenFull::Disconnect
        } else if flow.source.control_messages().acknowledges() {
            WhenFull::Block
        } else {
            WhenFull::Drop
        }
    }
}

/// The facts that decide whether a flow may add to its backlog.
#[derive(Clone, Copy, Debug)]
pub struct BacklogPressure {
    /// See [`has_room`].
    pub has_room: bool,
    /// Whether the node's backlogs use all the memory that they may.
    pub is_memory_full: bool,
    /// Whether the flow's writer is absent, behind, or waiting for a slow write.
    pub is_delayed: bool,
    /// Whether the flow writes files. Its entries then wait for minutes, although its writer is not delayed.
    pub writes_files: bool,
    /// Whether the entries wait for `supervision.max_rate`, so that the flow's commits do not show that it will catch up.
    pub is_limited: bool,
    /// The flow's policy.
    pub when_full: WhenFull,
    /// The time since the flow's last commit.
    pub since_commit: Option<Duration>,
    /// How long the write in flight has taken, which is zero between writes. `None` if the flow has no writer, or if its
    /// latest write has failed.
    pub writing_for: Option<Duration>,
}

impl BacklogPressure {
    /// Decides what to do with new records. A feed that is merely faster than a working sink is slowed down instead of
    /// dropped, because many upstreams wait for a slow reader.
    pub fn admission(self) -> BacklogAdmission {
        let waits_for_spool = self.writes_files && self.has_room;
        let is_working = [self.since_commit, self.writing_for].into_iter().flatten().any(|it| it < WORKING_SINK_PERIOD);
        if !self.is_delayed && !waits_for_spool || self.has_room && !self.is_memory_full {
            BacklogAdmission::Keep
        } else if self.has_room || is_working && !self.is_limited {
            BacklogAdmission::Pause
        } else {
            match self.when_full {
                WhenFull::Drop => BacklogAdmission::Drop,
                WhenFull::Block => BacklogAdmission::Pause,
                WhenFull::Disconnect => BacklogAdmission::Disconnect,
            }
        }
    }
}

/// Measures how fast a size grows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Growth {
    sample: Option<(Moment, u64)>,
    rate: u64,
}

impl Growth {
    /// Notes the current size, and returns its recent growth in bytes per second.
    pub fn observe(&mut self, now: Moment, bytes: u64) -> u64 {
        let (then, before) = *self.sample.get_or_insert((now, bytes));
        if now.since(then) >= GROWTH_WINDOW {
            self.rate = (bytes.saturating_sub(before) as f64 / now.since(then).as_secs_f64()).ceil() as u64;
            self.sample = Some((now, bytes));
        }
        self.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_backlog_runs_out_of_space_at_the_predicted_time() {
        let (capacity, fast, slow) = (9_080_000, 1000, 10);
        let seconds = time_until_full(0, capacity, fast, fast + slow).unwrap().as_secs();
        let free = |seconds| capacity - (fast + slow) * seconds;
        assert!(has_room(fast * (seconds - 1), free(seconds - 1)));
        assert!(!has_room(fast * seconds, free(seconds)));
        assert!(has_room(slow * seconds, free(seconds)));
        assert_eq!(time_until_full(1, capacity, 0, 0), None);
    }

    #[test]
    fn a_full_backlog_drops_records_only_if_its_sink_has_stopped_committing() {
        let full = BacklogPressure {
            has_room: false,
            is_memory_full: true,
            is_delayed: true,
            writes_files: false,
            is_limited: false,
            when_full: WhenFull::Drop,
            since_commit: None,
            writing_for: None,
        };
        assert_eq!(full.admission(), BacklogAdmission::Drop);
        assert_eq!(BacklogPressure { when_full: WhenFull::Block, ..full }.admission(), BacklogAdmission::Pause);
        assert_eq!(BacklogPressure { is_delayed: false, ..full }.admission(), BacklogAdmission::Keep);
        assert_eq!(BacklogPressure { has_room: true, ..full }.admission(), BacklogAdmission::Pause);
        let files = |has_room| BacklogPressure { writes_files: true, is_delayed: false, has_room, ..full }.admission();
        assert_eq!((files(true), files(false)), (BacklogAdmission::Pause, BacklogAdmission::Keep));
        let after = |seconds| BacklogPressure { since_commit: Some(Duration::from_secs(seconds)), ..full }.admission();
        assert_eq!((after(4), after(5)), (BacklogAdmission::Pause, BacklogAdmission::Drop));
        let limited = BacklogPressure { is_limited: true, since_commit: Some(Duration::ZERO), ..full };
        assert_eq!(limited.admission(), BacklogAdmission::Drop);
    }
}
