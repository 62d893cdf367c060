//! Resolves secrets. Documents only hold references to secrets, and the node that needs a value reads it here.

pub mod node_files;

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use parking_lot::RwLock;
use tenure_document::{
    credentials,
    flow::{Reason, reason::Code, spec::Secret},
    load::CLUSTER_VARIABLE,
};

use crate::{bounded, encoding};

/// Maximum size of a secret file. API tokens and connection strings are a few kilobytes at most.
pub const MAX_FILE_BYTES: usize = 64 * 1024;
/// Precedes the name of an environment variable that is given instead of a file's path.
pub(crate) const VARIABLE_PREFIX: &str = "env:";

/// The cluster's secret, which no flow or catalog may read. This is a global because the secret can be read from the
/// environment, which the whole process shares.
static CLUSTER: RwLock<ClusterSecret> = RwLock::new(ClusterSecret { values: Vec::new(), file: None });

struct ClusterSecret {
    /// Every value that the secret has had, because an old value may still be valid on other nodes.
    values: Vec<Vec<u8>>,
    file: Option<PathBuf>,
}

/// The variable or file that the store's password comes from, which flows and catalogs may not read. Other variables
/// and files that contain the password are allowed, because a sink's URL may use the same password.
static STORE: RwLock<StorePassword> = RwLock::new(StorePassword { variable: None, file: None });

struct StorePassword {
    /// The variable's name, and `NAME=value` as it appears in `/proc/self/environ`.
    variable: Option<(&'static str, String)>,
    file: Option<PathBuf>,
}

/// Stops flows and catalogs from reading the variable that holds the store's password, including through `/proc`.
pub fn protect_store_variable(name: &'static str, value: &str) {
    STORE.write().variable = Some((name, format!("{name}={value}\0")));
}

/// Stops flows and catalogs from reading the file that holds the store's password, by any path.
pub fn protect_store_file(path: &Path) {
    STORE.write().file = Some(path.to_owned());
}

/// Stops flows and catalogs from reading any variable or file that contains `value`. This also covers copies, links and
/// `/proc/self/environ`.
pub fn protect(value: &[u8]) {
    let values = &mut CLUSTER.write().values;
    if !values.iter().any(|known| known == value) {
        values.push(value.to_vec());
    }
}

/// Stops flows and catalogs from reading the file that holds the cluster's secret. The check identifies the file rather
/// than its contents, so it also protects a new secret that has just been written to the file.
pub fn protect_file(path: &Path) {
    CLUSTER.write().file = Some(path.to_owned());
}

/// What a variable or a file would reveal. The message follows the name of that variable or file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProtectedSecret {
    /// The cluster's secret.
    #[error("holds the cluster's secret, which flows and catalogs may not read")]
    Cluster,
    /// The store's password.
    #[error("holds the store's password, which flows and catalogs may not read")]
    StorePassword,
    /// The node's settings, its TLS key, the store's files, or records.
    #[error("holds the node's own settings, key or data, which flows and catalogs may not read")]
    Node,
}

/// Fails if flows and catalogs may not read `file` or `content`, because that would reveal a [`ProtectedSecret`].
pub fn check_not_protected(file: Option<&str>, content: &[u8]) -> Result<(), ProtectedSecret> {
    let cluster = CLUSTER.read();
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let is_file =
        |own: Option<&Path>| file.zip(own).is_some_and(|(read, own)| identity(Path::new(read)) == identity(own));
    let contains = |value: &[u8]| memchr::memmem::find(content, value).is_some();
    if is_file(cluster.file.as_deref()) || cluster.values.iter().any(|value| contains(value)) {
        return Err(ProtectedSecret::Cluster);
    }
    let store = STORE.read();
    if is_file(store.file.as_deref()) || store.variable.as_ref().is_some_and(|(_, entry)| contains(entry.as_bytes())) {
        return Err(ProtectedSecret::StorePassword);
    }
    if file.is_some_and(|file| node_files::is_protected_file(Path::new(file))) {
        return Err(ProtectedSecret::Node);
    }
    Ok(())
}

fn read_variable(name: &str) -> Result<String, String> {
    if name == CLUSTER_VARIABLE {
        return Err(ProtectedSecret::Cluster.to_string());
    }
    if STORE.read().variable.as_ref().is_some_and(|(own, _)| *own == name) {
        return Err(ProtectedSecret::StorePassword.to_string());
    }
    let value = std::env::var(name).map_err(|_| "is not set on this node (or is not valid UTF-8)")?;
    check_not_protected(None, value.as_bytes()).map(|()| value).map_err(|error| error.to_string())
}

fn read_file(path: &str) -> Result<String, String> {
    let bytes = bounded::read_without_waiting(path, MAX_FILE_BYTES)
        .map_err(|error| format!("cannot be read on this node: {error}"))?;
    let text = encoding::text_of(&bytes).ok_or("is not text; save it as UTF-8")?;
    check_not_protected(Some(path), text.as_bytes()).map(|()| text.into_owned()).map_err(|error| error.to_string())
}

