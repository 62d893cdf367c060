//! How far an answer has come, for the next request. Records that the flow leaves out count, though they move no stored
//! position: a page of nothing else would be asked for again and again.

use tenure_core::flow::Spec;

use super::{Mark, Repeats};
use crate::record::Position;

#[derive(Debug)]
pub(crate) struct Cursor {
    repeats: Repeats,
    from: Option<Position>,
    pub(crate) position: Option<Position>,
    /// None before the first record; false while all were below where it began.
    has_caught_up: Option<bool>,
}

impl Cursor {
    pub(super) fn at(spec: &Spec, from: Option<Position>) -> Cursor {
        Cursor { repeats: Repeats::above(spec, from.clone()), position: from.clone(), from, has_caught_up: None }
    }

    pub(super) fn passes(&mut self, mark: &Mark<'_>) {
        if !self.repeats.knows(mark) && self.repeats.goes_on_to(mark) {
            self.position.get_or_insert_default().set(&mark.text);
        }
        *self.has_caught_up.get_or_insert(false) |= self.position.as_ref().is_some_and(|it| *it.0 == *mark.text);
    }

    pub(crate) fn went_on(&self) -> bool {
        self.position != self.from
    }

    /// True for an upstream that counts anew, and not for one that only has no news.
    pub(crate) fn is_behind(&self) -> bool {
        self.has_caught_up == Some(false)
    }
}
