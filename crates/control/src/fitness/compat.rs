//! The checks that nodes of the previous release cannot repeat.
//!
//! Last release that needs this: 0.4.0

use tenure_document::release::Release;

use super::CheckKind;
use crate::store_entry::Node;

pub(super) fn can_check(node: &Node, kind: CheckKind) -> bool {
    kind != CheckKind::Upstream || Release::of(&node.version) >= Release(0, 5, 0)
}
