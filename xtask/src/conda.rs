//! Installs programs from conda-forge into the build directory. This is for programs that Debian does not
//! package.

use std::path::Path;

use crate::{
    debian,
    steps::{Failed, run},
};

/// Installs `packages` into `prefix`. If no installer is found, the error suggests setting the environment variable
/// `variable` to point to an existing installation.
pub(crate) fn install(what: &str, packages: &[&str], prefix: &Path, variable: &str) -> Result<(), Failed> {
    let installer = ["micromamba", "mamba", "conda"].into_iter().find(|program| debian::on_path(program));
    let installer = installer.ok_or_else(|| {
        Failed(format!("cannot install {what} without micromamba or conda; install one of them, or set {variable}"))
    })?;
    let prefix = prefix.to_string_lossy();
    let options = ["create", "-y", "-q", "-p", &prefix, "--override-channels", "-c", "conda-forge"];
    run(what, installer, &[&options[..], packages].concat())
}
