//! The set of a flow's problems. Its order decides which problem is the flow's reason.

use std::{ops::Deref, time::Duration};

use serde::{Deserialize, Serialize};
use tenure_document::flow::{
    Reason,
    reason::{Code, CodeClass},
};

/// One problem of a flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FlowProblem {
    /// The detail, and the code that is the problem's kind.
    pub reason: Reason,
    /// The number of records or messages that the problem concerns, if they are counted.
    pub count: Option<u64>,
    /// Milliseconds since the problem was raised, if that is known.
    pub for_ms: Option<u64>,
}

impl FlowProblem {
    /// Creates a problem that concerns `count` records or messages.
    pub fn counted(reason: Reason, count: u64) -> FlowProblem {
        FlowProblem { reason, count: Some(count), for_ms: None }
    }
}

impl From<Reason> for FlowProblem {
    fn from(reason: Reason) -> FlowProblem {
        FlowProblem { reason, count: None, for_ms: None }
    }
}

/// At most one problem of each kind, ordered by the [rank](CodeClass::rank) of its class, and then by insertion.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ProblemSet(Vec<FlowProblem>);

impl ProblemSet {
    /// Adds each problem whose kind is not in the set yet.
    pub fn add(&mut self, problems: impl IntoIterator<Item = impl Into<FlowProblem>>) {
        for problem in problems.into_iter().map(Into::<FlowProblem>::into) {
            if self.of_kind(problem.reason.code).is_none() {
                let rank = problem.reason.code.class().rank();
                self.0.insert(self.partition_point(|it| it.reason.code.class().rank() <= rank), problem);
            }
        }
    }

    /// Removes the problem of this kind, and returns it.
    pub fn take(&mut self, kind: Code) -> Option<FlowProblem> {
        let index = self.kinds().position(|it| it == kind)?;
        Some(self.0.remove(index))
    }

    /// Returns the problem of this kind.
    pub fn of_kind(&self, kind: Code) -> Option<&FlowProblem> {
        self.iter().find(|it| it.reason.code == kind)
    }

    /// Iterates over the kinds of the problems.
    pub fn kinds(&self) -> impl Iterator<Item = Code> {
        self.iter().map(|it| it.reason.code)
    }

    /// Adds a note to the details of the problems that stop or delay the flow.
    pub fn annotate(&mut self, note: &str) {
        let serious = self.0.iter_mut().filter(|it| it.reason.code.class().rank() == CodeClass::Fault.rank());
        serious.for_each(|it| it.reason.detail.extend(["; ", note]));
    }

    /// Sets the ages of the problems, given the set as it was `elapsed` ago.
    pub fn follow(&mut self, earlier: &ProblemSet, elapsed: Duration) {
        for problem in &mut self.0 {
            let before = earlier.of_kind(problem.reason.code).and_then(|it| it.for_ms);
            problem.for_ms = Some(before.map_or(0, |age| age.saturating_add(elapsed.as_millis() as u64)));
        }
    }

    /// Returns the reason that a holder reports: the first problem, unless that is a data problem.
    pub fn reason(&self) -> Option<Reason> {
        self.first().filter(|it| it.reason.code.class() != CodeClass::Data).map(|it| it.reason.shown())
    }

    /// Returns the data problems.
    pub fn data_problems(&self) -> Vec<Reason> {
        self.iter().filter(|it| it.reason.code.class() == CodeClass::Data).map(|it| it.reason.clone()).collect()
    }
}

impl Deref for ProblemSet {
    type Target = [FlowProblem];

    fn deref(&self) -> &[FlowProblem] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(kinds: &[Code]) -> ProblemSet {
        let mut set = ProblemSet::default();
        set.add(kinds.iter().map(|kind| Reason::new(*kind, kind.as_str())));
        set
    }

    #[test]
    fn the_reason_is_the_most_serious_problem_and_never_a_data_problem() {
        let mut set = set(&[Code::Lagging, Code::UnloggedTable, Code::OutOfOrder, Code::Quiet, Code::UnloggedTable]);
        assert_eq!(Vec::from_iter(set.kinds()), [Code::Quiet, Code::UnloggedTable, Code::OutOfOrder, Code::Lagging]);
        for (kind, code) in
            [(Code::Quiet, Code::Quiet), (Code::UnloggedTable, Code::Notice), (Code::OutOfOrder, Code::Notice)]
        {
            assert_eq!(set.reason(), Some(Reason::new(code, kind.as_str())));
            set.take(kind);
        }
        assert_eq!((set.reason(), set.data_problems()), (None, vec![Reason::new(Code::Lagging, "lagging")]));
    }

    #[test]
    fn a_problem_keeps_its_age_while_others_come_and_go() {
        let mut last = ProblemSet::default();
        for (kinds, ages) in [
            (&[Code::UnloggedTable][..], &[0][..]),
            (&[Code::Quiet, Code::UnloggedTable], &[0, 1000]),
            (&[Code::UnloggedTable], &[2000]),
            (&[Code::Quiet, Code::UnloggedTable], &[0, 3000]),
        ] {
            let mut next = set(kinds);
            next.follow(&last, Duration::from_secs(1));
            assert_eq!(Vec::from_iter(next.iter().filter_map(|it| it.for_ms)), ages);
            last = next;
        }
    }
}
