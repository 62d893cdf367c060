//! Installs Python packages from PyPI, each into a virtual environment in `target/`.

use crate::{
    debian,
    steps::{self, Failed, program_dir, root},
};

/// Returns a Python interpreter that can import `module`: the one that the environment variable `variable` names, or
/// else that of a virtual environment with the package `name`, which is installed if necessary.
pub(crate) fn python_with(name: &str, version: &str, module: &str, variable: &str) -> Result<String, Failed> {
    python_with_all(&[(name, version)], module, variable)
}

/// Like [`python_with`], for several packages and their versions. `modules` are separated by commas.
pub(crate) fn python_with_all(packages: &[(&str, &str)], modules: &str, variable: &str) -> Result<String, Failed> {
    let (name, version) = packages[0];
    if let Ok(python) = std::env::var(variable) {
        return Ok(python);
    }
    let dir = program_dir(&format!("{name}-{version}")).to_string_lossy().into_owned();
    let python = format!("{dir}/bin/python");
    if steps::output(root(), &python, &["-c", &format!("import {modules}")]).is_ok() {
        return Ok(python);
    }
    if steps::output(root(), "python3", &["-c", "import ensurepip, venv"]).is_err() {
        // Debian packages the module `ensurepip` separately. No program shows whether that package is installed.
        debian::install(&["python3", "python3-venv"])?;
    }
    let packages = Vec::from_iter(packages.iter().map(|(name, version)| format!("{name}=={version}")));
    let install =
        Vec::from_iter(["-m", "pip", "install", "--quiet"].into_iter().chain(packages.iter().map(String::as_str)));
    let package = packages.join(" ");
    steps::run(&format!("virtual environment for {name}"), "python3", &["-m", "venv", "--clear", &dir])
        .and_then(|()| steps::run(name, &python, &install))
        .map_err(|Failed(why)| {
            Failed(format!(
                "{why}\nThis task needs {package} from PyPI, and Python 3.15 or later. To use your own \
                 installation, set {variable} to its Python interpreter."
            ))
        })?;
    Ok(python)
}
