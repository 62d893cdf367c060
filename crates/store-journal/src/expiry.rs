//! When leases are over, as one server measures it: by its own steady clock, which is an argument.
//!
//! A renewal gives a lease's row a new tag. A server that has seen the same tag for the lease's whole time to live writes over the
//! row that the lease is over, on the condition that it still has that tag. So a renewal that came before is never
//! overlooked, and one that comes later finds the lease gone. Only then the end is proposed.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use tenure_store::{LeaseId, TimeoutScale};
use tokio::time::Instant;

/// Who began to open or to end a lease does not finish it after so long, so another does. Scaled with the RPC timeout.
const LEFT_HALF_DONE: Duration = Duration::from_secs(1);

/// What a lease's row says.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Word {
    /// It was renewed through this server.
    Alive(ServerLease),
    /// Its time was over. It cannot be renewed any more, and its end is being written into the log.
    Over,
}

/// A server of the cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ServerLease {
    /// Where others reach it.
    pub addr: String,
    /// Its name, for people.
    pub name: String,
}

/// A lease's row, as it was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LeaseRow {
    pub(crate) tag: u64,
    /// None if only a newer release can read it.
    pub(crate) word: Option<Word>,
}

/// What should be done about a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Due {
    /// It has no row: the server that opened it did not come to that.
    Row(LeaseId),
    /// Nobody has renewed it in time. It is over if its row still has this tag.
    Over(LeaseId, u64),
    /// Its row says that it is over, and the log does not yet.
    End(LeaseId),
    /// The lease has ended, its row is left.
    Remove(LeaseId, u64),
}

/// Since when the rows are as they are.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    seen: BTreeMap<LeaseId, (Option<u64>, Instant)>,
    scale: TimeoutScale,
}

impl Expiry {
    pub(crate) fn new(scale: TimeoutScale) -> Expiry {
        Expiry { seen: BTreeMap::new(), scale }
    }

    /// Judges the rows that were read at `now`, given the leases that there were at a later moment, and since when they
    /// could be renewed.
    pub(crate) fn look(
        &mut self,
        now: Instant,
        renewable: Instant,
        rows: &BTreeMap<LeaseId, LeaseRow>,
        leases: &BTreeMap<LeaseId, Duration>,
    ) -> Vec<Due> {
        self.seen.values_mut().for_each(|(_, since)| *since = renewable.clamp(*since, now));
        self.seen.retain(|lease, _| leases.contains_key(lease));
        let ended = rows.iter().filter(|(lease, _)| !leases.contains_key(lease));
        let mut due: Vec<Due> = ended.map(|(lease, said)| Due::Remove(*lease, said.tag)).collect();
        due.extend(leases.iter().filter_map(|(lease, ttl)| self.judge(now, *lease, *ttl, rows.get(lease))));
        due
    }

    fn judge(&mut self, now: Instant, lease: LeaseId, ttl: Duration, said: Option<&LeaseRow>) -> Option<Due> {
        let tag = said.map(|said| said.tag);
        let (before, since) = self.seen.entry(lease).or_insert((tag, now));
        if *before != tag {
            (*before, *since) = (tag, now);
        }
        let age = now - *since;
        let is_abandoned = age >= self.scale.apply(LEFT_HALF_DONE);
        match said {
            None => is_abandoned.then_some(Due::Row(lease)),
            Some(LeaseRow { word: Some(Word::Over), .. }) => is_abandoned.then_some(Due::End(lease)),
            Some(LeaseRow { tag, .. }) => (age >= ttl).then_some(Due::Over(lease, *tag)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(5);
    const LEASE: LeaseId = LeaseId(7);

    struct Looks {
        expiry: Expiry,
        now: Instant,
        renewable: Instant,
    }

    impl Looks {
        fn new() -> Looks {
            let now = Instant::now();
            Looks { expiry: Expiry::default(), now, renewable: now }
        }

        /// Looks every 200 ms for so long, and gives what was due at last.
        fn for_ms(&mut self, ms: u64, row: Option<(u64, Word)>) -> Vec<Due> {
            let rows = row.map(|(tag, word)| (LEASE, LeaseRow { tag, word: Some(word) })).into_iter().collect();
            let mut due = Vec::new();
            for _ in 0..ms / 200 {
                self.now += Duration::from_millis(200);
                due = self.expiry.look(self.now, self.renewable, &rows, &BTreeMap::from([(LEASE, TTL)]));
            }
            due
        }
    }

    fn alive() -> Word {
        Word::Alive(ServerLease { addr: "h:1".to_owned(), name: "n".to_owned() })
    }

    #[test]
    fn a_lease_is_over_when_its_row_was_the_same_for_its_whole_time() {
        let mut looks = Looks::new();
        assert_eq!(looks.for_ms(5_000, Some((1, alive()))), []);
        assert_eq!(looks.for_ms(200, Some((1, alive()))), [Due::Over(LEASE, 1)]);
        // Renewed at the last moment.
        assert_eq!(looks.for_ms(5_000, Some((2, alive()))), []);
    }

    #[test]
    fn after_an_outage_every_lease_has_its_full_time_again() {
        let mut looks = Looks::new();
        assert_eq!(looks.for_ms(4_000, Some((1, alive()))), []);
        looks.renewable = looks.now + Duration::from_millis(200);
        assert_eq!(looks.for_ms(5_000, Some((1, alive()))), []);
        assert_eq!(looks.for_ms(400, Some((1, alive()))), [Due::Over(LEASE, 1)]);
    }

    #[test]
    fn what_somebody_left_half_done_is_finished_by_another() {
        let mut looks = Looks::new();
        assert_eq!(looks.for_ms(1_000, None), []);
        assert_eq!(looks.for_ms(200, None), [Due::Row(LEASE)]);
        assert_eq!(looks.for_ms(1_000, Some((3, Word::Over))), []);
        assert_eq!(looks.for_ms(200, Some((3, Word::Over))), [Due::End(LEASE)]);
    }

    #[test]
    fn the_row_of_a_lease_that_has_ended_is_removed() {
        let rows = BTreeMap::from([(LEASE, LeaseRow { tag: 4, word: None })]);
        let now = Instant::now();
        let due = Expiry::default().look(now, now, &rows, &BTreeMap::new());
        assert_eq!(due, [Due::Remove(LEASE, 4)]);
    }
}
