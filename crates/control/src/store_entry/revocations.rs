//! Revoked API tokens. Tokens are not stored, so a revocation covers all tokens of one name up to a creation time.

pub mod compat;

use serde::{Deserialize, Serialize};

use super::history::Stamp;

/// Maximum number of names with revoked tokens. All of them share one store entry.
pub const MAX_REVOCATIONS: usize = 1000;

/// The revocation of the API tokens that have one name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Revocation {
    /// The name of the tokens.
    pub name: String,
    /// The latest creation time of a revoked token, in Unix milliseconds.
    pub through_ms: i64,
    /// When the tokens were revoked, and by whom.
    pub stamp: Stamp,
}

/// The cluster's revocations, oldest first. The store has no entry while there are none.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Revocations {
    /// The revocations. No two have the same name.
    pub revocations: Vec<Revocation>,
}

impl Revocations {
    /// Returns true if the token with this name and creation time is revoked.
    pub fn covers(&self, name: &str, created_ms: i64) -> bool {
        self.revocations.iter().any(|it| it.name == name && created_ms <= it.through_ms)
    }

    /// Adds a revocation, unless an existing one covers all of its tokens. No token becomes valid again.
    pub fn add(&mut self, revocation: &Revocation) {
        if !self.covers(&revocation.name, revocation.through_ms) {
            self.remove(&revocation.name);
            self.revocations.push(revocation.clone());
        }
    }

    /// Removes the revocation of `name`, and returns it.
    pub fn remove(&mut self, name: &str) -> Option<Revocation> {
        let index = self.revocations.iter().position(|it| it.name == name)?;
        Some(self.revocations.remove(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_covers_the_earlier_tokens_of_its_name_and_never_shrinks() {
        let mut all = Revocations::default();
        for through_ms in [5, 9, 7] {
            all.add(&Revocation { name: "ci".to_owned(), through_ms, stamp: Stamp { at_ms: 1, by: None, note: None } });
        }
        assert_eq!([i64::MIN, 9, 10].map(|created_ms| all.covers("ci", created_ms)), [true, true, false]);
        assert_eq!((all.covers("ci-2", 0), all.revocations.len()), (false, 1));
    }
}
