//! The commit protocol of the `s3` sink.

use tenure_model::{
    explore,
    files::{EACH_ROW_ONCE, FileModel, FileProtocol, NO_ROW_AFTER_A_CLAIM},
};

/// Explores a new flow, and a flow that begins in format version 1.
fn check(holders: usize, records: u64) {
    for is_upgrade in [false, true] {
        let model = FileModel { protocol: FileProtocol::Complete, holders, records, is_upgrade };
        let found = explore::all(model);
        println!("{model:?}: {found}");
        assert!(found.is_good());
    }
}

#[test]
fn each_row_is_stored_once_despite_frozen_holders_late_commits_and_a_loader() {
    let is_long = std::env::var("TENURE_TEST_LONG").is_ok_and(|value| value == "1");
    check(if is_long { 3 } else { 2 }, 3);
}

#[test]
fn removing_any_rule_of_the_file_protocol_violates_an_invariant() {
    for (protocol, property) in [
        (FileProtocol::IgnoredCondition, NO_ROW_AFTER_A_CLAIM),
        (FileProtocol::ClaimWithoutPublishing, EACH_ROW_ONCE),
        (FileProtocol::PublishingFirst, EACH_ROW_ONCE),
        (FileProtocol::RepeatablePublishing, EACH_ROW_ONCE),
        (FileProtocol::NoAdoption, EACH_ROW_ONCE),
    ] {
        let model = FileModel { protocol, holders: 2, records: 2, is_upgrade: protocol == FileProtocol::NoAdoption };
        let found = explore::until_breaks(model, property);
        assert!(found.broken.iter().any(|(name, _)| *name == property), "{protocol:?}: {found}");
    }
}
