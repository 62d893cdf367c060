//! Installs `pelicanfs`, Pelican's Python client, with which the tests read files through a director.

use std::path::Path;

use crate::{
    debian,
    steps::{self, Failed, root},
};

/// The environment variable that points to a Python interpreter that can import `pelicanfs`. The tests read it too.
pub(crate) const VARIABLE: &str = "TENURE_PELICANFS_PYTHON";
const VERSION: &str = "1.5.0";

/// Returns the interpreter of a virtual environment in `target/` that has `pelicanfs`, installing it from PyPI if
/// necessary.
pub(crate) fn python() -> Result<String, Failed> {
    if let Ok(python) = std::env::var(VARIABLE) {
        return Ok(python);
    }
    let dir = Path::new(root()).join(format!("target/pelicanfs-{VERSION}")).to_string_lossy().into_owned();
    let python = format!("{dir}/bin/python");
    if steps::output(root(), &python, &["-c", "import pelicanfs"]).is_ok() {
        return Ok(python);
    }
    if steps::output(root(), "python3", &["-c", "import ensurepip, venv"]).is_err() {
        // Debian packages the module `ensurepip` separately. No program shows whether that package is installed.
        debian::install(&["python3", "python3-venv"])?;
    }
    let package = format!("pelicanfs=={VERSION}");
    steps::run("virtual environment for pelicanfs", "python3", &["-m", "venv", "--clear", &dir])
        .and_then(|()| steps::run("pelicanfs", &python, &["-m", "pip", "install", "--quiet", &package]))
        .map_err(|Failed(why)| {
            Failed(format!(
                "{why}\nThe tests need {package} from PyPI, which requires Python 3.11 or later. To use your own \
                 installation, set {VARIABLE} to its Python interpreter."
            ))
        })?;
    Ok(python)
}
