//! The history of who has changed a flow or a catalog. It is part of their records, so it is written in the same commit
//! as each change, and is exported with them.

use std::fmt;

use serde::{Deserialize, Serialize};
use tenure_document::catalog::CatalogDocument;

use super::harm::HarmedFlows;

/// Maximum length of a note, in characters.
pub const MAX_NOTE_CHARS: usize = 200;
/// Maximum number of actions that a flow's record keeps. Every node that runs the flow has a copy of that record.
const MAX_FLOW_ACTIONS: usize = 8;
/// Maximum number of characters that are kept of a seek's position. A broker's position can be much longer.
const MAX_POSITION_CHARS: usize = 200;
/// Maximum number of events that a catalog keeps, besides its versions.
pub(super) const MAX_CATALOG_EVENTS: usize = 50;
/// Maximum number of earlier versions that a catalog keeps.
pub(super) const MAX_EARLIER_VERSIONS: usize = 20;
/// Maximum total size of a catalog's earlier versions. They must fit into one store entry with the largest document.
pub(super) const MAX_EARLIER_BYTES: usize = 192 * 1024;

/// When a change was made, by whom, and why. It is only shown, and no decision depends on it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Stamp {
    /// The wall clock of the server that made the change, in Unix milliseconds.
    pub at_ms: i64,
    /// The name of the API token. `None` if the request needed no token, or if Tenure made the change itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The user's note.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// An entry of a history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stamped<T> {
    /// What was done.
    pub action: T,
    /// When it was done, by whom, and why.
    pub stamp: Stamp,
}

/// A request that has changed a flow's desired state or position.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlowAction {
    /// `flow suspend`.
    Suspend,
    /// The flow was suspended because it matches a hold.
    Hold,
    /// `flow resume`.
    Resume,
    /// `flow terminate`.
    Terminate,
    /// `flow restart`.
    Restart,
    /// `flow restart --from-start`.
    RestartFromStart,
    /// `flow seek`, with the start of the position.
    Seek(String),
    /// `flow rejected --replay`.
    Replay,
}

impl FlowAction {
    /// Returns the action for a seek to `position`.
    pub fn seek(position: &str) -> FlowAction {
        let kept: String = position.chars().take(MAX_POSITION_CHARS).collect();
        FlowAction::Seek(if kept.len() < position.len() { kept + ".." } else { kept })
    }

    /// Returns the name that the API uses for this action.
    pub fn code(&self) -> &'static str {
        match self {
            FlowAction::Suspend => "suspended",
            FlowAction::Hold => "held",
            FlowAction::Resume => "resumed",
            FlowAction::Terminate => "terminated",
            FlowAction::Restart => "restarted",
            FlowAction::RestartFromStart => "restarted_from_start",
            FlowAction::Seek(_) => "seek",
            FlowAction::Replay => "replay",
        }
    }
}

impl fmt::Display for FlowAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FlowAction::Suspend | FlowAction::Resume | FlowAction::Terminate | FlowAction::Restart => {
                f.write_str(self.code())
            }
            FlowAction::Hold => f.write_str("suspended by a hold"),
            FlowAction::RestartFromStart => f.write_str("restarted from the start of the feed"),
            FlowAction::Seek(position) => write!(f, "seek to position {position}"),
            FlowAction::Replay => f.write_str("replay of rejected records"),
        }
    }
}

/// A flow's latest actions, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FlowActions(pub(super) Vec<Stamped<FlowAction>>);

impl FlowActions {
    pub(super) fn push(&mut self, action: FlowAction, stamp: Stamp) {
        push_bounded(&mut self.0, Stamped { action, stamp }, MAX_FLOW_ACTIONS);
    }
}

/// An event in a catalog's history that creates no new version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CatalogAction {
    /// `catalog pause`.
    Pause,
    /// `catalog resume`.
    Resume,
    /// A user has let the changes continue after a wave.
    ApproveWave,
    /// A user has approved the removal of this many flows.
    ApproveRemovals(usize),
    /// A wave has failed.
    WaveFailed(Vec<HarmedFlows>),
    /// A version has reached all flows.
    RolloutFinished {
        /// The version's number.
        version: u64,
        /// The number of flows that it has changed.
        flows: usize,
        /// True if the version has restarted flows without a wave, because none of them was running.
        is_unchecked: bool,
    },
}

impl CatalogAction {
    /// Returns the name that the API uses for this action.
    pub fn code(&self) -> &'static str {
        match self {
            CatalogAction::Pause => "rollout_paused",
            CatalogAction::Resume => "rollout_resumed",
            CatalogAction::ApproveWave => "wave_approved",
            CatalogAction::ApproveRemovals(_) => "removals_approved",
            CatalogAction::WaveFailed(_) => "wave_failed",
            CatalogAction::RolloutFinished { .. } => "rollout_finished",
        }
    }
}

impl fmt::Display for CatalogAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flows = |count: usize| if count == 1 { "1 flow".to_owned() } else { format!("{count} flows") };
        match self {
            CatalogAction::Pause => f.write_str("paused the changes to flows"),
            CatalogAction::Resume => f.write_str("resumed the changes to flows"),
            CatalogAction::ApproveWave => f.write_str("approved a wave"),
            CatalogAction::ApproveRemovals(count) => write!(f, "approved the removal of {}", flows(*count)),
            CatalogAction::WaveFailed(harms) => write!(f, "a wave failed: {}", HarmedFlows::summary(harms)),
            CatalogAction::RolloutFinished { version, flows: count, is_unchecked } => {
                let caveat =
                    if *is_unchecked { "; no wave has checked it, because none of them was running" } else { "" };
                write!(f, "version {version} is rolled out, and has changed {}{caveat}", flows(*count))
            }
        }
    }
}

/// Describes one version of a catalog's document.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Version {
    /// Counts the catalog's documents, starting at 1.
    pub number: u64,
    /// `None` if release 0.3.0 or earlier has stored the document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<Stamp>,
    /// If a rollback has created this version, the number of the version that it has restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<u64>,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.restores {
            Some(restored) => write!(f, "rolled back to version {restored}, as version {}", self.number),
            None => write!(f, "applied version {}", self.number),
        }
    }
}

impl Default for Version {
    fn default() -> Version {
        Version { number: 1, stamp: None, restores: None }
    }
}

/// A document that a catalog used to have.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct EarlierVersion {
    /// The version's number and origin.
    pub version: Version,
    /// The document, with its secrets sealed.
    pub document: CatalogDocument,
    /// Whether the version had reached all flows when it was replaced.
    pub was_rolled_out: bool,
}

/// Appends `item`, and drops the oldest items that exceed `limit`.
pub(super) fn push_bounded<T>(items: &mut Vec<T>, item: T, limit: usize) {
    items.push(item);
    items.drain(..items.len().saturating_sub(limit));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_keeps_only_its_eight_latest_actions() {
        let mut actions = FlowActions::default();
        (0..20).for_each(|at_ms| actions.push(FlowAction::Suspend, Stamp { at_ms, ..Stamp::default() }));
        assert_eq!(Vec::from_iter(actions.0.iter().map(|it| it.stamp.at_ms)), Vec::from_iter(12..20));
    }

    #[test]
    fn a_long_position_is_shortened_in_the_history() {
        assert_eq!(FlowAction::seek(&"ü".repeat(201)), FlowAction::Seek("ü".repeat(200) + ".."));
        assert_eq!(FlowAction::seek("7"), FlowAction::Seek("7".to_owned()));
    }
}
