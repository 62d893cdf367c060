//! Packed commits in PostgreSQL.

use tenure_model::{
    explore,
    packed::{Mutation, SCOPES},
};

#[test]
fn packed_commits_store_each_record_once_in_every_small_scope() {
    for scope in SCOPES {
        let found = explore::all(scope.small());
        println!("{}: {found}", scope.name);
        assert!(found.is_good(), "{}", scope.name);
    }
}

#[test]
fn removing_any_rule_of_packed_commits_violates_an_invariant() {
    for (mutation, protocol, property) in Mutation::all() {
        let found = explore::until_breaks(protocol, property);
        assert!(found.broken.iter().any(|(name, _)| *name == property), "{mutation:?}: {found}");
    }
}
