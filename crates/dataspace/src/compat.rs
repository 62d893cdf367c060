//! What the data plane does not offer while a node of the previous release is live.
//!
//! Last release that needs this: 0.4.0

use tenure_config::DpsConfig;
use tenure_control::{
    cluster_state::ClusterState,
    transfer::{
        address::{HTTP_PUSH_PROFILE, S3_PUSH_PROFILE},
        lacks_catena_x,
    },
};
use tenure_document::release::Release;

use crate::s3_address::S3_TYPE;

pub(crate) fn has_older_node(state: &ClusterState) -> bool {
    state.nodes.values().any(|node| lacks_catena_x(Release::of(&node.value.version)))
}

/// Whether an older node would refuse a transfer with this profile or type of address. A control plane that selects
/// this data plane does not try another one.
pub(crate) fn is_new(config: &DpsConfig, name: &str) -> bool {
    name == S3_TYPE || [HTTP_PUSH_PROFILE, S3_PUSH_PROFILE].contains(&name) && config.is_built_in(name)
}
