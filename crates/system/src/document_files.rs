//! Reads flow and catalog documents from files, directories and standard input.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use tenure_document::load::LoadedDocuments;

use crate::{bounded, encoding};

/// Maximum size of a file of documents.
const MAX_FILE_BYTES: usize = 128 * 1024 * 1024;
/// The extensions of the files that are read from a directory.
const EXTENSIONS: [&str; 5] = ["yaml", "yml", "json", "ndjson", "jsonl"];

/// Reads the given paths: files, directories (every `.yaml`, `.yml`, `.json`, `.ndjson` and `.jsonl` file in them,
/// sorted by name), or `-` for standard input.
///
/// # Errors
/// Fails with the file's name if a file cannot be read. Errors in the contents, including duplicate IDs, are
/// collected in [`LoadedDocuments::errors`] instead.
pub fn read(paths: &[String]) -> io::Result<LoadedDocuments> {
    let mut all = LoadedDocuments::default();
    for path in paths {
        for (name, text) in texts(path, &mut all.skipped)? {
            all.add(LoadedDocuments::from_text(&name, &text));
        }
    }
    all.remove_duplicates();
    Ok(all)
}

fn texts(path: &str, skipped: &mut Vec<PathBuf>) -> io::Result<Vec<(String, String)>> {
    if path == "-" {
        let text =
            bounded::read(io::stdin(), MAX_FILE_BYTES).and_then(as_text).map_err(|e| named("standard input", &e))?;
        return Ok(vec![("stdin".to_owned(), text)]);
    }
    let mut files = Vec::new();
    walk(Path::new(path), &mut files)?;
    if Path::new(path).is_dir() {
        let is_read = |file: &mut PathBuf| {
            let ending = file.extension().and_then(|e| e.to_str()).unwrap_or_default();
            EXTENSIONS.iter().any(|known| known.eq_ignore_ascii_case(ending))
        };
        skipped.extend(files.extract_if(.., |file| !is_read(file)));
    }
    if files.is_empty() {
        let kinds = EXTENSIONS.map(|e| format!(".{e}")).join(", ");
        return Err(io::Error::other(format!("{path}: the directory has no {kinds} file")));
    }
    let read = |file: PathBuf| {
        let name = file.display().to_string();
        bounded::read_file(&file, MAX_FILE_BYTES)
            .and_then(as_text)
            .map(|text| (name.clone(), text))
            .map_err(|e| named(&name, &e))
    };
    files.into_iter().map(read).collect()
}

fn as_text(bytes: Vec<u8>) -> io::Result<String> {
    String::from_utf8(bytes).or_else(|error| {
        encoding::text_of(error.as_bytes()).map(String::from).ok_or_else(|| io::ErrorKind::InvalidData.into())
    })
}

/// Adds `path` to `files` or, if it is a directory, all files below it.
fn walk(path: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    let at = |e: io::Error| named(&path.display().to_string(), &e);
    if fs::metadata(path).map_err(at)?.is_dir() {
        let mut entries: Vec<PathBuf> =
            fs::read_dir(path).map_err(at)?.map(|e| e.map(|e| e.path())).collect::<io::Result<_>>().map_err(at)?;
        entries.sort();
        return entries.iter().try_for_each(|entry| walk(entry, files));
    }
    files.push(path.to_owned());
    Ok(())
}

fn named(name: &str, error: &io::Error) -> io::Error {
    let why = match error.kind() {
        io::ErrorKind::InvalidData => "the file is not UTF-8 text".to_owned(),
        _ => error.to_string(),
    };
    io::Error::new(error.kind(), format!("{name}: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_extensions_are_case_insensitive() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join("GLOBEX.YAML"),
            "{ id: f, source: { tcp: { address: h:1 } }, codec: { lines: {} }, sink: { stdout: {} } }",
        )
        .unwrap();
        assert_eq!(read(&[dir.path().display().to_string()]).unwrap().flows.len(), 1);
    }
}
