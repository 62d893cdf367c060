//! What the command line sends only for the servers of the previous release.
//!
//! Last release that needs this: 0.5.0

/// Without this query parameter, such a server starts a rollout that ignores some harms.
pub(super) const STRICT_GUARD: (&str, &str) = ("guard", "strict");
