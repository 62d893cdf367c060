//! A message is acknowledged only after all of its records were committed.

use std::collections::BTreeMap;

use tenure_document::id::FlowId;

use super::Invariant;
use crate::{event::Event, time::Time};

#[derive(Default)]
pub(super) struct OnlyCommitsAreAcknowledged {
    /// The highest position that each flow has ever committed. A sink that later loses a commit does not lower it,
    /// because the pipeline cannot know of the loss.
    committed: BTreeMap<FlowId, u64>,
}

impl Invariant for OnlyCommitsAreAcknowledged {
    fn rule(&self) -> &'static str {
        "only_commits_are_acknowledged"
    }

    fn sentence(&self) -> &'static str {
        "A message is acknowledged only after all of its records were committed."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        match event {
            Event::Committed { flow, position: Some(position), .. } => {
                let highest = self.committed.entry(flow.clone()).or_default();
                *highest = (*position).max(*highest);
            }
            Event::Acknowledged { flow, through } => {
                let committed = self.committed.get(flow).copied().unwrap_or(0);
                if *through > committed {
                    return Err(format!(
                        "{flow}: record {through} was acknowledged, but only {committed} are committed"
                    ));
                }
            }
            _ => (),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses, acquits, committed, flow, rewound};

    fn acknowledged(through: u64) -> Event {
        Event::Acknowledged { flow: flow(), through }
    }

    #[test]
    fn a_message_may_be_acknowledged_only_after_its_last_record_is_committed() {
        let first = || committed(1, 1, 2, &[1, 2]);
        acquits::<OnlyCommitsAreAcknowledged>([first(), acknowledged(1), acknowledged(2)]);
        acquits::<OnlyCommitsAreAcknowledged>([first(), rewound(1, 1, 0, 0), acknowledged(2)]);
        accuses::<OnlyCommitsAreAcknowledged>([acknowledged(1)]);
        accuses::<OnlyCommitsAreAcknowledged>([first(), acknowledged(3)]);
    }
}
