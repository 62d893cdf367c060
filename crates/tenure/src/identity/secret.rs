//! The secret that all nodes of a cluster share.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use tenure_connect::{bounded, encoding, secret};

/// The environment variable with the secret. There is no flag: everybody on a machine reads those.
pub const VARIABLE: &str = secret::CLUSTER_VARIABLE;
/// Any caller is shown a certificate, and can try words against it at leisure.
const SHORTEST: usize = 32;
/// What makes a good one.
const REMEDY: &str = "`openssl rand -hex 32` makes one";

/// One secret; several while it is changed. The first is what a node shows, all of them are taken.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets(Vec<String>);

impl Secrets {
    /// Reads them from text, with blanks or line breaks between them.
    ///
    /// # Errors
    /// There is none, or one that could be guessed.
    pub fn parse(text: &str) -> Result<Secrets, String> {
        let all: Vec<String> = text.trim_start_matches('\u{feff}').split_whitespace().map(str::to_owned).collect();
        if all.is_empty() {
            return Err(format!("it is empty; {REMEDY}"));
        }
        match all.iter().find(|secret| secret.len() < SHORTEST) {
            Some(short) => Err(format!("{} characters can be guessed, {SHORTEST} cannot; {REMEDY}", short.len())),
            None => Ok(Secrets(all)),
        }
    }

    /// Each of them; the node's own first.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(String::as_bytes)
    }

    /// For each of them, the key that wraps the keys of sealed secrets.
    pub fn sealing_keys(&self) -> Vec<[u8; 32]> {
        self.iter().filter_map(|secret| super::authority::derive(secret, "sealing").ok()).collect()
    }

    /// Each of them alone.
    pub fn each(&self) -> impl Iterator<Item = Secrets> {
        self.0.iter().map(|one| Secrets(vec![one.clone()]))
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secrets({})", self.0.len())
    }
}

/// Where the secret is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SecretSource {
    /// In the environment, which does not change while a process runs.
    Variable(Secrets),
    /// In a file, which may.
    File(PathBuf),
}

impl SecretSource {
    /// What it says now.
    ///
    /// # Errors
    /// The file cannot be read, or holds no good secret.
    pub fn read(&self) -> Result<Secrets, String> {
        match self {
            SecretSource::Variable(secrets) => Ok(secrets.clone()),
            SecretSource::File(path) => file(path).map_err(|why| format!("{}: {why}", path.display())),
        }
    }
}

fn file(path: &Path) -> Result<Secrets, String> {
    let bytes = bounded::read_file(path, secret::MAX_FILE_BYTES).map_err(|error| error.to_string())?;
    Secrets::parse(&encoding::text_of(&bytes).ok_or("it is not text")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "0123456789abcdef0123456789abcdef";
    const NEW: &str = "fedcba9876543210fedcba9876543210";

    #[test]
    fn secrets_stand_beside_each_other_however_an_editor_saved_them() {
        let both = Secrets(vec![NEW.to_owned(), OLD.to_owned()]);
        for text in [format!("{NEW} {OLD}"), format!("\u{feff}{NEW}\r\n{OLD}\r\n"), format!("\n{NEW}\n\n{OLD}")] {
            assert_eq!(Secrets::parse(&text), Ok(both.clone()), "{text:?}");
        }
    }

    #[test]
    fn what_can_be_guessed_is_no_secret_and_is_not_repeated_in_the_complaint() {
        for (text, why) in [(" \n", "empty"), ("hunter2", "7 characters"), (&*format!("{OLD} hunter2"), "7 characters")]
        {
            let complaint = Secrets::parse(text).unwrap_err();
            assert!(complaint.contains(why) && !complaint.contains("hunter2"), "{complaint}");
        }
        assert_eq!(format!("{:?}", Secrets::parse(OLD).unwrap()), "Secrets(1)");
    }
}
