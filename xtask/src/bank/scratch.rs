//! The copy of the source tree that contains the bugs, and its build.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use toml::{Table, Value};

use super::edit::SourceTree;
use crate::{
    steps::{self, EVERYTHING, Failed, root},
    tiers::OPTIMISED,
};

/// The directory of the copy's packages, relative to the copy's workspace manifest.
///
/// The copy shares the checkout's build directory, so that it reuses the compiled libraries. Cargo identifies a package
/// by its path relative to the workspace. Without this extra directory, crates with bugs would overwrite the real ones.
pub(super) const PACKAGES_DIR: &str = "with-bugs";

/// The directory `target/bugs`, locked against other hunts.
pub(super) struct Scratch {
    dir: String,
    _lock: fs::File,
}

/// Reads the files of the checkout, except for hidden files and build directories.
pub(super) fn read_checkout() -> Result<SourceTree, Failed> {
    let mut tree = SourceTree::new();
    read_dir(Path::new(root()), Path::new(""), &mut tree)
        .map_err(|error| Failed(format!("cannot read the source tree: {error}")))?;
    Ok(tree)
}

fn read_dir(base: &Path, dir: &Path, tree: &mut SourceTree) -> io::Result<()> {
    for entry in fs::read_dir(base.join(dir))? {
        let entry = entry?;
        let (name, path) = (entry.file_name(), entry.path());
        if name == "target" || name.to_string_lossy().starts_with('.') || path.join("CACHEDIR.TAG").exists() {
            continue;
        }
        if entry.file_type()?.is_dir() {
            read_dir(base, &dir.join(name), tree)?;
        } else if path.is_file() {
            tree.insert(dir.join(name), fs::read(path)?);
        }
    }
    Ok(())
}

impl Scratch {
    /// Writes a source tree to the scratch directory.
    pub(super) fn create(tree: SourceTree) -> Result<Scratch, Failed> {
        let dir = steps::target_dir("bugs");
        let failed = |error: io::Error| Failed(format!("cannot copy the source tree to {dir}: {error}"));
        let workspace = Path::new(&dir).join("workspace");
        fs::create_dir_all(&workspace).map_err(failed)?;
        let lock = fs::File::create(format!("{dir}/lock")).map_err(failed)?;
        lock.try_lock().map_err(|_| {
            Failed("another `cargo xtask bugs` is running in this checkout; wait for it to finish".to_owned())
        })?;
        let relocate = |(path, bytes): (PathBuf, Vec<u8>)| match path.to_str() {
            Some("Cargo.toml") => (path, workspace_manifest(&bytes).into_bytes()),
            Some("Cargo.lock") => (path, bytes),
            _ => (Path::new(PACKAGES_DIR).join(path), bytes),
        };
        update(&workspace, tree.into_iter().map(relocate).collect()).map_err(failed)?;
        Ok(Scratch { dir, _lock: lock })
    }

    /// Builds the named programs with the profile and the features of `cargo xtask test`. The programs go into the
    /// scratch directory, so they do not replace the real ones.
    pub(super) fn build(&self, programs: BTreeSet<&str>) -> Result<(), Failed> {
        let manifest = format!("{}/workspace/Cargo.toml", self.dir);
        let mut args = vec!["build", "--manifest-path", &manifest, "--target-dir", &self.dir, "--profile", OPTIMISED];
        args.extend(EVERYTHING);
        args.extend(programs.into_iter().flat_map(|program| ["--bin", program]));
        let build_dir = std::env::var("CARGO_BUILD_BUILD_DIR").unwrap_or_else(|_| steps::target_dir(""));
        steps::run_with("simulators with bugs", "cargo", &args, &[("CARGO_BUILD_BUILD_DIR", &build_dir)])
    }

    /// Returns the path of a program that was built.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        Path::new(&self.dir).join(OPTIMISED).join(name)
    }
}

/// Makes `dir` contain exactly `tree`. Unchanged files are not written, so that cargo does not compile them again.
fn update(dir: &Path, tree: SourceTree) -> io::Result<()> {
    let mut old = SourceTree::new();
    read_dir(dir, Path::new(""), &mut old)?;
    for (path, bytes) in tree {
        if old.remove(&path).as_ref() != Some(&bytes) {
            let path = dir.join(path);
            fs::create_dir_all(path.parent().unwrap_or(dir))?;
            fs::write(path, bytes)?;
        }
    }
    old.keys().try_for_each(|path| fs::remove_file(dir.join(path)))
}

/// Moves the manifest's packages to [`PACKAGES_DIR`], and silences the warnings that the inserted code causes.
fn workspace_manifest(original: &[u8]) -> String {
    let mut manifest: Table = toml::from_slice(original).expect("cargo has accepted the manifest");
    let workspace = manifest["workspace"].as_table_mut().expect("the manifest defines a workspace");
    let relocate = |path: &mut Value| *path = format!("{PACKAGES_DIR}/{}", path.as_str().unwrap_or_default()).into();
    for (key, value) in workspace.iter_mut() {
        match (key.as_str(), value) {
            ("members" | "default-members" | "exclude", Value::Array(paths)) => paths.iter_mut().for_each(relocate),
            ("dependencies", Value::Table(all)) => {
                all.iter_mut().filter_map(|(_, dependency)| dependency.get_mut("path")).for_each(relocate);
            }
            ("lints", lints) => *lints = toml::toml! { rust.warnings = "allow" }.into(),
            _ => (),
        }
    }
    manifest.to_string()
}
