//! The configurable timeouts and intervals of the embedded store.

use std::time::Duration;

use tenure_store::PROGRESS_INTERVAL;

use crate::votes::MemberTimeouts;

/// Timeouts and intervals of the embedded store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RaftTiming {
    /// Interval between the leader's heartbeats to each other server. Default 60 ms.
    pub heartbeat: Duration,
    /// Minimum election timeout: the time without a heartbeat after which a voter may start an election. Default 300
    /// ms.
    pub election_min: Duration,
    /// Maximum election timeout. It is also the duration of the leader's lease: the leader stops accepting writes if no
    /// quorum has responded for this long. Default 600 ms.
    pub election_max: Duration,
    /// Timeout for a request to another server, after which the connection is dropped. Default 800 ms.
    pub rpc: Duration,
    /// Timeout for opening a connection. Default 400 ms.
    pub connect: Duration,
    /// How long to keep retrying a commit that never reached the Raft log, for example during an election. After this
    /// time the commit fails as unavailable. Default 2 s.
    pub retry_window: Duration,
    /// Timeout for a proposed commit, after which its outcome is reported as unknown. A follower counts as
    /// unreachable while one write to its disk takes longer. Default 5 s.
    pub commit: Duration,
    /// Interval between the leader's scans for expired leases. Default 80 ms.
    pub lease_scan: Duration,
    /// How often an idle watch receives the latest revision. Default [`PROGRESS_INTERVAL`].
    pub progress: Duration,
    /// Interval at which the leader checks whether learners should be promoted. Default 300 ms.
    pub membership: Duration,
    /// How long a voter may be unreachable before a learner that has caught up takes over its vote. Default 10 s.
    pub voter_timeout: Duration,
    /// How long a learner may be unreachable before it is removed from the cluster. Default 1 h.
    pub learner_timeout: Duration,
    /// Timeout for joining a cluster at startup. Default 30 s.
    pub join: Duration,
}

impl Default for RaftTiming {
    fn default() -> RaftTiming {
        let ms = Duration::from_millis;
        RaftTiming {
            heartbeat: ms(60),
            election_min: ms(300),
            election_max: ms(600),
            rpc: ms(800),
            connect: ms(400),
            retry_window: ms(2_000),
            commit: ms(5_000),
            lease_scan: ms(80),
            progress: PROGRESS_INTERVAL,
            membership: ms(300),
            voter_timeout: ms(10_000),
            learner_timeout: ms(3_600_000),
            join: ms(30_000),
        }
    }
}

impl RaftTiming {
    pub(crate) fn member_timeouts(&self) -> MemberTimeouts {
        MemberTimeouts { voter: self.voter_timeout, learner: self.learner_timeout }
    }

    /// Returns an error message if the settings are inconsistent.
    pub fn validation_error(&self) -> Option<String> {
        let error = |why: &str| Some(why.to_owned());
        if self.heartbeat.is_zero() || self.election_min.is_zero() {
            return error("heartbeat and election_min must not be zero");
        }
        if self.election_max <= self.election_min {
            return error("election_max must be longer than election_min, to avoid split votes");
        }
        if self.heartbeat * 2 >= self.election_min {
            return error(
                "election_min must be longer than two heartbeats, so that one late heartbeat does not trigger an \
                 election",
            );
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_raft_timing_is_valid() {
        assert_eq!(RaftTiming::default().validation_error(), None);
    }

    #[test]
    fn a_heartbeat_interval_too_close_to_the_election_timeout_is_rejected() {
        let timing = RaftTiming { heartbeat: Duration::from_millis(200), ..RaftTiming::default() };
        assert!(timing.validation_error().is_some_and(|why| why.contains("election_min")));
    }
}
