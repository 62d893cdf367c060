//! A MongoDB server for the tests. Debian has none, so each clone installs conda-forge's.

use std::path::{Path, PathBuf};

use crate::{
    conda,
    steps::{Failed, root},
};

/// Where the tests look for it. Who has one already says so here.
pub(crate) const VARIABLE: &str = "TENURE_MONGOD";

/// Where it is, after it was installed if need be.
pub(crate) fn program() -> Result<String, Failed> {
    if let Some(program) = installed() {
        return Ok(program);
    }
    conda::install("MongoDB", &["mongodb=8"], &place(), VARIABLE)?;
    installed().ok_or_else(|| Failed("MongoDB was installed, and yet is not there".to_owned()))
}

/// Where it is, if somebody has installed it.
pub(crate) fn installed() -> Option<String> {
    let program = place().join("bin/mongod").canonicalize().ok();
    std::env::var(VARIABLE).ok().or(program.map(|program| program.to_string_lossy().into_owned()))
}

fn place() -> PathBuf {
    Path::new(root()).join("target/mongodb")
}
