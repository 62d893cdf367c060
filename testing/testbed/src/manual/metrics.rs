//! Renders the reference of metrics from the text that `/metrics` returns.

use std::collections::{BTreeMap, BTreeSet};

use super::table;

/// Renders a table of all metrics in an OpenMetrics text, sorted by name.
pub fn metrics(exposition: &str) -> String {
    let declared = |keyword: &str| -> BTreeMap<&str, &str> {
        exposition.lines().filter_map(|line| line.strip_prefix(keyword)?.split_once(' ')).collect()
    };
    let help = declared("# HELP ");
    let row = |(family, kind): (&str, &str)| {
        let name = if kind == "counter" { format!("{family}_total") } else { family.to_owned() };
        let sample = if kind == "histogram" { format!("{name}_count") } else { name.clone() };
        let samples = exposition.lines().filter_map(|line| line.strip_prefix(&sample)?.strip_prefix('{'));
        let pairs = samples.flat_map(|labels| labels.split(','));
        let labels: BTreeSet<String> =
            pairs.filter_map(|pair| Some(format!("`{}`", pair.split_once('=')?.0))).collect();
        [format!("`{name}`"), kind.to_owned(), Vec::from_iter(labels).join(", "), help[family].to_owned()]
    };
    table(["Metric", "Type", "Labels", "Description"], declared("# TYPE ").into_iter().map(row))
}
