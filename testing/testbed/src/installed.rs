//! Locates the PostgreSQL installation on this machine.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf, process::Command};

/// Returns the directory of PostgreSQL's programs: the newest version under `/usr/lib/postgresql`, or else the one that
/// `pg_config` reports.
pub(crate) fn programs() -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut found: Vec<(u32, PathBuf)> = versions
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path().join("bin"))))
        .filter(|(_, bin)| bin.join("postgres").exists())
        .collect();
    found.sort();
    let newest = found.pop().map(|(_, bin)| bin);
    newest.or_else(by_pg_config).expect(
        "cannot find PostgreSQL's server programs under /usr/lib/postgresql or with pg_config --bindir; \
         install them (Debian: apt-get install postgresql)",
    )
}

fn by_pg_config() -> Option<PathBuf> {
    let out = Command::new("pg_config").arg("--bindir").output().ok()?;
    let bin = PathBuf::from(String::from_utf8(out.stdout).ok()?.trim());
    bin.join("postgres").exists().then_some(bin)
}

/// Returns the user and group IDs of `postgres` if this process runs as root, because PostgreSQL refuses to run as
/// root.
pub(crate) fn unprivileged() -> Option<(u32, u32)> {
    let root = fs::metadata("/proc/self").is_ok_and(|me| me.uid() == 0);
    root.then(|| {
        let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let line = users.lines().find(|line| line.starts_with("postgres:"));
        let ids: Vec<u32> = line.into_iter().flat_map(|l| l.split(':')).filter_map(|part| part.parse().ok()).collect();
        match ids[..] {
            [uid, gid] => (uid, gid),
            _ => panic!(
                "PostgreSQL cannot run as root, and /etc/passwd has no user postgres; install PostgreSQL \
                 (Debian: apt-get install postgresql) or run the tests as another user"
            ),
        }
    })
}
