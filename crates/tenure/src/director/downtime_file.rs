//! The one thing that a director writes down, because nobody repeats it.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_core::director::{Director, Downtime};

use super::{now, time_of_day};

const FORMAT: u32 = 1;

pub(super) struct DowntimeFile {
    path: PathBuf,
    /// What it holds, by [`Director::downtimes_version`]; none before this process has written it.
    pub(super) version: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Content {
    format: u32,
    /// The time of day: no other clock outlasts a reboot.
    written_ms: u64,
    downtimes: Vec<Downtime>,
}

impl DowntimeFile {
    /// Tells the director what was written before. Directors of one machine may share the directory.
    pub(super) fn open(dir: &Path, port: u16, director: &mut Director) -> Result<DowntimeFile, String> {
        let file = DowntimeFile { path: dir.join(format!("downtimes-{port}.json")), version: None };
        let unreadable = |why: String| {
            format!("{}: {why}; without this file, downtimes are learned from the other directors", file.path.display())
        };
        let bytes = match fs::read(&file.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(file),
            read => read.map_err(|error| unreadable(error.to_string()))?,
        };
        let content: Content = serde_json::from_slice(&bytes).map_err(|error| unreadable(error.to_string()))?;
        if content.format > FORMAT {
            return Err(unreadable("a later release wrote it".to_owned()));
        }
        director.restore(
            now().before(Duration::from_millis(time_of_day().saturating_sub(content.written_ms))),
            content.downtimes,
        );
        Ok(file)
    }

    /// All or nothing, by a rename.
    pub(super) fn write(&self, downtimes: Vec<Downtime>) -> Result<(), String> {
        let (new, dir) = (self.path.with_extension("new"), self.path.with_file_name("."));
        let write = || {
            fs::create_dir_all(self.path.parent().unwrap_or(&dir))?;
            let mut file = File::create(&new)?;
            file.write_all(&serde_json::to_vec_pretty(&Content {
                format: FORMAT,
                written_ms: time_of_day(),
                downtimes,
            })?)?;
            file.sync_all()?;
            fs::rename(&new, &self.path)?;
            File::open(&dir)?.sync_all()
        };
        write().map_err(|error: io::Error| {
            format!("{} cannot be written: {error}; --data names the directory", self.path.display())
        })
    }
}
