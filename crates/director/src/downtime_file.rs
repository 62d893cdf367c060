//! The file in which a director saves downtimes, which are its only persistent state. A downtime must be saved because
//! it is sent to the director only once. Advertisements are sent repeatedly, so they are not saved.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_director_rules::{Director, Downtime};

use crate::clocks::{now, time_of_day};

const FORMAT_VERSION: u32 = 1;

pub(crate) struct DowntimeFile {
    path: PathBuf,
    /// The value of [`Director::downtimes_version`] when the file was last written, or `None` until this process has
    /// written the file.
    pub(crate) version: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Content {
    format: u32,
    /// The wall-clock time at which the file was written, in Unix milliseconds. The wall clock is used because it is
    /// the only clock that survives a reboot.
    written_ms: u64,
    downtimes: Vec<Downtime>,
}

impl DowntimeFile {
    /// Loads the saved downtimes into `director`. The file name includes the port, so directors on one machine can
    /// share a directory.
    pub(crate) fn open(dir: &Path, port: u16, director: &mut Director) -> Result<DowntimeFile, String> {
        let file = DowntimeFile { path: dir.join(format!("downtimes-{port}.json")), version: None };
        let unreadable = |why: String| {
            format!(
                "cannot read {}: {why}; remove the file to fetch the downtimes from the other directors instead",
                file.path.display()
            )
        };
        let bytes = match fs::read(&file.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(file),
            read => read.map_err(|error| unreadable(error.to_string()))?,
        };
        let content: Content = serde_json::from_slice(&bytes).map_err(|error| unreadable(error.to_string()))?;
        if content.format > FORMAT_VERSION {
            return Err(unreadable("it was written by a later release".to_owned()));
        }
        director.restore(
            now().before(Duration::from_millis(time_of_day().saturating_sub(content.written_ms))),
            content.downtimes,
        );
        Ok(file)
    }

    /// Replaces the file atomically, by renaming a temporary file.
    pub(crate) fn write(&self, downtimes: Vec<Downtime>) -> Result<(), String> {
        let (new, dir) = (self.path.with_extension("new"), self.path.with_file_name("."));
        let write = || {
            fs::create_dir_all(self.path.parent().unwrap_or(&dir))?;
            let mut file = File::create(&new)?;
            file.write_all(&serde_json::to_vec_pretty(&Content {
                format: FORMAT_VERSION,
                written_ms: time_of_day(),
                downtimes,
            })?)?;
            file.sync_all()?;
            fs::rename(&new, &self.path)?;
            File::open(&dir)?.sync_all()
        };
        write().map_err(|error: io::Error| {
            format!("cannot write {}: {error}; use --data to choose another directory", self.path.display())
        })
    }
}
