//! The settings `--metric-labels` and `--metric-label-limit`, which select the flow labels that metrics are grouped by.

use std::collections::BTreeMap;

use tenure_document::text::printable;
use tenure_system::error::InvalidSetting;

/// Maximum number of names in `--metric-labels`. Each name makes every series longer, and multiplies the label sets.
const MAX_METRIC_LABELS: usize = 8;
/// Maximum length of a label's name or value in a metric. A scrape repeats both in every series.
const MAX_METRIC_LABEL_BYTES: usize = 256;
/// The default of `--metric-label-limit`.
const DEFAULT_LABEL_SETS: usize = 1000;
/// Upper limit for `--metric-label-limit`. A scrape with this many label sets is tens of megabytes long.
const MAX_LABEL_SETS: usize = 100_000;
/// The label names that Tenure or Prometheus already uses on these metrics or on their alerts.
const RESERVED_NAMES: [&str; 9] =
    ["state", "reason", "overflow", "job", "instance", "le", "quantile", "alertname", "severity"];

/// A flow's values for the selected labels, in the order of `--metric-labels`. A missing label has an empty value.
pub type LabelSet = Vec<String>;

/// The flow labels that metrics are grouped by.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetricLabels {
    /// Each label's name in flow documents, and its name in metrics.
    names: Vec<(String, String)>,
    /// Maximum number of label sets that have series of their own.
    pub limit: usize,
}

impl MetricLabels {
    /// Validates the two settings. Returns `None` if `names` is empty.
    ///
    /// # Errors
    /// Returns a message that names the invalid setting.
    pub fn new(names: &[String], limit: Option<usize>) -> Result<Option<MetricLabels>, InvalidSetting> {
        let limit = limit.unwrap_or(DEFAULT_LABEL_SETS);
        if !(1..=MAX_LABEL_SETS).contains(&limit) {
            return Err(InvalidSetting(format!(
                "metric-label-limit: {limit} is out of range; it must be 1 to {MAX_LABEL_SETS}"
            )));
        }
        if names.len() > MAX_METRIC_LABELS {
            return Err(InvalidSetting(format!(
                "metric-labels: {} labels are too many; name at most {MAX_METRIC_LABELS}",
                names.len()
            )));
        }
        let mut labels = MetricLabels { names: Vec::new(), limit };
        for name in names {
            if name.is_empty() || name.len() > MAX_METRIC_LABEL_BYTES {
                return Err(InvalidSetting(format!(
                    "metric-labels: each name must be 1 to {MAX_METRIC_LABEL_BYTES} bytes long"
                )));
            }
            if name.contains('=') {
                return Err(InvalidSetting(format!(
                    "metric-labels: {name:?} has a value; give only the label's name, such as customer"
                )));
            }
            let exposed = prometheus_name(name);
            if let Some((other, _)) = labels.names.iter().find(|(_, known)| *known == exposed) {
                return Err(InvalidSetting(format!(
                    "metric-labels: {other:?} and {name:?} would both be called {exposed} in metrics; remove one of them"
                )));
            }
            labels.names.push((name.clone(), exposed));
        }
        Ok((!names.is_empty()).then_some(labels))
    }

    /// Returns the label set of a flow with these labels, or `None` if a value is too long for a metric.
    pub fn label_set(&self, labels: &BTreeMap<String, String>) -> Option<LabelSet> {
        let values = self.names.iter().map(|(name, _)| labels.get(name).map_or("", String::as_str));
        values.map(|value| (value.len() <= MAX_METRIC_LABEL_BYTES).then(|| printable(value).into_owned())).collect()
    }

    /// Returns the Prometheus labels for a label set. `None` stands for all flows that exceed a limit.
    pub fn pairs(&self, set: Option<&LabelSet>) -> Vec<(String, String)> {
        match set {
            Some(set) => self.names.iter().map(|(_, name)| name.clone()).zip(set.iter().cloned()).collect(),
            None => vec![("overflow".to_owned(), "true".to_owned())],
        }
    }
}

/// Converts the name of a flow's label to a valid Prometheus label name that is not reserved.
fn prometheus_name(name: &str) -> String {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    let is_free = name.starts_with(|c: char| c.is_ascii_alphabetic()) && !RESERVED_NAMES.contains(&name.as_str());
    if is_free { name } else { format!("label_{name}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selecting(names: &[&str]) -> Result<Option<MetricLabels>, InvalidSetting> {
        MetricLabels::new(&Vec::from_iter(names.iter().map(ToString::to_string)), None)
    }

    #[test]
    fn every_label_name_becomes_a_valid_prometheus_name() {
        let names = ["customer", "example.com/team", "state", "__name__", "1st", "a\"} 1\n"].map(prometheus_name);
        assert_eq!(names, ["customer", "example_com_team", "label_state", "label___name__", "label_1st", "a___1_"]);
    }

    #[test]
    fn an_invalid_metric_label_setting_is_rejected_with_an_explanation() {
        assert_eq!(selecting(&[]), Ok(None));
        let long = "x".repeat(MAX_METRIC_LABEL_BYTES + 1);
        for (names, cause) in [
            (&["a.b", "a-b"][..], "would both be called a_b"),
            (&["customer=acme"], "give only the label's name"),
            (&[""], "1 to 256 bytes"),
            (&[long.as_str()], "1 to 256 bytes"),
            (&["a"; MAX_METRIC_LABELS + 1], "too many"),
        ] {
            assert!(selecting(names).unwrap_err().0.contains(cause), "{names:?}");
        }
        for limit in [0, MAX_LABEL_SETS + 1] {
            assert!(MetricLabels::new(&[], Some(limit)).unwrap_err().0.contains("out of range"));
        }
    }

    #[test]
    fn a_label_value_is_used_in_metrics_only_if_it_is_within_the_length_limit() {
        let labels = selecting(&["b", "a"]).unwrap().unwrap();
        let set = |value: &str| labels.label_set(&BTreeMap::from([("a".to_owned(), value.to_owned())]));
        assert_eq!(set("x\r"), Some(vec![String::new(), "x\\r".to_owned()]));
        assert!(set(&"x".repeat(MAX_METRIC_LABEL_BYTES)).is_some());
        assert_eq!(set(&"x".repeat(MAX_METRIC_LABEL_BYTES + 1)), None);
    }
}