/// Returns the secret's value, without any byte order mark or surrounding white space.
///
/// # Errors
/// Returns [`Code::SecretMissing`]. The message names the variable or file, but never includes a value.
pub fn resolve(secret: &Secret) -> Result<String, Reason> {
    match secret {
        Secret::Env(name) if node_files::is_protected_variable(name) => {
            let detail = format!("the environment variable {name} {}", ProtectedSecret::Node);
            Err(Reason::new(Code::SecretMissing, detail))
        }
        _ => resolve_pem(secret),
    }
}

/// Like [`resolve`], for PEM text that is used but never sent. This may be the node's TLS key.
pub(crate) fn resolve_pem(secret: &Secret) -> Result<String, Reason> {
    let missing = |detail: String| Reason::new(Code::SecretMissing, detail);
    let (place, value) = match secret {
        Secret::Env(name) => (format!("the environment variable {name}"), read_variable(name)),
        Secret::File(path) => (format!("the file {path}"), read_file(path)),
        Secret::Value(value) => return Ok(credentials::text_of_value(value).to_owned()),
        Secret::Sealed(_) => {
            return Err(missing("a sealed secret can only be decrypted by the nodes of its cluster".to_owned()));
        }
    };
    let value = value.map_err(|why| missing(format!("{place} {why}")))?;
    let value = value.trim_start_matches('\u{feff}').trim();
    if value.is_empty() {
        return Err(missing(format!("{place} is empty on this node")));
    }
    Ok(value.to_owned())
}

/// Returns the variable that `path` names, if it has the form `env:NAME`. Such a variable stands in for the settings
/// file or a PEM file, on platforms that cannot mount files.
pub fn variable_for_file(path: &str) -> Option<Secret> {
    path.strip_prefix(VARIABLE_PREFIX).map(|name| Secret::Env(name.into()))
}

/// Returns the secret's value, as [`resolve`] does, but reads files on the blocking thread pool.
pub async fn resolve_async(secret: &Secret) -> Result<String, Reason> {
    let Secret::File(_) = secret else { return resolve(secret) };
    let secret = secret.clone();
    let read = tokio::task::spawn_blocking(move || resolve(&secret)).await;
    read.unwrap_or_else(|error| Err(Reason::new(Code::SecretMissing, format!("cannot read a secret: {error}"))))
}

/// Returns true if `shown` equals `secret`. It compares digests, so the timing reveals nothing about the secret.
pub fn is_same(shown: &str, secret: &str) -> bool {
    let [shown, secret] = [shown, secret].map(|text| ring::digest::digest(&ring::digest::SHA256, text.as_bytes()));
    shown.as_ref() == secret.as_ref()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_a_missing_secret_names_the_variable_or_file() {
        let error = resolve(&Secret::Env("TENURE_TEST_NOT_SET".into())).unwrap_err();
        assert_eq!(error.code, Code::SecretMissing);
        assert!(error.detail.contains("TENURE_TEST_NOT_SET"), "{error}");
        let error = resolve(&Secret::File("/no/such/file".into())).unwrap_err();
        assert!(error.detail.contains("/no/such/file"), "{error}");
    }

    #[test]
    fn a_secret_file_may_end_with_a_newline() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "postgres://x\n").unwrap();
        let secret = Secret::File(file.path().to_str().unwrap().into());
        assert_eq!(resolve(&secret).unwrap(), "postgres://x");
        std::fs::write(file.path(), " \n").unwrap();
        assert!(resolve(&secret).unwrap_err().detail.ends_with("is empty on this node"));
    }

    fn in_file(content: &[u8]) -> Result<String, Reason> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), content).unwrap();
        resolve(&Secret::File(file.path().to_str().unwrap().into()))
    }

    #[test]
    fn a_byte_order_mark_is_stripped_from_a_secret_file() {
        for saved in [&b"\xef\xbb\xbfkey\r\n"[..], b"\xff\xfek\0e\0y\0\r\0\n\0"] {
            assert_eq!(in_file(saved).unwrap(), "key");
        }
    }

    #[test]
    fn reading_a_secret_from_a_named_pipe_without_a_writer_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        assert_eq!(resolve(&Secret::File(pipe.to_str().unwrap().into())).unwrap_err().code, Code::SecretMissing);
    }

    #[test]
    fn an_endless_secret_file_is_rejected_as_too_long() {
        let detail = resolve(&Secret::File("/dev/zero".into())).unwrap_err().detail;
        assert!(detail.ends_with("it is longer than 64 KiB"), "{detail}");
    }

    #[test]
    fn the_cluster_secret_cannot_be_read_through_a_file_or_variable_reference() {
        protect(b"c1u5ter-5ecret-0123456789abcdef0123456789");
        let copy = in_file(b"A=1\0TENURE_SECRET=c1u5ter-5ecret-0123456789abcdef0123456789\0");
        for refused in [copy, resolve(&Secret::Env(CLUSTER_VARIABLE.into()))] {
            assert!(refused.unwrap_err().detail.ends_with(&ProtectedSecret::Cluster.to_string()));
        }
    }
}
