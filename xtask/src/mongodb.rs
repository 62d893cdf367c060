//! Installs a MongoDB server for the tests. Debian does not package one, so it is installed from conda-forge.

use std::path::PathBuf;

use crate::{
    conda,
    steps::{Failed, program_dir},
};

/// The environment variable that gives the tests the path of `mongod`. Set it to use an existing installation.
pub(crate) const VARIABLE: &str = "TENURE_MONGOD";

/// Returns the path of `mongod`, installing it if necessary.
pub(crate) fn program() -> Result<String, Failed> {
    if let Some(program) = installed() {
        return Ok(program);
    }
    conda::install("MongoDB", &["mongodb=8"], &install_dir(), VARIABLE)?;
    installed().ok_or_else(|| Failed("installed MongoDB, but cannot find mongod".to_owned()))
}

/// Returns the path of `mongod`, if it is installed.
pub(crate) fn installed() -> Option<String> {
    let program = install_dir().join("bin/mongod").canonicalize().ok();
    std::env::var(VARIABLE).ok().or(program.map(|program| program.to_string_lossy().into_owned()))
}

fn install_dir() -> PathBuf {
    program_dir("mongodb")
}
