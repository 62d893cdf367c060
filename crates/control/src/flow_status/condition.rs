//! A flow's condition, which shows at a glance whether an operator has to act. It is derived from the flow's state and
//! reason, and decides the colour and the order in which flows are listed.

use serde::{Deserialize, Serialize};
use tenure_document::flow::reason::{Code, Reason};

use super::state::State;
use crate::store_entry::Desired;

/// The overall health of a flow, ordered from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlowCondition {
    /// The flow has a problem that only an operator can fix. Shown as the flag "needs attention".
    NeedsYou,
    /// The flow is not running, and is retried automatically.
    Retrying,
    /// The flow is running, but reports a reason such as `quiet`. Shown as the flag "warning".
    Notable,
    /// The flow is being placed on a node or started there.
    Starting,
    /// The flow is suspending or terminating.
    Stopping,
    /// The flow is suspended or terminated.
    Stopped,
    /// The flow is running normally. That includes a `serve` sink that is waiting for a reader.
    Running,
}

impl FlowCondition {
    /// All conditions, from worst to best.
    pub const ALL: [FlowCondition; 7] = [
        FlowCondition::NeedsYou,
        FlowCondition::Retrying,
        FlowCondition::Notable,
        FlowCondition::Starting,
        FlowCondition::Stopping,
        FlowCondition::Stopped,
        FlowCondition::Running,
    ];

    /// Derives the condition from a flow's desired state, observed state and reason.
    pub fn of(desired: Desired, state: State, reason: Option<&Reason>) -> FlowCondition {
        let code = reason.map(|reason| reason.code);
        if code.is_some_and(Code::needs_person) {
            return FlowCondition::NeedsYou;
        }
        match (desired, state) {
            (Desired::Run, State::Running) if code.is_some_and(|code| code != Code::NoReader) => FlowCondition::Notable,
            (Desired::Run, State::Running) => FlowCondition::Running,
            (Desired::Run, _) => match code {
                None | Some(Code::Starting | Code::Stopping | Code::Paced | Code::Fenced) => FlowCondition::Starting,
                Some(_) => FlowCondition::Retrying,
            },
            (_, State::Suspending | State::Terminating) => FlowCondition::Stopping,
            (_, _) => FlowCondition::Stopped,
        }
    }

    /// Whether the flow is failing: it needs an operator or is being retried, as opposed to starting up normally.
    pub fn is_failing(self) -> bool {
        matches!(self, FlowCondition::NeedsYou | FlowCondition::Retrying)
    }

    /// The condition as it appears in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            FlowCondition::NeedsYou => "needs_you",
            FlowCondition::Retrying => "retrying",
            FlowCondition::Notable => "notable",
            FlowCondition::Starting => "starting",
            FlowCondition::Stopping => "stopping",
            FlowCondition::Stopped => "stopped",
            FlowCondition::Running => "running",
        }
    }

    /// Looks up a condition by its name in the API.
    pub fn named(name: &str) -> Option<FlowCondition> {
        FlowCondition::ALL.into_iter().find(|condition| condition.as_str() == name)
    }

    /// Returns the flag to show next to the flow's state, if any. Human-readable output shows the state and this flag,
    /// never the name of the condition.
    pub fn flag(self) -> Option<&'static str> {
        match self {
            FlowCondition::NeedsYou => Some("needs attention"),
            FlowCondition::Notable => Some("warning"),
            FlowCondition::Retrying
            | FlowCondition::Starting
            | FlowCondition::Stopping
            | FlowCondition::Stopped
            | FlowCondition::Running => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition(desired: Desired, state: State, code: Option<Code>) -> FlowCondition {
        FlowCondition::of(desired, state, code.map(|code| Reason::new(code, "x")).as_ref())
    }

    #[test]
    fn the_condition_of_a_waiting_flow_depends_on_its_reason_code() {
        let waiting = |code| condition(Desired::Run, State::Waiting, Some(code));
        assert_eq!(waiting(Code::SecretMissing), FlowCondition::NeedsYou);
        assert_eq!(waiting(Code::SourceClosed), FlowCondition::Retrying);
        assert_eq!(waiting(Code::Paced), FlowCondition::Starting);
        assert_eq!(condition(Desired::Run, State::Pending, Some(Code::NoNode)), FlowCondition::NeedsYou);
        assert_eq!(condition(Desired::Run, State::Unknown, Some(Code::NoNews)), FlowCondition::Retrying);
    }

    #[test]
    fn the_condition_of_a_running_flow_depends_on_its_reason_code() {
        assert_eq!(condition(Desired::Run, State::Running, None), FlowCondition::Running);
        assert_eq!(condition(Desired::Run, State::Running, Some(Code::NoReader)), FlowCondition::Running);
        assert_eq!(condition(Desired::Run, State::Running, Some(Code::Quiet)), FlowCondition::Notable);
        assert_eq!(condition(Desired::Run, State::Running, Some(Code::CountsAnew)), FlowCondition::NeedsYou);
    }

    #[test]
    fn a_suspended_or_terminated_flow_needs_attention_only_if_its_stop_was_forced() {
        assert_eq!(condition(Desired::Suspended, State::Suspending, Some(Code::Stopping)), FlowCondition::Stopping);
        assert_eq!(condition(Desired::Suspended, State::Suspended, None), FlowCondition::Stopped);
        assert_eq!(condition(Desired::Terminated, State::Terminated, Some(Code::Forced)), FlowCondition::NeedsYou);
    }

    #[test]
    fn condition_names_match_their_json_form_in_the_api() {
        for condition in FlowCondition::ALL {
            assert_eq!(serde_json::to_value(condition).unwrap(), condition.as_str());
            assert_eq!(FlowCondition::named(condition.as_str()), Some(condition));
        }
        assert!(FlowCondition::ALL.is_sorted());
        let flags: Vec<&str> = FlowCondition::ALL.into_iter().filter_map(FlowCondition::flag).collect();
        assert_eq!(flags, ["needs attention", "warning"]);
    }
}
