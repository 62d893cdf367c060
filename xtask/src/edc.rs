//! The programs of Eclipse Dataspace Components (EDC) that the tests run, and `cargo xtask conformance`.
//!
//! `TENURE_EDC_CONTROL_PLANE` and `TENURE_EDC_DPS` can name the class path of an existing control plane, such as
//! `edc/lib/*`. It needs the modules `controlplane-base-bom` and `iam-mock`, with their dependencies.

use crate::{
    debian,
    maven::JavaProgram,
    steps::{self, Failed},
    tiers,
};

/// The module of the cluster tests that only `cargo xtask conformance` runs.
pub(crate) const CONFORMANCE_TESTS: &str = "edc::conformance::";
/// The beginnings of the names of the tests in that module.
const KIT_TESTS: &str = "the_official_conformance_suite";
const DPS_TESTS: &str = "a_current_edc";
/// The last release of EDC whose control plane has only the older signalling API.
const LEGACY_VERSION: &str = "0.15.1";
/// The first release of EDC that uses Data Plane Signaling by default.
const DPS_VERSION: &str = "0.18.0";
const KIT_VERSION: &str = "1.2.0";
/// The module of the cluster tests that need [`tractus_x`].
pub(crate) const TRACTUS_X_TESTS: &str = "edc::tractus_x::";
const TRACTUS_X_VERSION: &str = "0.10.0";
/// The client of the vault, from the version of EDC that this release of Tractus-X is built on.
const VAULT_CLIENT: &str = "org.eclipse.edc:vault-hashicorp:0.13.0";
const CONTROL_PLANE: [&str; 2] = ["controlplane-base-bom", "iam-mock"];

/// The control plane that `cargo xtask test` runs.
pub(crate) fn control_plane() -> JavaProgram {
    edc("control plane", LEGACY_VERSION, "TENURE_EDC_CONTROL_PLANE", CONTROL_PLANE)
}

/// EDC's own data plane, which a benchmark compares Tenure with.
pub(crate) fn data_plane() -> JavaProgram {
    edc("data plane", LEGACY_VERSION, "TENURE_EDC_DATA_PLANE", ["dataplane-base-bom", "dataplane-feature-sql-bom"])
}

/// The control plane and the data plane of Tractus-X.
pub(crate) fn tractus_x() -> [JavaProgram; 2] {
    let program = |part: &str, variable, others: &[&str]| {
        let base = format!("org.eclipse.tractusx.edc:edc-{part}plane-base:{TRACTUS_X_VERSION}");
        let artifacts = [base.as_str()].iter().chain(others).map(ToString::to_string).collect();
        JavaProgram { title: format!("Tractus-X {TRACTUS_X_VERSION} {part} plane"), variable, artifacts }
    };
    [
        program("control", "TENURE_TRACTUS_X_CONTROL_PLANE", &[VAULT_CLIENT]),
        program("data", "TENURE_TRACTUS_X_DATA_PLANE", &[]),
    ]
}

fn edc(part: &str, version: &str, variable: &'static str, artifacts: [&str; 2]) -> JavaProgram {
    let artifacts = artifacts.map(|artifact| format!("org.eclipse.edc:{artifact}:{version}")).into();
    JavaProgram { title: format!("EDC {version} {part}"), variable, artifacts }
}

fn kit() -> JavaProgram {
    let artifacts = vec![
        format!("org.eclipse.dataspacetck.dps:dps-tck:{KIT_VERSION}"),
        "org.junit.jupiter:junit-jupiter-engine:6.1.1".to_owned(),
    ];
    JavaProgram { title: format!("DPS test kit {KIT_VERSION}"), variable: "TENURE_DPS_KIT", artifacts }
}

/// Runs the official test kit, and a control plane that uses Data Plane Signaling. If one of the two is not available,
/// runs the other one and then fails.
pub(crate) fn conformance(arguments: &[String]) -> Result<(), Failed> {
    let (mut kit_path, mut edc_path, mut version) = (None, None, None);
    let mut arguments = arguments.iter().map(String::as_str).filter(|argument| *argument != "--install");
    while let Some(option) = arguments.next() {
        let value = match option {
            "--kit" => &mut kit_path,
            "--edc" => &mut edc_path,
            "--edc-version" => &mut version,
            _ => return Err(Failed(format!("conformance has no option {option:?}; see `cargo xtask --help`"))),
        };
        *value = Some(arguments.next().ok_or_else(|| Failed(format!("{option} needs a value")))?);
    }
    let version = version.unwrap_or(DPS_VERSION);
    if version.is_empty() || !version.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c)) {
        return Err(Failed(format!("--edc-version must be a version such as {DPS_VERSION}, not {version:?}")));
    }
    debian::require(&[debian::IP])?;
    let parts = [
        ("the official test kit", KIT_TESTS, kit(), kit_path),
        ("EDC over DPS", DPS_TESTS, edc("control plane", version, "TENURE_EDC_DPS", CONTROL_PLANE), edc_path),
    ];
    steps::all(parts.map(|(step, tests, program, given)| {
        let class_path =
            program.class_path(given).map_err(|Failed(why)| Failed(format!("{step} was not run: {why}")))?;
        tiers::show(step, &format!("{CONFORMANCE_TESTS}{tests}"), &[(program.variable, &class_path)])
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A filter that matches no test would run nothing, and succeed.
    #[test]
    fn the_filters_select_every_conformance_test() {
        let module = include_str!("../../crates/tenure/tests/cluster/edc/conformance.rs");
        let selected = [KIT_TESTS, DPS_TESTS].map(|name| module.matches(&format!("#[test]\nfn {name}")).count());
        assert!(!selected.contains(&0), "{selected:?}");
        assert_eq!(selected.iter().sum::<usize>(), module.matches("#[test]").count());
    }
}
