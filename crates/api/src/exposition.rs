//! Encodes metrics as OpenMetrics, or in the older Prometheus text format for scrapers that accept only that.

use std::collections::HashSet;

use axum::{
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
};
use prometheus_client::{
    encoding::text::{encode_eof, encode_registry},
    registry::Registry,
};

const OPEN_METRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const TEXT_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Encodes the registries as one response, in the format that the caller accepts.
pub fn exposition(headers: &HeaderMap, registries: &[&Registry]) -> Response {
    let mut body = String::new();
    // Writing to a `String` cannot fail.
    for registry in registries {
        encode_registry(&mut body, registry).unwrap_or_default();
    }
    encode_eof(&mut body).unwrap_or_default();
    if wants_text(headers) {
        return ([(header::CONTENT_TYPE, TEXT_CONTENT_TYPE)], legacy_text(&body)).into_response();
    }
    ([(header::CONTENT_TYPE, OPEN_METRICS_CONTENT_TYPE)], body).into_response()
}

/// Returns whether the `Accept` header lists `text/plain` but not OpenMetrics.
fn wants_text(headers: &HeaderMap) -> bool {
    let accepted: Vec<_> = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok()).collect();
    let names = |kind: &str| accepted.iter().any(|value| value.to_ascii_lowercase().contains(kind));
    names("text/plain") && !names("openmetrics")
}

/// Converts OpenMetrics to the older Prometheus text format. In the older format, a counter's name ends in `_total` in
/// the metadata lines as well as in the samples.
fn legacy_text(text: &str) -> String {
    let counters: HashSet<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let mut legacy_text = String::with_capacity(text.len());
    for line in text.lines().filter(|line| *line != "# EOF" && !line.starts_with("# UNIT ")) {
        let mut words = line.splitn(4, ' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some(what), Some(name), Some(rest)) if counters.contains(name) => {
                legacy_text.extend(["# ", what, " ", name, "_total ", rest]);
            }
            _ => legacy_text.push_str(line),
        }
        legacy_text.push('\n');
    }
    legacy_text
}
