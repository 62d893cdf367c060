//! The secret that all nodes of a cluster share.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use tenure_system::{bounded, encoding, secret};

use crate::derive::derive;

/// The environment variable that holds the secret. There is no flag for it, because every user on a machine can read a
/// process's arguments.
pub const VARIABLE: &str = tenure_document::load::CLUSTER_VARIABLE;
/// Minimum length of a secret. It must be long, because any client can obtain a certificate derived from the secret and
/// then use it to test guesses offline.
const MIN_SECRET_LENGTH: usize = 32;
/// Advice on generating a strong secret, appended to errors.
const REMEDY: &str = "generate one with `openssl rand -hex 32`";

/// The cluster secrets. There is normally one, and several during a rotation. A node signs with the first secret and
/// accepts all of them.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets(Vec<String>);

/// Why the cluster's secret cannot be used. No message contains a secret.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ClusterSecretError {
    /// There is only white space.
    #[error("the secret is empty; {REMEDY}")]
    Empty,
    /// A secret has only this many characters.
    #[error("a secret of {0} characters is too easy to guess, so at least {MIN_SECRET_LENGTH} are required; {REMEDY}")]
    TooShort(usize),
    /// The environment variable is not UTF-8.
    #[error("the value is not UTF-8 text")]
    NotUtf8,
    /// The file cannot be read, or holds no valid secret.
    #[error("{path}: {why}")]
    File {
        /// The file's path.
        path: PathBuf,
        /// A description of the problem.
        why: String,
    },
}

impl Secrets {
    /// Parses secrets separated by white space.
    ///
    /// # Errors
    /// Fails if there is no secret, or if one is too short.
    pub fn parse(text: &str) -> Result<Secrets, ClusterSecretError> {
        let all: Vec<String> = text.trim_start_matches('\u{feff}').split_whitespace().map(str::to_owned).collect();
        if all.is_empty() {
            return Err(ClusterSecretError::Empty);
        }
        match all.iter().find(|secret| secret.len() < MIN_SECRET_LENGTH) {
            Some(short) => Err(ClusterSecretError::TooShort(short.len())),
            None => Ok(Secrets(all)),
        }
    }

    /// Iterates over the secrets, starting with the one that this node signs with.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(String::as_bytes)
    }

    /// Returns one key for each cluster secret. These keys encrypt the keyring. The keyring holds a second set of keys,
    /// which encrypt the secrets in stored documents.
    pub fn sealing_keys(&self) -> Vec<[u8; 32]> {
        self.iter().filter_map(|secret| derive(secret, "sealing").ok()).collect()
    }

    /// Iterates over the secrets, each as a separate `Secrets`.
    pub fn each(&self) -> impl Iterator<Item = Secrets> {
        self.0.iter().map(|one| Secrets(vec![one.clone()]))
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secrets({})", self.0.len())
    }
}

/// The source of the cluster secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SecretSource {
    /// The secrets from the environment variable. They cannot change while the process runs.
    Variable(Secrets),
    /// A file, which may change while the process runs.
    File(PathBuf),
}

impl SecretSource {
    /// Reads the current secrets.
    ///
    /// # Errors
    /// Fails if the file cannot be read or holds no valid secret.
    pub fn read(&self) -> Result<Secrets, ClusterSecretError> {
        match self {
            SecretSource::Variable(secrets) => Ok(secrets.clone()),
            SecretSource::File(path) => file(path).map_err(|why| ClusterSecretError::File { path: path.clone(), why }),
        }
    }
}

fn file(path: &Path) -> Result<Secrets, String> {
    let bytes = bounded::read_file(path, secret::MAX_FILE_BYTES).map_err(|error| error.to_string())?;
    Secrets::parse(&encoding::text_of(&bytes).ok_or("the file is not text")?).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "0123456789abcdef0123456789abcdef";
    const NEW: &str = "fedcba9876543210fedcba9876543210";

    #[test]
    fn multiple_secrets_are_parsed_regardless_of_whitespace_line_endings_or_a_bom() {
        let both = Secrets(vec![NEW.to_owned(), OLD.to_owned()]);
        for text in [format!("{NEW} {OLD}"), format!("\u{feff}{NEW}\r\n{OLD}\r\n"), format!("\n{NEW}\n\n{OLD}")] {
            assert_eq!(Secrets::parse(&text), Ok(both.clone()), "{text:?}");
        }
    }

    #[test]
    fn a_short_secret_is_rejected_and_not_included_in_the_error() {
        for (text, why) in [(" \n", "empty"), ("hunter2", "7 characters"), (&*format!("{OLD} hunter2"), "7 characters")]
        {
            let error = Secrets::parse(text).unwrap_err().to_string();
            assert!(error.contains(why) && !error.contains("hunter2"), "{error}");
        }
        assert_eq!(format!("{:?}", Secrets::parse(OLD).unwrap()), "Secrets(1)");
    }
}
