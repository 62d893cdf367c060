//! The problems with a flow's data, such as missing records. A flow has only one reason, but it can have all of the
//! [`Code::DATA_PROBLEMS`] at once, in addition to that reason.

use serde::{Deserialize, Serialize};
use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::{
    problems::FlowProblem,
    vitals::{ColumnSet, Drift},
};

use super::HolderStage;

/// What is known about a flow's data. Holders send it in their status reports, and each server keeps the latest value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DataHealth {
    /// The data problems, at most one for each code.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Reason>,
    /// The number of records that `records_missing` refers to. `None` if the holder has not read the gap ledger yet.
    pub missing: Option<u64>,
    /// The number of records that `rejected_waiting` refers to. `None` if the holder has not counted them yet.
    pub waiting: Option<u64>,
    /// The columns that `column_empty` refers to.
    #[serde(default, skip_serializing_if = "ColumnSet::is_empty")]
    pub empty_columns: ColumnSet,
    /// The columns that have had no value on this holder. It cannot judge whether they used to be filled.
    #[serde(default, skip_serializing_if = "ColumnSet::is_empty")]
    pub unfilled_columns: ColumnSet,
    /// The columns that have often been empty on this holder. A catalog's wave does not expect values in them.
    #[serde(default, skip_serializing_if = "ColumnSet::is_empty")]
    pub sparse_columns: ColumnSet,
    /// The direction of the positions and the age of the times, which a catalog's wave compares across an edit.
    #[serde(default, skip_serializing_if = "Drift::is_none")]
    pub drift: Drift,
}

/// A data problem that has appeared or cleared.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DataProblemChange {
    /// The flow has this new problem.
    Raised(Reason),
    /// The flow no longer has this problem.
    Cleared(Reason),
}

impl DataHealth {
    /// The value for a flow without a data problem. Status reports omit it.
    pub const GOOD: DataHealth = DataHealth {
        problems: Vec::new(),
        missing: Some(0),
        waiting: Some(0),
        empty_columns: ColumnSet::NONE,
        unfilled_columns: ColumnSet::NONE,
        sparse_columns: ColumnSet::NONE,
        drift: Drift::NONE,
    };
    /// The value for a flow whose sink has not been read yet.
    pub const UNREAD: DataHealth = DataHealth {
        problems: Vec::new(),
        missing: None,
        waiting: None,
        empty_columns: ColumnSet::NONE,
        unfilled_columns: ColumnSet::NONE,
        sparse_columns: ColumnSet::NONE,
        drift: Drift::NONE,
    };

    /// Returns the result of applying a holder's report, with the problems in the order of [`Code::DATA_PROBLEMS`].
    ///
    /// A problem that the holder cannot judge yet is kept. A move or a retry therefore does not clear a problem only to
    /// raise it again. `has_rows` is false until the holder's current run has stored a row.
    #[must_use]
    pub fn updated(&self, reported: &DataHealth, stage: HolderStage, has_rows: bool) -> DataHealth {
        let unfilled = if has_rows { reported.unfilled_columns } else { ColumnSet::ALL };
        let may_still_be_empty = self.empty_columns.0 & unfilled.0 != 0;
        let are_columns_judged =
            stage == HolderStage::Running && (!may_still_be_empty || reported.problem(Code::ColumnEmpty).is_some());
        let latest = |code: Code| {
            let is_judged = match code {
                Code::RecordsMissing => reported.missing.is_some(),
                Code::RejectedWaiting => reported.waiting.is_some(),
                Code::ColumnEmpty => are_columns_judged,
                _ => stage == HolderStage::Running,
            };
            let source = if is_judged { reported } else { self };
            source.problem(code).cloned()
        };
        DataHealth {
            problems: Code::DATA_PROBLEMS.into_iter().filter_map(latest).collect(),
            missing: reported.missing.or(self.missing),
            waiting: reported.waiting.or(self.waiting),
            empty_columns: if are_columns_judged { reported.empty_columns } else { self.empty_columns },
            unfilled_columns: ColumnSet::NONE,
            sparse_columns: ColumnSet::NONE,
            drift: Drift::NONE,
        }
    }

