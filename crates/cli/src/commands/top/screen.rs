//! Lays out the screen of `tenure top`.

use std::{
    collections::BTreeMap,
    time::{SystemTime, UNIX_EPOCH},
};

use owo_colors::OwoColorize;
use tenure_api::views::{CatalogProblemView, ClusterView, FlowLine, NodePage, NodeView};

use super::activity::Activity;
use crate::commands::{
    problems::{Problem, problems, tally},
    show,
};

/// The data that one screen shows.
pub(super) struct Screen<'a> {
    pub(super) flows: &'a BTreeMap<String, FlowLine>,
    pub(super) nodes: &'a NodePage,
    pub(super) cluster: &'a ClusterView,
    pub(super) activity: &'a Activity,
}

/// The severity of a line, which determines its colour.
#[derive(Clone, Copy, PartialEq)]
enum Tone {
    Plain,
    Dim,
    Good,
    Warning,
    Bad,
}

type Line = (Tone, String);

impl Screen<'_> {
    /// Renders the screen as at most `height` lines of at most `width` characters.
    pub(super) fn lines(&self, width: usize, height: usize) -> Vec<String> {
        let mut lines = wrapped(self.head(), width);
        let room = height.saturating_sub(lines.len());
        // Reserve up to a third of the space for nodes. Problems take as much of the rest as they need, and recent
        // activity gets whatever is left.
        let nodes = self.nodes();
        lines.extend(truncated(wrapped(self.problems(), width), room - nodes.len().min(room / 3)));
        lines.extend(truncated(nodes, (height.saturating_sub(lines.len()) / 3 * 2).max(room / 3)));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as u64);
        let happened: Vec<Line> = self.activity.lines(now).map(|line| (Tone::Plain, line)).collect();
        lines.extend([(Tone::Plain, String::new())].into_iter().filter(|_| !happened.is_empty()));
        lines.extend(happened);
        lines.truncate(height);
        lines.into_iter().map(|line| painted(line, width)).collect()
    }

    fn head(&self) -> Vec<Line> {
        let flows = self.flows.values();
        let down = flows.clone().filter(|flow| matches!(flow.condition.as_str(), "needs_you" | "retrying")).count();
        let catalogs = &self.cluster.catalog_problems;
        let tone = match (down, self.cluster.quorum, catalogs.len()) {
            (0, true, 0) => Tone::Good,
            (0, true, _) => Tone::Warning,
            _ => Tone::Bad,
        };
        let summary = if self.flows.is_empty() {
            "no flows; create some with `tenure apply -f FILE`".to_owned()
        } else {
            format!("{}: {}", show::count(self.flows.len(), "flow"), tally(flows.clone()))
        };
        let summary = match catalogs.len() {
            0 => summary,
            problems => format!("{summary}; {}", show::count(problems, "catalog problem")),
        };
        let records: f64 = flows.clone().filter_map(|flow| flow.records_per_second).sum();
        let bytes: f64 = flows.filter_map(|flow| flow.bytes_per_second).sum();
        let facts =
            format!("{records:.0} records/s, {}/s; reported by {}", show::bytes(bytes), self.cluster.answered_by);
        let complaints = self.cluster.complaints.iter().map(|complaint| (Tone::Bad, complaint.clone()));
        [(tone, summary), (Tone::Dim, facts)].into_iter().chain(complaints).collect()
    }

    fn problems(&self) -> Vec<Line> {
        let problem_lines = |problem: &Problem<'_>| {
            let tone = if problem.condition == "notable" { Tone::Warning } else { Tone::Bad };
            [(tone, problem.headline()), (Tone::Plain, problem.affected()), (Tone::Dim, problem.remedy())]
        };
        let catalog_lines = |problem: &CatalogProblemView| {
            let tone = if problem.code == "bad_rows" { Tone::Warning } else { Tone::Bad };
            [
                (tone, format!("{}: {}", problem.title, problem.detail)),
                (Tone::Dim, format!("        {}", problem.remedy)),
            ]
        };
        let mut all: Vec<Line> = problems(self.flows.values()).iter().flat_map(problem_lines).collect();
        all.extend(self.cluster.catalog_problems.iter().flat_map(catalog_lines));
        let gap = (!all.is_empty()).then(|| (Tone::Plain, String::new()));
        gap.into_iter().chain(all).collect()
    }

    fn nodes(&self) -> Vec<Line> {
        let names = self.nodes.nodes.iter().map(|node| &node.name).chain(self.nodes.dead.iter().map(|dead| &dead.name));
        let wide = names.map(String::len).fold(4, usize::max);
        let has_standbys = self.nodes.nodes.iter().any(|node| node.standbys > 0);
        let standbys = |text: &str| if has_standbys { format!(" {text:>9}") } else { String::new() };
        let header = format!(
            "{:<wide$}  {:<9} {:>6} {:>8} {:>10} {:>5}{}",
            "NODE",
            "STATE",
            "FLOWS",
            "RUNNING",
            "RECORDS/S",
            "FULL",
            standbys("STANDBYS")
        );
        let mut rates: BTreeMap<&str, f64> = BTreeMap::new();
        for flow in self.flows.values() {
            let Some(node) = &flow.node else { continue };
            *rates.entry(node).or_default() += flow.records_per_second.unwrap_or(0.0);
        }
        let line = |node: &NodeView| {
            let state = node.cordon.as_ref().filter(|_| node.state == "live").unwrap_or(&node.state);
            let full = node.capacity.filter(|capacity| *capacity > 0);
            let full = full.map_or_else(String::new, |capacity| format!("{} %", node.weight * 100 / capacity));
            let rate = rates.get(node.name.as_str()).copied().unwrap_or(0.0);
            let text = format!(
                "{:<wide$}  {state:<9} {:>6} {:>8} {rate:>10.0} {full:>5}{}",
                node.name,
                node.flows,
                node.running,
                standbys(&node.standbys.to_string())
            );
            (if state == "live" { Tone::Plain } else { Tone::Warning }, text)
        };
        let there = |name: &str| self.nodes.nodes.iter().any(|node| node.name == name);
        let dead = self.nodes.dead.iter().filter(|dead| !there(&dead.name));
        let dead = dead.map(|dead| (Tone::Bad, format!("{:<wide$}  gone", dead.name)));
        let head = [(Tone::Plain, String::new()), (Tone::Dim, header)];
        let mut living: Vec<Line> = self.nodes.nodes.iter().map(line).collect();
        // List healthy nodes last, so that they are the ones cut off if space runs out.
        living.sort_by_key(|(tone, _)| *tone == Tone::Plain);
        head.into_iter().chain(dead).chain(living).collect()
    }
}

