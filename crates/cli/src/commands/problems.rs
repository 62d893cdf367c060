//! Summarises flows and their problems for `tenure flow ls` and `tenure top`. Problems are grouped by reason, each with
//! its remedy.

use std::{collections::BTreeMap, time::Duration};

use tenure_api::views::{FlowLine, ReasonView};
use tenure_core::flow_status::FlowCondition;

use super::show;

/// A group of flows that have the same reason code.
pub(super) struct Problem<'a> {
    /// The flows' condition; see [`tenure_core::flow_status::FlowCondition`].
    pub(super) condition: &'a str,
    reason: &'a ReasonView,
    flows: usize,
    /// The longest time for which one of these flows has had the reason. Zero if the server does not report it.
    age: Duration,
}

/// Returns the sort key of a flow's condition, worst first. Flows from a server that is too old to report a condition
/// sort last.
fn rank(flow: &FlowLine) -> usize {
    let known = FlowCondition::ALL.iter().position(|condition| condition.as_str() == flow.condition);
    known.unwrap_or(FlowCondition::ALL.len())
}

/// Groups flows by reason. The groups are sorted by condition, worst first, and then by number of flows.
pub(super) fn problems<'a>(flows: impl IntoIterator<Item = &'a FlowLine>) -> Vec<Problem<'a>> {
    let mut found: BTreeMap<(usize, &str), Problem<'a>> = BTreeMap::new();
    for flow in flows {
        let is_stuck = |reason: &ReasonView| flow.condition == "stopping" && reason.code != "stopping";
        let is_problem = |reason: &&ReasonView| rank(flow) <= FlowCondition::Notable as usize || is_stuck(reason);
        let Some(reason) = flow.reason.as_ref().filter(is_problem) else { continue };
        let new = || Problem { condition: &flow.condition, reason, flows: 0, age: Duration::ZERO };
        let problem = found.entry((rank(flow), &reason.code)).or_insert_with(new);
        problem.flows += 1;
        problem.age = problem.age.max(Duration::from_millis(flow.reason_for_ms.unwrap_or(0)));
    }
    let mut sorted: Vec<((usize, &str), Problem<'a>)> = found.into_iter().collect();
    sorted.sort_by_key(|((rank, _), problem)| (*rank, std::cmp::Reverse(problem.flows)));
    sorted.into_iter().map(|(_, problem)| problem).collect()
}

impl Problem<'_> {
    /// Returns one line with the number of flows, the reason's title, the duration and an example detail.
    pub(super) fn headline(&self) -> String {
        let title = self.reason.title.as_deref().unwrap_or(&self.reason.code);
        let since = if self.age.is_zero() { String::new() } else { format!(" for {}", show::span(self.age)) };
        format!("{:>6}  {title}{since}: {}", self.flows, self.reason.detail)
    }

    /// Returns the remedy, indented to go below the headline.
    pub(super) fn remedy(&self) -> String {
        format!("        {}", self.reason.remedy.as_deref().unwrap_or_default())
    }
}

/// Counts flows for a summary, such as `2 need attention, 1 waiting, 3 with a warning, 296 running, 4 suspended`.
///
/// A flagged flow is counted under its flag, and every other flow under its state. The groups are sorted by their worst
/// condition, except that suspended and terminated flows come last.
pub(super) fn tally<'a>(flows: impl IntoIterator<Item = &'a FlowLine>) -> String {
    const NEED_ATTENTION: &str = "need attention";
    let mut groups: BTreeMap<String, (usize, usize)> = BTreeMap::new();
    for flow in flows {
        let (label, order) = match FlowCondition::named(&flow.condition) {
            Some(FlowCondition::NeedsYou) => (NEED_ATTENTION.to_owned(), rank(flow)),
            Some(FlowCondition::Notable) => ("with a warning".to_owned(), rank(flow)),
            Some(FlowCondition::Stopped) => (flow.state.to_string(), usize::MAX),
            _ => (flow.state.to_string(), rank(flow)),
        };
        let (first, number) = groups.entry(label).or_insert((order, 0));
        *first = order.min(*first);
        *number += 1;
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, (order, _))| *order);
    let parts = groups.iter().map(|(label, (_, number))| match (label.as_str(), number) {
        (NEED_ATTENTION, 1) => "1 needs attention".to_owned(),
        _ => format!("{number} {label}"),
    });
    parts.collect::<Vec<String>>().join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn flow(state: &str, condition: &str) -> FlowLine {
        let mut line = json!({
            "id": "a", "desired": "run", "state": state, "reason": null, "node": null, "token": null, "generation": 1, "labels": {},
        });
        if !condition.is_empty() {
            line["condition"] = json!(condition);
        }
        serde_json::from_value(line).unwrap()
    }

    #[test]
    fn conditions_are_told_worst_first_and_of_an_older_server_the_states() {
        let new = [flow("running", "running"), flow("waiting", "needs_you"), flow("waiting", "needs_you")];
        assert_eq!(tally(&new), "2 need attention, 1 running");
        let mixed = [
            flow("suspended", "stopped"),
            flow("running", "running"),
            flow("running", "notable"),
            flow("waiting", "starting"),
            flow("waiting", "retrying"),
            flow("terminating", "stopping"),
            flow("running", "needs_you"),
        ];
        assert_eq!(
            tally(&mixed),
            "1 needs attention, 2 waiting, 1 with a warning, 1 terminating, 1 running, 1 suspended"
        );
        assert_eq!(tally(&[flow("running", ""), flow("waiting", "")]), "1 running, 1 waiting");
    }
}
