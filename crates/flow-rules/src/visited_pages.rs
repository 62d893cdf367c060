//! Detects an API whose pages lead back to an earlier page.

use std::collections::BTreeSet;

use tenure_document::moment::Rng;

/// Maximum number of pages that are remembered. A longer cycle is not detected.
const MAX_VISITED_PAGES: usize = 10_000;

/// The pages that one poll has read. The first page has an empty name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VisitedPages {
    hashes: BTreeSet<u64>,
    /// Present if the current response is the first page in place of a refused one. Holds whether this poll has read the
    /// first page before.
    restart: Option<bool>,
}

impl VisitedPages {
    /// The state before a poll.
    pub const NONE: VisitedPages = VisitedPages { hashes: BTreeSet::new(), restart: None };

    /// Notes that the upstream has refused a page, and that the first page was read instead.
    pub fn start_over(&mut self) {
        *self = VisitedPages { restart: Some(self.hashes.contains(&hash(""))), ..VisitedPages::NONE };
    }

    /// Notes that `page` was read, and returns true if the `next` page would continue a cycle. The poll ends in that
    /// case, and also if there is no next page.
    pub fn closes_cycle(&mut self, page: &str, next: Option<&str>) -> bool {
        if self.hashes.len() >= MAX_VISITED_PAGES {
            self.hashes.clear();
        }
        let restart = self.restart.take();
        self.hashes.insert(hash(if restart.is_some() { "" } else { page }));
        let is_cycle = next.is_some_and(|next| restart == Some(true) || self.hashes.contains(&hash(next)));
        if is_cycle || next.is_none() {
            self.hashes.clear();
        }
        is_cycle
    }
}

fn hash(page: &str) -> u64 {
    Rng::from_seed(1).fork(page).next_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_a_cycle_only_within_one_poll() {
        let mut visited = VisitedPages::NONE;
        let steps =
            [("", Some("2")), ("2", None), ("", Some("2")), ("2", Some("3")), ("3", Some("2")), ("2", Some("3"))];
        assert_eq!(
            steps.map(|(page, next)| visited.closes_cycle(page, next)),
            [false, false, false, false, true, false]
        );
    }

    #[test]
    fn a_poll_starts_over_only_once() {
        let mut visited = VisitedPages::NONE;
        assert!(!visited.closes_cycle("2", Some("3")));
        visited.start_over();
        assert!(!visited.closes_cycle("3", Some("2")));
        visited.start_over();
        assert!(visited.closes_cycle("2", Some("fresh")));
    }
}