/// Wraps long lines onto indented continuation lines, because a truncated remedy is useless.
fn wrapped(lines: Vec<Line>, width: usize) -> Vec<Line> {
    let options = show::wrapping(width).subsequent_indent("        ");
    let wrap =
        |(tone, text): &Line| Vec::from_iter(textwrap::wrap(text, &options).iter().map(|it| (*tone, it.to_string())));
    lines.iter().flat_map(wrap).collect()
}

/// Truncates `lines` to `limit` lines, of which the last says how many were left out.
fn truncated(mut lines: Vec<Line>, limit: usize) -> Vec<Line> {
    if lines.len() > limit.max(2) {
        let left = lines.len() - limit.max(2) + 1;
        lines.truncate(limit.max(2) - 1);
        lines.push((Tone::Dim, format!("        .. {left} more lines")));
    }
    lines
}

fn painted((tone, text): Line, width: usize) -> String {
    let shown: String = show::printable(&text).chars().take(width).collect();
    match tone {
        Tone::Plain => shown,
        Tone::Dim => shown.dimmed().to_string(),
        Tone::Good => shown.green().bold().to_string(),
        Tone::Warning => shown.yellow().to_string(),
        Tone::Bad => shown.red().bold().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn flow(id: &str, condition: &str, reason: serde_json::Value) -> (String, FlowLine) {
        let line = json!({
            "id": id, "desired": "run", "state": "running", "reason": reason, "node": "n1", "token": null, "generation": 1,
            "labels": {}, "condition": condition, "records_per_second": 2.5, "bytes_per_second": 100.0,
        });
        (id.to_owned(), serde_json::from_value(line).unwrap())
    }

    fn shown(width: usize, height: usize) -> Vec<String> {
        let missing = json!({ "code": "secret_missing", "detail": "PG_URL\x1b[2J is not set", "title": "Secret is missing", "remedy": "Set it.", "needs_person": true });
        let flows = [
            flow("a", "running", json!(null)),
            flow("b", "needs_you", missing.clone()),
            flow("c", "needs_you", missing),
        ];
        let node = json!({
            "name": "n1", "api": null, "peer": null, "role": "all", "session": 1, "flows": 3, "running": 1, "weight": 3,
            "coordinator": true, "raft_leader": true, "state": "live", "cordon": null, "labels": {}, "capacity": 6, "version": null,
            "standbys": 0, "overlapping_moves": 0, "features": [],
        });
        let nodes = json!({ "revision": 1, "nodes": [node], "dead": [{ "name": "n2", "for_ms": 5, "labels": {} }] });
        let cluster = json!({
            "engine": "embedded", "cluster_id": "c", "lineage": 1, "coordinator": "n1", "raft": null, "revision": 1, "quorum": true,
            "health": "degraded", "complaints": ["voter n2 is gone"], "answered_by": "n1", "stable": false,
            "catalog_problems": [], "dead_nodes": [], "keys_in_clear": false,
        });
        let (nodes, cluster) = (serde_json::from_value(nodes).unwrap(), serde_json::from_value(cluster).unwrap());
        let screen = Screen { flows: &flows.into(), nodes: &nodes, cluster: &cluster, activity: &Activity::default() };
        let plain = |line: String| {
            let mut text = String::new();
            let mut parts = line.split("\x1b[");
            text.push_str(parts.next().unwrap_or_default());
            parts.for_each(|part| text.push_str(part.split_once('m').map_or("", |(_, rest)| rest)));
            text.trim_end().to_owned()
        };
        screen.lines(width, height).into_iter().map(plain).collect()
    }

    #[test]
    fn the_first_screen_shows_the_problems_and_their_remedies() {
        let expected = "\
3 flows: 2 need attention, 1 running
8 records/s, 300 B/s; reported by n1
voter n2 is gone

     2  Secret is missing; flow b: PG_URL\\u{1b}[2J is not set
        b, c
        Set it.

NODE  STATE      FLOWS  RUNNING  RECORDS/S  FULL
n2    gone
n1    live           3        1          8  50 %";
        assert_eq!(shown(40, 40)[5], "        PG_URL\\u{1b}[2J is not set");
        assert_eq!(shown(100, 40).join("\n"), expected);
    }

    #[test]
    fn the_screen_fits_the_width_and_height_of_the_terminal() {
        for (width, height) in [(20, 5), (40, 9), (80, 24)] {
            let lines = shown(width, height);
            assert!(lines.len() <= height && lines.iter().all(|line| line.chars().count() <= width), "{lines:?}");
        }
    }
}
