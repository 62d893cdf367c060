//! The relationship between the cluster and dataspace control planes, apart from the transfers themselves.

pub mod caches;
pub mod registry;
pub mod self_registration;
