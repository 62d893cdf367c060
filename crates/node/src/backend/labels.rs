//! Selects flows by their labels.

use std::{collections::BTreeMap, str::FromStr};

use tenure_document::parse_error::ParseError;

/// The labels that a flow must all have, written as `key=value` and separated by commas. The default selects every
/// flow.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LabelSelector(Vec<(String, String)>);

impl LabelSelector {
    /// Returns whether a flow with these labels is selected.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// Returns the labels, or `None` if a key has two values and no flow can match.
    pub fn to_map(&self) -> Option<BTreeMap<String, String>> {
        Some(self.0.iter().cloned().collect()).filter(|labels| self.matches(labels))
    }
}

impl FromStr for LabelSelector {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<LabelSelector, ParseError> {
        let label = |item: String| match item.split_once('=') {
            Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
            None => Err(ParseError(format!("label: {item:?} must have the form key=value"))),
        };
        list_items(text).into_iter().map(label).collect::<Result<_, _>>().map(LabelSelector)
    }
}

/// Splits the value of a parameter at commas, except those escaped with a backslash.
pub fn list_items(text: &str) -> Vec<String> {
    let mut items: Vec<String> = Vec::new();
    for part in text.split(',') {
        match items.last_mut().filter(|item| item.ends_with('\\')) {
            Some(item) => item.replace_range(item.len() - 1.., &format!(",{part}")),
            None => items.push(part.to_owned()),
        }
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_matches_only_flows_that_have_all_of_its_labels() {
        let labels = BTreeMap::from([("customer".into(), "a, b".into()), ("zone".into(), "eu".into())]);
        let matches = |text: &str| text.parse::<LabelSelector>().map(|selector| selector.matches(&labels)).ok();
        assert_eq!(matches("customer=a\\, b,zone=eu"), Some(true));
        assert_eq!(matches("zone=us,zone=eu"), Some(false));
        assert_eq!((matches(""), matches("zone")), (None, None));
    }
}
