//! Tests the README's `cargo install` commands.
//!
//! `cargo install` resolves features differently from the other commands: it ignores dev-dependencies and the other
//! members of the workspace. From a git URL, it also ignores `.cargo/config.toml`. A workspace that builds and passes
//! its tests can therefore still fail to install.

use std::{env, fs, io, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use crate::steps::{self, Failed, root};

/// What [`check`] prints in place of compiling the first crate.
const READY: &str = "cargo install is ready to compile";

/// Runs every form of the command up to its first compilation, which takes a few seconds in total.
pub(crate) fn check() -> Result<(), Failed> {
    let dir = steps::target_dir("install-check");
    let wrapper = format!("{dir}/rustc-wrapper");
    // Cargo also runs the compiler to query its version and targets. Only real compilations have `--emit`.
    let script = format!("#!/bin/sh\ncase \"$*\" in *--emit=*) echo '{READY}' >&2; exit 1;; esac\nexec \"$@\"\n");
    fs::create_dir_all(&dir).and_then(|()| fs::write(&wrapper, script)).map_err(failed)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).map_err(failed)?;
    let forms = forms()?;
    for form in &forms {
        let output = cargo_install(form, &dir).env("RUSTC_WRAPPER", &wrapper).output().map_err(failed)?;
        let errors = String::from_utf8_lossy(&output.stderr);
        if !errors.contains(READY) {
            return Err(Failed(format!("`cargo install {}` fails:\n{errors}", form.join(" "))));
        }
    }
    println!("figure: all {} forms of `cargo install` resolve their dependencies", forms.len());
    Ok(())
}

/// Installs every form without optimisation, and runs the demo of each installed program outside the checkout.
pub(crate) fn test() -> Result<(), Failed> {
    let dir = steps::target_dir("install");
    for form in forms()? {
        let line = format!("cargo install {}", form.join(" "));
        println!("\n--- {line}");
        if !cargo_install(&form, &dir).status().map_err(failed)?.success() {
            return Err(Failed(format!("`{line}` failed")));
        }
        println!("{}", steps::output(env::temp_dir(), &format!("{dir}/bin/tenure"), &["demo", "--seconds", "10"])?);
    }
    Ok(())
}

/// Returns the arguments that install from a path and from a git URL, with no feature, each feature and all of them.
/// The git URL gives the last commit, without uncommitted changes.
fn forms() -> Result<Vec<Vec<String>>, Failed> {
    let root = Path::new(root()).canonicalize().map_err(failed)?;
    let origins = [format!("--path={}/crates/tenure", root.display()), format!("--git=file://{}", root.display())];
    let mut selections = vec!["--no-default-features".to_owned()];
    selections.extend(features()?.iter().map(|name| format!("--features={name}")));
    selections.push("--all-features".to_owned());
    let form = |origin: &String, selection: &String| vec![origin.clone(), "tenure".to_owned(), selection.clone()];
    Ok(origins.iter().flat_map(|origin| selections.iter().map(|selection| form(origin, selection))).collect())
}

fn features() -> Result<Vec<String>, Failed> {
    let metadata = steps::output(root(), "cargo", &["metadata", "--no-deps", "--format-version=1"])?;
    let metadata: serde_json::Value = serde_json::from_str(&metadata).map_err(|error| failed(error.into()))?;
    let package = metadata["packages"].as_array().into_iter().flatten().find(|package| package["name"] == "tenure");
    let features = package.and_then(|package| package["features"].as_object());
    let features = features.ok_or_else(|| Failed("`cargo metadata` does not list the package tenure".to_owned()))?;
    Ok(features.keys().cloned().collect())
}

fn cargo_install(form: &[String], dir: &str) -> Command {
    let mut cargo = steps::command("cargo");
    cargo.args(["install", "--locked", "--debug", "--force", "--root", dir, "--target-dir", dir]).args(form);
    cargo
}

fn failed(error: io::Error) -> Failed {
    Failed(format!("cannot test `cargo install`: {error}"))
}
