//! Installs `pelicanfs`, Pelican's Python client, with which the tests read files through a director.

use crate::{pypi, steps::Failed};

/// The environment variable that points to a Python interpreter that can import `pelicanfs`. The tests read it too.
pub(crate) const VARIABLE: &str = "TENURE_PELICANFS_PYTHON";
const VERSION: &str = "1.5.0";

/// Returns the interpreter of a virtual environment in `target/` that has `pelicanfs`, installing it from PyPI if
/// necessary.
pub(crate) fn python() -> Result<String, Failed> {
    pypi::python_with("pelicanfs", VERSION, "pelicanfs", VARIABLE)
}
