//! Summarises flows and their problems for `tenure flow ls` and `tenure top`. Problems are grouped by reason, each with
//! its remedy.

use std::{collections::BTreeMap, time::Duration};

use tenure_api::views::{FlowLine, ReasonView};
use tenure_control::flow_status::FlowCondition;

use super::show;

/// Maximum number of different label sets that a problem names.
const MAX_LISTED_LABELS: usize = 8;
/// Maximum number of flows that a problem names for each label set.
const MAX_LISTED_IDS: usize = 3;

/// A group of flows that have the same reason code and remedy.
pub(super) struct Problem<'a> {
    /// The flows' condition; see [`tenure_control::flow_status::FlowCondition`]. A data problem is always a warning.
    pub(super) condition: &'a str,
    reason: &'a ReasonView,
    flows: Vec<&'a FlowLine>,
    /// The longest time for which one of these flows has had the reason. Zero if the server does not report it.
    age: Duration,
}

/// Returns the sort key of a flow's condition, worst first. An unknown condition sorts last.
fn rank(flow: &FlowLine) -> usize {
    let known = FlowCondition::ALL.iter().position(|condition| condition.as_str() == flow.condition);
    known.unwrap_or(FlowCondition::ALL.len())
}

/// Groups flows by their reason and by each of their data problems. The groups are sorted by condition, worst first, and
/// then by number of flows.
pub(super) fn problems<'a>(flows: impl IntoIterator<Item = &'a FlowLine>) -> Vec<Problem<'a>> {
    let mut found: BTreeMap<_, Problem<'a>> = BTreeMap::new();
    for flow in flows {
        let mut add = |rank: usize, condition: &'a str, reason: &'a ReasonView, age_ms: Option<u64>| {
            let new = || Problem { condition, reason, flows: Vec::new(), age: Duration::ZERO };
            let problem = found.entry((rank, &reason.code, &reason.remedy)).or_insert_with(new);
            problem.flows.push(flow);
            problem.age = problem.age.max(Duration::from_millis(age_ms.unwrap_or(0)));
        };
        let is_stuck = |reason: &ReasonView| flow.condition == "stopping" && reason.code != "stopping";
        let is_problem = |reason: &&ReasonView| rank(flow) <= FlowCondition::Notable as usize || is_stuck(reason);
        let main = flow.reason.as_ref().filter(is_problem);
        if let Some(reason) = main {
            add(rank(flow), flow.condition.as_str(), reason, flow.reason_for_ms);
        }
        for reason in flow.data_problems.iter().filter(|it| main.is_none_or(|main| main.code != it.code)) {
            add(FlowCondition::Notable as usize, FlowCondition::Notable.as_str(), reason, None);
        }
    }
    let mut sorted = Vec::from_iter(found);
    sorted.sort_by_key(|((rank, ..), problem)| (*rank, std::cmp::Reverse(problem.flows.len())));
    sorted.into_iter().map(|(_, problem)| problem).collect()
}

impl Problem<'_> {
    /// Returns one line with the number of flows, the reason's title, the duration and the first flow's detail. If
    /// there are several flows, the line names that flow, because the detail can have a count of its own.
    pub(super) fn headline(&self) -> String {
        let title = self.reason.title.as_deref().unwrap_or(&self.reason.code);
        let since = if self.age.is_zero() { String::new() } else { format!(" for {}", show::span(self.age)) };
        let example = if let [first, _, ..] = &self.flows[..] { format!("; flow {}", first.id) } else { String::new() };
        format!("{:>6}  {title}{since}{example}: {}", self.flows.len(), self.reason.detail)
    }

    /// Returns the flows' IDs and labels, indented to go below the headline. Flows with the same labels are named
    /// together.
    pub(super) fn affected(&self) -> String {
        let mut by_labels = BTreeMap::<&BTreeMap<String, String>, Vec<&str>>::new();
        for flow in &self.flows {
            by_labels.entry(&flow.labels).or_default().push(flow.id.as_str());
        }
        let (mut parts, mut unlisted) = (Vec::new(), self.flows.len());
        for (labels, ids) in by_labels.into_iter().take(MAX_LISTED_LABELS) {
            let (named, others) = ids.split_at(ids.len().min(MAX_LISTED_IDS));
            let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            let labels = if labels.is_empty() { String::new() } else { format!(" ({})", show::labels(labels)) };
            parts.push(format!("{}{others}{labels}", named.join(", ")));
            unlisted -= ids.len();
        }
        if unlisted > 0 {
            parts.push(format!("and {} with other labels", show::count(unlisted, "flow")));
        }
        format!("        {}", parts.join("; "))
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
        let line = json!({
            "id": "a", "desired": "run", "state": state, "reason": null, "node": null, "token": null, "generation": 1, "labels": {},
            "condition": condition,
        });
        serde_json::from_value(line).unwrap()
    }

    fn with_problems(id: &str, customer: usize, condition: &str, reason: &str, data_problems: &[&str]) -> FlowLine {
        let view = |code: &str| {
            serde_json::from_value::<ReasonView>(json!({ "code": code, "detail": "x", "needs_person": false })).unwrap()
        };
        FlowLine {
            id: id.to_owned(),
            labels: BTreeMap::from([("customer".to_owned(), customer.to_string())]),
            reason: Some(view(reason)),
            data_problems: data_problems.iter().copied().map(view).collect(),
            ..flow("running", condition)
        }
    }

    #[test]
    fn a_problem_that_affects_several_flows_is_listed_once() {
        let flows = [
            with_problems("a", 1, "notable", "records_missing", &["records_missing", "lagging"]),
            with_problems("b", 2, "retrying", "source_closed", &["records_missing"]),
        ];
        let line = |it: &Problem<'_>| format!("{}|{}|{}", it.condition, it.headline().trim(), it.affected().trim());
        assert_eq!(
            Vec::from_iter(problems(&flows).iter().map(line)),
            [
                "retrying|1  source_closed: x|b (customer=2)",
                "notable|2  records_missing; flow a: x|a (customer=1); b (customer=2)",
                "notable|1  lagging: x|a (customer=1)",
            ]
        );
    }

    #[test]
    fn a_long_list_of_affected_flows_is_abbreviated() {
        let flows = Vec::from_iter((0..10_000).map(|n| with_problems(&format!("f{n}"), n % 10, "notable", "x", &[])));
        let affected = problems(&flows)[0].affected();
        assert!(affected.starts_with("        f0, f10, f20 and 997 more (customer=0); f1, "), "{affected}");
        assert!(affected.ends_with("(customer=7); and 2000 flows with other labels"), "{affected}");
    }

    #[test]
    fn the_summary_of_flow_counts_lists_the_worst_conditions_first() {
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
    }
}
