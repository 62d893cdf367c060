//! Counts the records that a feed has produced but that are not stored, whether or not a reader was connected.

use std::{fmt, iter::Sum};

use super::super::LiveBed;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Losses {
    pub(super) produced: u64,
    pub(super) lost: u64,
    pub(super) doubled: u64,
}

impl Losses {
    /// Counts each feed's records whose `seq` is above its entry in `from` and at most its entry in `to`.
    pub(super) fn between(live: &LiveBed, from: &[u64], to: &[u64]) -> Vec<Losses> {
        let rows = live.sql(&format!(
            "SELECT high - low, count(DISTINCT seq), count(seq) \
             FROM unnest(ARRAY{from:?}, ARRAY{to:?}) WITH ORDINALITY AS feeds (low, high, place) \
             LEFT JOIN trades ON feed = place - 1 AND seq > low AND seq <= high \
             GROUP BY place, low, high ORDER BY place"
        ));
        let losses = |row: &str| {
            let numbers = Vec::from_iter(row.split('|').map(|number| number.parse::<u64>().expect("a number")));
            Losses { produced: numbers[0], lost: numbers[0] - numbers[1], doubled: numbers[2] - numbers[1] }
        };
        rows.lines().map(losses).collect()
    }

    pub(super) fn is_none(self) -> bool {
        (self.lost, self.doubled) == (0, 0)
    }
}

impl Sum for Losses {
    fn sum<I: Iterator<Item = Losses>>(feeds: I) -> Losses {
        feeds.fold(Losses::default(), |sum, feed| Losses {
            produced: sum.produced + feed.produced,
            lost: sum.lost + feed.lost,
            doubled: sum.doubled + feed.doubled,
        })
    }
}

impl fmt::Display for Losses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "produced {}, lost {}, doubled {}", self.produced, self.lost, self.doubled)
    }
}
