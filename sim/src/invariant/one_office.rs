//! Only one node is the coordinator at a time, and its session is open when it acquires the leadership. Each
//! coordinator acquires the leadership at a higher revision than its predecessor, unless the store was restored in
//! between.

use std::collections::BTreeMap;

use tenure_document::id::{NodeName, Revision, SessionId};

use super::Invariant;
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct OneOffice {
    open: BTreeMap<NodeName, SessionId>,
    /// The latest coordinator, and the revision at which it was elected. It is kept while there is no coordinator.
    last: Option<Incumbent>,
    vacant: bool,
}

#[derive(PartialEq)]
struct Incumbent {
    node: NodeName,
    session: SessionId,
    since: Revision,
}

impl Invariant for OneOffice {
    fn rule(&self) -> &'static str {
        "one_office"
    }

    fn sentence(&self) -> &'static str {
        "The office has one holder at a time, whose session is open, and a later one never has an earlier revision."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        match event {
            Event::SessionOpened { node, session, .. } => {
                self.open.insert(node.clone(), *session);
            }
            Event::SessionEnded { node, .. } => {
                self.open.remove(node);
            }
            // A restore discards the leadership, and also ends all sessions.
            Event::Restored { .. } => self.last = None,
            Event::Office { by: None, .. } => self.vacant = true,
            Event::Office { by: Some((node, session)), at } => {
                let next = Incumbent { node: node.clone(), session: *session, since: *at };
                self.follows(&next)?;
                if self.open.get(node) != Some(session) {
                    return Err(format!("{node}/{session} has the office without a session"));
                }
                (self.last, self.vacant) = (Some(next), false);
            }
            _ => (),
        }
        Ok(())
    }
}

impl OneOffice {
    fn follows(&self, next: &Incumbent) -> Result<(), String> {
        let Incumbent { node, session, since } = next;
        match &self.last {
            Some(last) if !self.vacant && last != next => {
                Err(format!("{node}/{session} has the office @{since} while {}/{} has it", last.node, last.session))
            }
            Some(last) if self.vacant && *since <= last.since => Err(format!(
                "{node}/{session} has the office @{since} after {}/{} @{}",
                last.node, last.session, last.since
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses, acquits, ended, node, opened};

    fn office(p: u64, session: u64, at: u64) -> Event {
        Event::Office { by: Some((node(p), SessionId(session))), at: Revision(at) }
    }

    fn vacant() -> Event {
        Event::Office { by: None, at: Revision(50) }
    }

    #[test]
    fn there_is_only_one_coordinator_at_a_time() {
        acquits::<OneOffice>([
            opened(1, 7),
            opened(2, 8),
            office(1, 7, 9),
            office(1, 7, 9),
            vacant(),
            office(2, 8, 51),
        ]);
        accuses::<OneOffice>([opened(1, 7), opened(2, 8), office(1, 7, 9), office(2, 8, 9)]);
        accuses::<OneOffice>([opened(1, 7), opened(2, 8), office(1, 7, 9), office(2, 8, 51)]);
        accuses::<OneOffice>([opened(1, 7), office(1, 7, 9), office(1, 7, 51)]);
    }

    #[test]
    fn the_coordinator_must_have_an_open_session() {
        accuses::<OneOffice>([office(1, 7, 9)]);
        accuses::<OneOffice>([opened(1, 7), ended(1, 7), office(1, 7, 9)]);
        accuses::<OneOffice>([opened(1, 7), ended(1, 7), opened(1, 8), office(1, 7, 9)]);
    }

    #[test]
    fn each_new_coordinator_must_be_elected_at_a_higher_store_revision() {
        accuses::<OneOffice>([opened(1, 7), opened(2, 8), office(1, 7, 9), vacant(), office(2, 8, 9)]);
        acquits::<OneOffice>([
            opened(1, 7),
            office(1, 7, 9),
            Event::Restored { at: Revision(60) },
            opened(2, 8),
            office(2, 8, 9),
        ]);
    }
}
