//! The findings of a check, each with a severity, a location and a remedy.

use std::fmt;

use serde::Serialize;
use tenure_document::text::printable;

/// The severity of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Weight {
    /// A violation of one of Tenure's guarantees.
    Violation,
    /// Worth knowing, but may have a legitimate explanation.
    Note,
}

/// One problem or observation reported by a check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    /// The severity.
    pub weight: Weight,
    /// A stable, machine-readable code, such as `hole`.
    pub code: &'static str,
    /// The flow concerned, or `None` if the finding is about a whole table or sink.
    pub flow: Option<String>,
    /// The table or column concerned, such as `trades.seq` or `tenure_flow_fence`.
    pub place: String,
    /// A description of the problem.
    pub what: String,
    /// The suggested action, or a likely explanation.
    pub remedy: String,
    /// True for a note about something that the check skipped or could not decide. The note may hide a violation.
    #[serde(rename = "unchecked", skip_serializing_if = "std::ops::Not::not")]
    pub is_unchecked: bool,
    /// The missing or duplicate sequence numbers that the finding is about, as inclusive ranges in ascending order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<(i64, i64)>,
}

impl Finding {
    /// Creates a finding for a violated guarantee.
    pub fn violation(code: &'static str, place: &str, what: impl Into<String>, remedy: &str) -> Finding {
        let (what, remedy, place) = (what.into(), remedy.to_owned(), place.to_owned());
        Finding {
            weight: Weight::Violation,
            code,
            flow: None,
            place,
            what,
            remedy,
            is_unchecked: false,
            ranges: Vec::new(),
        }
    }

    /// Creates an informational finding.
    pub fn note(code: &'static str, place: &str, what: impl Into<String>, remedy: &str) -> Finding {
        Finding { weight: Weight::Note, ..Finding::violation(code, place, what, remedy) }
    }

    /// Creates a note about something that the check skipped or could not decide.
    pub fn unchecked(code: &'static str, place: &str, what: impl Into<String>, remedy: &str) -> Finding {
        Finding { is_unchecked: true, ..Finding::note(code, place, what, remedy) }
    }

    /// Attributes the finding to a flow.
    pub fn of(self, flow: &str) -> Finding {
        Finding { flow: Some(flow.to_owned()), ..self }
    }

    /// Sets the sequence numbers that the finding is about.
    pub fn at(self, ranges: &[(i64, i64)]) -> Finding {
        Finding { ranges: ranges.to_vec(), ..self }
    }

    /// Downgrades the finding to a note if `excuse` gives a possible explanation, which then replaces the remedy. The
    /// note counts as unchecked, because nothing proves that explanation.
    pub fn unless(self, excuse: Option<&str>) -> Finding {
        match excuse {
            Some(excuse) => Finding { weight: Weight::Note, is_unchecked: true, remedy: excuse.to_owned(), ..self },
            None => self,
        }
    }

    /// Returns whether the finding is a violation rather than a note.
    pub fn is_violation(&self) -> bool {
        self.weight == Weight::Violation
    }
}

/// Formats the finding on one line: flow, place, description and remedy.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(flow) = &self.flow {
            write!(f, "{}: ", printable(flow))?;
        }
        write!(f, "{}: {}", printable(&self.place), printable(&self.what))?;
        if self.remedy.is_empty() { Ok(()) } else { write!(f, "; {}", self.remedy) }
    }
}

/// Lists the first three items and counts the rest: `1, 2, 3 and 6 more holes`.
pub(crate) fn some_of<T: fmt::Display>(items: impl IntoIterator<Item = T>, noun: &str) -> String {
    let mut items = items.into_iter();
    let first: Vec<T> = items.by_ref().take(3).collect();
    first_of(first, items.count(), noun)
}

/// Lists the items in `first`, followed by the count of `more` items that are not shown.
pub(crate) fn first_of<T: fmt::Display>(first: Vec<T>, more: usize, noun: &str) -> String {
    let first: Vec<String> = first.iter().map(T::to_string).collect();
    match more {
        0 => first.join(", "),
        1 => format!("{} and 1 more {noun}", first.join(", ")),
        more => format!("{} and {more} more {noun}s", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_is_printed_on_one_line_with_its_flow_location_and_remedy() {
        let finding = Finding::violation("hole", "t.n", "17 is missing", "ask the feed").of("f");
        assert_eq!(finding.to_string(), "f: t.n: 17 is missing; ask the feed");
        let noted = finding.unless(Some("it was rejected"));
        assert_eq!((noted.weight, noted.remedy.as_str()), (Weight::Note, "it was rejected"));
        assert!(!noted.is_violation() && noted.is_unchecked);
    }

    #[test]
    fn a_long_list_shows_the_first_three_items_and_counts_the_rest() {
        assert_eq!(some_of([1, 2, 3], "hole"), "1, 2, 3");
        assert_eq!(some_of(1..=9, "hole"), "1, 2, 3 and 6 more holes");
        assert_eq!(some_of(1..=4, "hole"), "1, 2, 3 and 1 more hole");
    }
}
