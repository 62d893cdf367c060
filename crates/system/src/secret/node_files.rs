//! Keeps flows and catalogs from reading the node's own settings, TLS key and data. The settings can have the store's
//! password, and the key lets a client pass for a node.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use parking_lot::RwLock;

use super::VARIABLE_PREFIX;

/// The starts of the names of the entries in a data directory that hold the store or records. Users may keep other
/// files there.
const DATA_ENTRIES: [&str; 4] = ["raft.redb", "snapshot-", "rejected/", "spool/"];

/// This is a global for the same reason as the cluster's secret.
static NODE: RwLock<NodeFiles> = RwLock::new(NodeFiles { files: BTreeSet::new(), data_dirs: BTreeSet::new() });

struct NodeFiles {
    /// Each is a path, or `env:NAME`.
    files: BTreeSet<PathBuf>,
    /// Empty unless this process is a node.
    data_dirs: BTreeSet<PathBuf>,
}

/// Protects a file of the node, or the variable that `path` names as `env:NAME`.
pub fn protect_file(path: &Path) {
    NODE.write().files.insert(path.to_owned());
}

/// Protects a node's data directory, which must exist, and `/proc`, which has its variables, flags and open files.
pub fn protect_data(dir: &Path) {
    NODE.write().data_dirs.extend(dir.canonicalize());
}

pub(super) fn is_protected_variable(name: &str) -> bool {
    NODE.read().files.contains(Path::new(&format!("{VARIABLE_PREFIX}{name}")))
}

/// True if an existing file is protected, whichever links lead to it.
pub(super) fn is_protected_file(file: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let (node, own, real) = (NODE.read(), identity(file), file.canonicalize());
    let is_entry = |name: &Path| DATA_ENTRIES.iter().any(|start| name.to_string_lossy().starts_with(start));
    // A file that has no real path is an open descriptor, such as the copy of a variable in memory.
    let is_data = |dir: &PathBuf| {
        real.as_ref().ok().is_none_or(|real| real.starts_with("/proc") || real.strip_prefix(dir).is_ok_and(is_entry))
    };
    own.is_some() && (node.files.iter().any(|path| identity(path) == own) || node.data_dirs.iter().any(is_data))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tenure_document::flow::spec::Secret;

    use super::*;
    use crate::secret::{ProtectedSecret, resolve};

    fn is_refused(secret: Secret) -> bool {
        resolve(&secret).is_err_and(|reason| reason.detail.ends_with(&ProtectedSecret::Node.to_string()))
    }

    #[test]
    fn the_files_of_a_node_are_no_secrets_of_a_flow_even_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("rejected")).unwrap();
        protect_data(dir.path());
        protect_file(&at("node.key"));
        for (name, expected) in [("node.key", true), ("snapshot-1", true), ("rejected/f", true), ("feed.key", false)] {
            fs::write(at(name), "text").unwrap();
            symlink(at(name), at("link")).unwrap();
            assert_eq!(is_refused(Secret::File(at("link").display().to_string())), expected, "{name}");
            fs::remove_file(at("link")).unwrap();
        }
        assert!(is_refused(Secret::File("/proc/self/cmdline".into())));
    }

    #[test]
    fn a_tls_key_in_a_variable_can_be_used_only_as_a_pem_file() {
        // Cargo sets this variable for tests.
        protect_file(Path::new("env:CARGO_PKG_NAME"));
        assert!(is_refused(Secret::Env("CARGO_PKG_NAME".into())));
        assert!(crate::pem::path("tls-key", "env:CARGO_PKG_NAME").is_ok());
    }
}
