//! Reads catalog rows from a file on this server.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
};

use tenure_document::{
    catalog::{FileRows, ListError},
    list::{MAX_LIST_BYTES, RowList, check_length, text},
};
use tenure_system::secret;

use crate::offload::blocking;

pub(crate) async fn read(from: &FileRows) -> Result<RowList, ListError> {
    let FileRows { path, format, items } = from.clone();
    let rows = blocking(move || {
        let bytes = read_unchanged(&path).map_err(|error| error.to_string())?;
        check_length(bytes.len())?;
        secret::check_not_protected(Some(&path), &bytes).map_err(|error| error.to_string())?;
        let ending = Path::new(&path).extension().unwrap_or_default().to_string_lossy();
        text::parse(&bytes, format.unwrap_or_else(|| text::format_of(&ending)), &items, "")
    });
    rows.await.map_err(|error| error.at(&from.path))
}

/// Reads the file, and fails if it was modified during the read.
fn read_unchanged(path: &str) -> io::Result<Vec<u8>> {
    // Opening a named pipe could block forever.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let file = File::open(path)?;
    let stamp = || file.metadata().and_then(|about| Ok((about.len(), about.modified()?)));
    let (before, mut bytes) = (stamp()?, Vec::new());
    (&file).take(MAX_LIST_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if stamp()? != before {
        return Err(io::Error::other(
            "the file changed while it was being read; to update it, write a new file and rename it into place",
        ));
    }
    Ok(bytes)
}
