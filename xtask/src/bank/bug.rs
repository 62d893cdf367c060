//! Reads and updates the `bugs.toml` files.

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs,
    path::{Path, PathBuf},
};

use serde::Deserialize;
use toml::Spanned;

use super::{
    edit::Edit,
    simulator::{SIMULATORS, Simulator},
};
use crate::steps::{Failed, root};

/// A deliberate bug.
pub(super) struct Bug {
    pub(super) name: String,
    pub(super) description: String,
    pub(super) simulator: &'static Simulator,
    /// The invariant that must catch the bug.
    pub(super) invariant: String,
    /// The seed that last caught the bug.
    pub(super) seed: u64,
    pub(super) edits: Vec<Edit>,
    /// The file that defines the bug.
    file: PathBuf,
}

/// A bug as it is written in a file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BugEntry {
    description: String,
    invariant: String,
    seed: Spanned<u64>,
    edit: Vec<Edit>,
}

/// Returns the bugs of all simulators.
pub(super) fn load() -> Result<Vec<Bug>, Failed> {
    let mut bugs: Vec<Bug> = Vec::new();
    for simulator in SIMULATORS {
        for dir in simulator.dirs {
            let file = Path::new(root()).join(dir).join("bugs.toml");
            for (name, BugEntry { description, invariant, seed, edit: edits }) in read(&file)?.1 {
                if bugs.iter().any(|bug| bug.name == name) {
                    return Err(failed(&file, format!("another file already has a bug named {name}")));
                }
                let (seed, file) = (seed.into_inner(), file.clone());
                bugs.push(Bug { name, description, simulator, invariant, seed, edits, file });
            }
        }
    }
    Ok(bugs)
}

impl Bug {
    /// Changes the bug's seed in its file, and keeps the rest of the file as it is.
    pub(super) fn record_seed(&self, seed: u64) -> Result<(), Failed> {
        let file = &self.file;
        let (mut text, entries) = read(file)?;
        let entry = entries.get(&self.name).ok_or_else(|| failed(file, format!("{} was removed", self.name)))?;
        text.replace_range(entry.seed.span(), &seed.to_string());
        fs::write(file, text).map_err(|error| failed(file, error))
    }
}

/// Returns a file's text and its entries.
fn read(file: &Path) -> Result<(String, BTreeMap<String, BugEntry>), Failed> {
    let text = fs::read_to_string(file).map_err(|error| failed(file, error))?;
    let entries = toml::from_str(&text).map_err(|error| failed(file, error))?;
    Ok((text, entries))
}

fn failed(file: &Path, why: impl Display) -> Failed {
    Failed(format!("{}: {why}", file.display()))
}
