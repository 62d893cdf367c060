//! The preconditions of changes to store entries.

use tenure_document::id::Revision;

/// The precondition of a request that changes a store entry. An entry that does not exist is treated as having revision
/// 0.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct IfMatch {
    /// The revisions of which the entry must have one.
    pub any_of: Option<Tags>,
    /// The revisions that the entry must not have.
    pub none_of: Option<Tags>,
}

/// A set of revisions in a precondition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Tags {
    /// `*`: matches any store entry that exists.
    Any,
    /// Matches only the listed revisions.
    These(Vec<Revision>),
}

impl IfMatch {
    /// Returns a precondition that requires the store entry to be at revision `at`.
    pub fn revision(at: Revision) -> IfMatch {
        IfMatch { any_of: Some(Tags::These(vec![at])), none_of: None }
    }

    /// Returns whether the precondition holds for a store entry at revision `now`.
    pub fn allows(&self, now: Revision) -> bool {
        self.any_of.as_ref().is_none_or(|tags| tags.include(now))
            && !self.none_of.as_ref().is_some_and(|tags| tags.include(now))
    }
}

impl Tags {
    fn include(&self, now: Revision) -> bool {
        match self {
            Tags::Any => now != Revision(0),
            Tags::These(tags) => tags.contains(&now),
        }
    }
}
