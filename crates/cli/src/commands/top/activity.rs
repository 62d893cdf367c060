//! The list of recent activity in `tenure top`. Similar events are merged, so a hundred flows that moved for the same
//! reason take one line.

use std::collections::{BTreeSet, VecDeque};

use tenure_api::views::EventView;

use crate::commands::show;

/// Events of the same kind and cause are merged into one line if they are less than this many milliseconds apart.
const MERGE_WINDOW_MS: u64 = 5_000;
const MAX_LINES: usize = 60;

/// The most recent lines of activity, newest first.
#[derive(Default)]
pub(super) struct Activity(VecDeque<Line>);

struct Line {
    verb: String,
    cause: String,
    /// The IDs of the affected flows, or the name of the affected node.
    about: BTreeSet<String>,
    at: u64,
}

impl Activity {
    /// Adds an event, merging it into a recent line of the same kind and cause if there is one.
    pub(super) fn record(&mut self, event: &EventView) {
        let Some((verb, cause)) = describe(event) else { return };
        let is_same = |line: &Line| {
            event.flow.is_some()
                && line.verb == verb
                && line.cause == cause
                && event.at.abs_diff(line.at) < MERGE_WINDOW_MS
        };
        let former = self.0.iter().position(is_same).and_then(|place| self.0.remove(place));
        let mut about = former.map(|line| line.about).unwrap_or_default();
        about.insert(event.flow.as_ref().or(event.node.as_ref()).cloned().unwrap_or_default());
        self.0.push_front(Line { verb, cause, about, at: event.at });
        self.0.truncate(MAX_LINES);
    }

    /// Formats the lines, with their ages relative to `now` (in Unix milliseconds).
    pub(super) fn lines(&self, now: u64) -> impl Iterator<Item = String> {
        self.0.iter().map(move |Line { verb, cause, about, at }| {
            let ago = show::span(std::time::Duration::from_secs(now.saturating_sub(*at) / 1000));
            let about = match about.first() {
                Some(only) if about.len() == 1 => only.clone(),
                _ => show::count(about.len(), "flow"),
            };
            let cause = if cause.is_empty() { String::new() } else { format!(": {cause}") };
            format!("{ago:>7} ago  {}{cause}", format!("{about} {verb}").trim_start())
        })
    }
}

/// Returns what happened to a flow or node and why, or `None` if the event is not worth showing.
fn describe(event: &EventView) -> Option<(String, String)> {
    let verb = event.kind.split_once('.')?.1;
    match event.kind.as_str() {
        "flow.assigned" => {
            let why = event.why.as_ref()?;
            let verb = if matches!(why.code.as_str(), "new" | "resumed") { "placed" } else { "moved" };
            Some((verb.to_owned(), why.detail.clone()))
        }
        "flow.state" => match (event.condition.as_deref()?, &event.reason) {
            ("starting" | "stopping" | "stopped", _) => None,
            (condition, reason) => {
                let cause = reason.as_ref().map(|reason| reason.title.clone().unwrap_or_else(|| reason.code.clone()));
                Some((show::with_flag(event.state.as_deref()?, condition), cause.unwrap_or_default()))
            }
        },
        "flow.created" | "flow.removed" | "flow.updated" | "flow.restarted" | "flow.suspended" | "flow.terminated" => {
            Some((verb.to_owned(), String::new()))
        }
        "flow.data_problem" => Some(("with a data problem".to_owned(), event.reason.as_ref()?.title.clone()?)),
        "flow.data_cleared" => Some(("no longer affected".to_owned(), event.reason.as_ref()?.title.clone()?)),
        "flow.move_cancelled" => Some(("not moved".to_owned(), event.detail.clone())),
        "coordinator.elected" => Some(("became the coordinator".to_owned(), String::new())),
        "coordinator.vacant" => Some(("no coordinator".to_owned(), String::new())),
        kind if kind.starts_with("node.") => Some((verb.to_owned(), event.detail.clone())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(kind: &str, flow: Option<&str>, at: u64, more: serde_json::Value) -> EventView {
        let mut event = json!({ "id": "n1:1", "kind": kind, "revision": null, "flow": flow, "node": "n2", "detail": "x", "at": at });
        event.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        serde_json::from_value(event).unwrap()
    }

    #[test]
    fn flows_that_moved_for_the_same_reason_share_one_line() {
        let mut activity = Activity::default();
        let why = json!({ "why": { "code": "holder_gone", "node": "n2", "detail": "holder n2 gone" } });
        for (number, flow) in ["a", "b", "a"].into_iter().enumerate() {
            activity.record(&event("flow.assigned", Some(flow), 1000 * number as u64, why.clone()));
        }
        activity.record(&event("node.gone", None, 3000, json!({})));
        let lines: Vec<String> = activity.lines(5000).collect();
        assert_eq!(lines, ["     2s ago  n2 gone: x", "     3s ago  2 flows moved: holder n2 gone"]);
    }

    #[test]
    fn the_activity_list_omits_starting_flows_but_shows_other_state_changes() {
        let mut activity = Activity::default();
        activity.record(&event("flow.state", Some("a"), 0, json!({ "condition": "starting" })));
        assert_eq!(activity.lines(0).count(), 0);

        for (flow, condition, state) in [
            ("a", "retrying", "waiting"),
            ("b", "needs_you", "waiting"),
            ("c", "notable", "running"),
            ("d", "running", "running"),
        ] {
            activity.record(&event("flow.state", Some(flow), 0, json!({ "condition": condition, "state": state })));
        }
        let lines: Vec<String> = activity.lines(0).map(|line| line.replace("    0ms ago  ", "")).collect();
        assert_eq!(lines, ["d running", "c running [warning]", "b waiting [needs attention]", "a waiting"]);
    }
}
