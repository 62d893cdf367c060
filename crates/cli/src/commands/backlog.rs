//! Describes the backlog of a flow or of the cluster.

use std::time::Duration;

use tenure_api::views::BacklogView;

use super::show;

/// Maximum number of nodes that are listed by name.
const MAX_NAMED_NODES: usize = 5;

/// Returns the lines `backlog` and `dropped`, as far as they apply.
pub(super) fn facts(backlog: Option<&BacklogView>) -> Vec<(&'static str, String)> {
    let Some(backlog) = backlog else { return Vec::new() };
    let dropped = backlog.last_drop_age_ms.map(|age| {
        ("dropped", format!("{}, most recently {} ago", show::count(backlog.dropped as usize, "record"), span(age)))
    });
    (backlog.records > 0).then(|| ("backlog", waiting(backlog))).into_iter().chain(dropped).collect()
}

fn waiting(BacklogView { records, bytes, age_ms, full_in_ms, nodes, .. }: &BacklogView) -> String {
    let (records, bytes) = (show::count(*records as usize, "record"), show::bytes(*bytes as f64));
    let nodes = if nodes.len() > MAX_NAMED_NODES { show::count(nodes.len(), "node") } else { nodes.join(", ") };
    let room = match full_in_ms {
        None => String::new(),
        Some(0) => "; full".to_owned(),
        Some(left) => format!("; full in about {}", span(*left)),
    };
    format!("{records} ({bytes}) on {nodes}; the oldest has waited {}{room}", span(*age_ms))
}

fn span(milliseconds: u64) -> String {
    show::span(Duration::from_millis(milliseconds))
}