    /// Iterates over the problems, with their numbers of records.
    pub fn counted(&self) -> impl Iterator<Item = FlowProblem> {
        self.problems.iter().map(|reason| {
            let count = match reason.code {
                Code::RecordsMissing => self.missing.filter(|count| *count > 0),
                Code::RejectedWaiting => self.waiting,
                _ => None,
            };
            FlowProblem { count, ..reason.clone().into() }
        })
    }

    /// Returns the problems that have appeared or cleared since `before`. A new detail is not a change.
    pub fn changes_since(&self, before: &DataHealth) -> Vec<DataProblemChange> {
        let raised = self.problems.iter().filter(|it| before.problem(it.code).is_none()).cloned();
        let cleared = before.problems.iter().filter(|it| self.problem(it.code).is_none()).cloned();
        raised.map(DataProblemChange::Raised).chain(cleared.map(DataProblemChange::Cleared)).collect()
    }

    fn problem(&self, code: Code) -> Option<&Reason> {
        self.problems.iter().find(|problem| problem.code == code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(code: Code) -> Reason {
        Reason::new(code, "x")
    }

    fn damaged() -> DataHealth {
        DataHealth {
            problems: Code::DATA_PROBLEMS.map(problem).to_vec(),
            missing: Some(231),
            waiting: Some(28),
            ..DataHealth::GOOD
        }
    }

    #[test]
    fn all_data_problems_can_be_reported_together_in_a_fixed_order() {
        let mut reported = damaged();
        reported.problems.reverse();
        reported.problems.push(problem(Code::BadRecords));
        assert_eq!(DataHealth::GOOD.updated(&reported, HolderStage::Running, true), damaged());
        let raised = Code::DATA_PROBLEMS.map(|code| DataProblemChange::Raised(problem(code)));
        assert_eq!(damaged().changes_since(&DataHealth::GOOD), raised);
    }

    #[test]
    fn a_data_problem_is_cleared_only_after_the_holder_confirms_that_it_is_gone() {
        assert_eq!(damaged().updated(&DataHealth::UNREAD, HolderStage::Starting, false), damaged());
        let counted =
            damaged().updated(&DataHealth { waiting: Some(0), ..DataHealth::UNREAD }, HolderStage::Waiting, false);
        assert_eq!(counted.changes_since(&damaged()), [DataProblemChange::Cleared(problem(Code::RejectedWaiting))]);
        assert_eq!((counted.missing, counted.waiting), (Some(231), Some(0)));
        assert_eq!(damaged().updated(&DataHealth::GOOD, HolderStage::Running, true), DataHealth::GOOD);
    }

    #[test]
    fn an_empty_column_warning_remains_until_the_column_receives_a_value() {
        let problems = vec![problem(Code::ColumnEmpty)];
        let known = DataHealth { problems, empty_columns: ColumnSet::of([1]), ..DataHealth::GOOD };
        let unfilled = |index| DataHealth { unfilled_columns: ColumnSet::of([index]), ..DataHealth::GOOD };
        assert_eq!(known.updated(&DataHealth::GOOD, HolderStage::Running, false), known);
        assert_eq!(known.updated(&unfilled(1), HolderStage::Running, true), known);
        assert_eq!(known.updated(&unfilled(2), HolderStage::Running, true), DataHealth::GOOD);
    }

    #[test]
    fn a_data_problem_is_not_reported_again_if_only_its_record_count_changes() {
        let more = |count| DataHealth { problems: vec![Reason::new(Code::RejectedWaiting, count)], ..damaged() };
        assert_eq!(more("29 records").changes_since(&more("28 records")), []);
    }
}
