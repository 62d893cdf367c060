//! Saves the evidence of a failed run: the files on the machines' disks, and the database's tables and log.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::{machine::FILLER, testbed::Testbed};

/// Renames the evidence and the report of an earlier run with the same seed, because its failure may not be
/// reproducible. Returns the new path, or `None` if there was nothing to rename.
pub(crate) fn set_aside(evidence: &Path) -> io::Result<Option<PathBuf>> {
    let mut number = 1;
    let free = loop {
        let names = ["", ".md"].map(|end| evidence.with_extension(format!("before-{number}{end}")));
        if names.iter().all(|name| !name.exists()) {
            break names;
        }
        number += 1;
    };
    let left = [evidence.to_owned(), evidence.with_extension("md")].into_iter().zip(free);
    let left: Vec<(PathBuf, PathBuf)> = left.filter(|(from, _)| from.exists()).collect();
    left.iter().try_for_each(|(from, to)| fs::rename(from, to))?;
    Ok(left.into_iter().map(|(_, to)| to).next())
}

/// Copies the nodes' data and logs. Call this after the nodes have exited and before this process exits, because the
/// servers' tmpfs mounts exist only in this process's mount namespace.
pub(crate) fn files(dir: &Path, into: &Path) -> io::Result<()> {
    fs::create_dir_all(into)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (from, to) = (entry.path(), into.join(entry.file_name()));
        let kind = entry.file_type()?;
        if kind.is_dir() {
            files(&from, &to)?;
        } else if kind.is_file() && entry.file_name() != FILLER {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

/// Saves the fence rows, their audit log, the rejected records, the gap ledger and the tables of packed commits as CSV,
/// and copies the database's log.
pub(crate) async fn tables(bed: &Testbed, into: &Path) -> io::Result<()> {
    fs::create_dir_all(into)?;
    let packed = ["tenure_packed_writers", "tenure_packed_slots", "tenure_packed_entries"];
    for table in ["tenure_flow_fence", "chaos_audit", "tenure_rejected", "tenure_gaps"].into_iter().chain(packed) {
        let text = bed.sink.csv(table).await.map_err(io::Error::other)?;
        fs::write(into.join(format!("{table}.csv")), text)?;
    }
    fs::copy(bed.sink.log(), into.join("database.log"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_run_does_not_overwrite_the_logs_and_report_of_the_first_run() {
        let out = tempfile::tempdir().unwrap();
        let evidence = out.path().join("seed-1");
        assert_eq!(set_aside(&evidence).unwrap(), None, "nothing was left");
        for run in ["first", "second"] {
            fs::create_dir(&evidence).unwrap();
            fs::write(evidence.join("s1.log"), run).unwrap();
            fs::write(out.path().join("seed-1.md"), run).unwrap();
            assert!(set_aside(&evidence).unwrap().is_some());
            assert!(!evidence.exists() && !out.path().join("seed-1.md").exists(), "the next run finds nothing");
        }
        for (number, run) in [(1, "first"), (2, "second")] {
            let said = |name: String| fs::read_to_string(out.path().join(name)).unwrap();
            assert_eq!(said(format!("seed-1.before-{number}/s1.log")), run);
            assert_eq!(said(format!("seed-1.before-{number}.md")), run);
        }
    }

    #[test]
    fn the_saved_files_of_a_run_exclude_the_filler_file_that_simulates_a_full_disk() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir_all(from.path().join("s1/data")).unwrap();
        for (file, text) in [("s1.log", "said"), ("s1/data/raft.redb", "kept"), ("s1/filler", "7777")] {
            fs::write(from.path().join(file), text).unwrap();
        }
        let into = to.path().join("seed-1");
        files(from.path(), &into).unwrap();
        assert_eq!(fs::read_to_string(into.join("s1/data/raft.redb")).unwrap(), "kept");
        assert_eq!(fs::read_to_string(into.join("s1.log")).unwrap(), "said");
        assert!(!into.join("s1/filler").exists());
    }
}
