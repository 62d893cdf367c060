//! Tests with real control planes of Eclipse Dataspace Components (EDC), and with the official test kit of Data Plane
//! Signaling (DPS). Each test runs in a network namespace of its own.

#[path = "../../support/edc/mod.rs"]
pub(crate) mod rig;

mod conformance;
mod control_plane;
mod dataspace;
mod issuer;
mod scenario;
#[cfg(feature = "s3")]
mod tractus_x;
mod transfer;
mod typical_assets;

use control_plane::Signalling;

/// Returns the class path of the control plane of EDC 0.15.1.
pub(crate) fn legacy_class_path() -> String {
    rig::java::class_path("TENURE_EDC_CONTROL_PLANE", "cargo xtask edc")
}

#[test]
fn edc_0_15_1_runs_every_kind_of_transfer_over_the_older_api_while_nodes_are_killed() {
    rig::sandbox::test(async |dir| {
        scenario::run(dir, Signalling::Legacy, &legacy_class_path()).await;
    });
}
