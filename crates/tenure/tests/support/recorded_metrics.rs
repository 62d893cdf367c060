//! Compares a process's metrics with the recorded metrics of release 0.5.0.

use std::{
    collections::BTreeSet,
    fs,
    time::{Duration, Instant},
};

use reqwest::Method;
use tenure_fleet::client::Api;

use super::{cluster::TIMEOUT, upgraded::fixtures};

const VERSION: &str = "0.5.0";
/// The metrics whose label values depend on the version, on a test's requests, or on the states of its flows.
const VARYING: [&str; 3] = ["tenure_api_calls_total", "tenure_build_info", "tenure_cluster_labelled_flows"];

pub(crate) async fn assert_has_the_released_metrics(file: &str, api: &Api) {
    let recorded = series(&fs::read_to_string(fixtures(VERSION).join(file)).expect("the recorded metrics"));
    assert!(recorded.len() > 10, "{recorded:?}");
    // Some series appear only after a flow's next status report.
    let start = Instant::now();
    loop {
        let current = series(&api.call(Method::GET, "/metrics", None).await.expect("the metrics"));
        let missing: Vec<_> = recorded.difference(&current).collect();
        if missing.is_empty() {
            return;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "dashboards and alerts written for {VERSION} lose these metrics: {missing:#?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// What a query can depend on: each metric's type, each sample's name, and each of its labels. For the metrics in
/// [`VARYING`], only the names of the labels count.
pub(crate) fn series(exposition: &str) -> BTreeSet<String> {
    let mut found: BTreeSet<String> =
        exposition.lines().filter(|it| it.starts_with("# TYPE")).map(Into::into).collect();
    for (sample, _value) in exposition.lines().filter(|it| !it.starts_with('#')).filter_map(|it| it.rsplit_once(' ')) {
        let (name, labels) = sample.trim_end_matches('}').split_once('{').unwrap_or((sample, ""));
        for label in labels.split_terminator(',') {
            let label = if VARYING.contains(&name) { label.split('=').next().unwrap() } else { label };
            found.insert(format!("{name}{{{label}}}"));
        }
        found.insert(name.to_owned());
    }
    found
}
