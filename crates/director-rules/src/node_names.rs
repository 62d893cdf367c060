//! Lets a node and a service have the same name, as they do if both are named after their host.
//!
//! The service keeps the name, and directors store the node's advertisement under the name with [`NODE_SUFFIX`].

use tenure_document::id::ServiceName;

/// The suffix of the name under which a node is stored if a service has the node's name.
pub const NODE_SUFFIX: &str = ".tenure-node";
/// The start of a node's `instance`. It identifies a node that holds no flow, whose advertisement would otherwise look
/// like a service's withdrawal.
pub const NODE_INSTANCE_PREFIX: &str = "tenure-node:";

/// Returns the name of the node whose advertisement is stored under `name`.
pub fn node_name(name: &ServiceName) -> &str {
    name.as_str().strip_suffix(NODE_SUFFIX).unwrap_or(name.as_str())
}

/// Returns the name with the suffix, or `None` if that is too long. A node's name is always short enough.
pub(super) fn with_suffix(name: &ServiceName) -> Option<ServiceName> {
    format!("{name}{NODE_SUFFIX}").parse().ok()
}
