//! Explains the error of a server that has no route for revocations.
//!
//! Last release that needs this: 0.5.0

use crate::commands::failure::Failure;

pub(super) fn explain_missing_route(failure: Failure) -> Failure {
    match failure {
        Failure::NotFound(_) => Failure::Conflict(
            "the server runs an older release, which would accept revoked API tokens; upgrade every node first"
                .to_owned(),
        ),
        other => other,
    }
}
