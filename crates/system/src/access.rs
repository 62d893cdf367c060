//! The `[flow-access]` section of `tenure.toml`. It restricts the environment variables and files that flows and
//! catalogs may use on a node.

use std::path::{Component, Path, PathBuf};

use serde::Deserialize;
use tenure_document::{
    catalog::RowSource,
    flow::{
        Document, Reason,
        reason::Code,
        spec::{HasSecrets, Secret, Sink},
    },
    percent,
};

use crate::secret::{VARIABLE_PREFIX, variable_for_file};

/// The connection string options whose value is a file path, in lower case.
const FILE_OPTIONS: [&str; 8] =
    ["ssl-ca", "ssl-cert", "ssl-key", "sslcert", "sslkey", "sslrootcert", "tlscafile", "tlscertificatekeyfile"];

/// The environment variables and files that flows and catalogs may use. If a list is omitted, it allows everything.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FlowAccess {
    /// Names of the allowed environment variables. A name that ends with `*` allows every name with that prefix.
    pub env: Option<Vec<String>>,
    /// The allowed directories, including their subdirectories.
    pub directories: Option<Vec<PathBuf>>,
}

impl FlowAccess {
    /// Returns true if neither list is set, so that every check passes.
    pub fn is_unrestricted(&self) -> bool {
        *self == FlowAccess::default()
    }

    /// Checks the variables and files used by a flow's parameters and source. Like the other checks, this may block on
    /// the file system.
    pub fn check_source(&self, flow: &Document) -> Result<(), Reason> {
        if flow.source.settings().is_some_and(|source| source.uses_aws_credentials()) {
            self.aws_credentials("use another login")?;
        }
        flow.source_secrets().iter().try_for_each(|(_, secret)| self.secret(secret))?;
        flow.source_files().into_iter().try_for_each(|path| self.pem_file(path))
    }

    /// Fails if the sink uses a variable or a file that flows may not access.
    pub fn check_sink(&self, sink: &Sink) -> Result<(), Reason> {
        if sink.settings().uses_aws_credentials() {
            self.aws_credentials("give the sink its own keys")?;
        }
        // The secret of a database sink may be a connection string.
        let check = if sink.database().is_some() { FlowAccess::connection } else { FlowAccess::secret };
        let mut secrets = Vec::new();
        sink.clone().change_secrets(&mut |secret| secrets.push(secret.clone()));
        secrets.iter().try_for_each(|secret| check(self, secret))?;
        // The file of a database sink is the database, which cannot be in a variable.
        let check = if sink.database().is_some() { FlowAccess::file } else { FlowAccess::pem_file };
        sink.settings().files().into_iter().try_for_each(|path| check(self, path))
    }

    /// Fails if flows may not use the node's AWS credentials. The error suggests `alternative`.
    fn aws_credentials(&self, alternative: &str) -> Result<(), Reason> {
        let is_listed = self.env.is_some() && self.secret(&Secret::Env("AWS_ACCESS_KEY_ID".into())).is_ok();
        if self.is_unrestricted() || is_listed {
            return Ok(());
        }
        let why = format!(
            "`[flow-access]` restricts the credentials of this node; {alternative}, or add AWS_ACCESS_KEY_ID to `env` \
             to let flows use the node's AWS credentials"
        );
        Err(Reason::new(Code::SecretMissing, why))
    }

    /// Fails if a catalog's list uses a variable or a file that catalogs may not access.
    pub fn check_rows(&self, source: &RowSource) -> Result<(), Reason> {
        match source {
            RowSource::Postgres(it) => self.connection(&it.url),
            RowSource::MySql(it) => self.connection(&it.url),
            RowSource::MongoDb(it) => self.connection(&it.url),
            RowSource::Http(it) => {
                it.bearer.iter().try_for_each(|it| self.secret(it))?;
                it.tls_ca.iter().try_for_each(|path| self.pem_file(path))
            }
            RowSource::File(it) => self.file(&it.path),
            RowSource::DynamoDb(_) | RowSource::Exec(_) => Ok(()),
        }
    }

    fn secret(&self, secret: &Secret) -> Result<(), Reason> {
        match secret {
            Secret::Env(name) => {
                let allows = |it: &String| it.strip_suffix('*').map_or(it == name, |start| name.starts_with(start));
                let is_allowed = self.env.as_ref().is_none_or(|allowed| allowed.iter().any(allows));
                if is_allowed { Ok(()) } else { Err(not_allowed(&format!("the environment variable {name}"), "env")) }
            }
            Secret::File(path) => self.file(path),
            Secret::Value(_) | Secret::Sealed(_) => Ok(()),
        }
    }

    /// Checks that the flow or catalog may use a connection string.
    ///
    /// A string that comes from a variable or a file was written by the operator, so its options are trusted. If access
    /// is restricted, a string written directly in the document must not use the node's files, variables or AWS
    /// credentials.
    fn connection(&self, url: &Secret) -> Result<(), Reason> {
        let uses_iam = matches!(url, Secret::Value(url) if percent::decoded(url).contains("aws_iam"));
        if uses_iam && !self.is_unrestricted() {
            let why = "a connection string in a document may not use aws_iam, because `[flow-access]` restricts the \
                credentials of this node; put the connection string in an environment variable or a file";
            return Err(Reason::new(Code::SecretMissing, why.to_owned()));
        }
        let Secret::Value(url) = url else { return self.secret(url) };
        let url = percent::decoded(url).to_ascii_lowercase();
        let is_restricted = |value: &str| {
            // A value in the form `keyword = value` may have spaces, quotes and backslashes.
            let bare = value.replace(|c: char| c.is_whitespace() || "='\\".contains(c), "");
            self.env.is_some() && bare.starts_with(VARIABLE_PREFIX)
                || self.directories.is_some() && !matches!(value.split(['&', ' ']).next(), Some("=system"))
        };
        let names_a_file = |option: &&str| url.split(*option).skip(1).any(is_restricted);
        let Some(option) = FILE_OPTIONS.into_iter().find(names_a_file) else { return Ok(()) };
        let why = "`[flow-access]` restricts the files or variables of this node; put the connection string in an \
            environment variable or a file";
        Err(Reason::new(
            Code::SecretMissing,
            format!("a connection string in a document may not use {option}, because {why}"),
        ))
    }

    fn pem_file(&self, path: &str) -> Result<(), Reason> {
        variable_for_file(path).map_or_else(|| self.file(path), |variable| self.secret(&variable))
    }

    fn file(&self, path: &str) -> Result<(), Reason> {
        if self.is_unrestricted() {
            return Ok(());
        }
        let real = real_path(Path::new(path));
        let is_within =
            |dir: &PathBuf| real.as_ref().zip(real_path(dir)).is_some_and(|(real, dir)| real.starts_with(dir));
        if self.directories.as_ref().is_some_and(|allowed| !allowed.iter().any(is_within)) {
            return Err(not_allowed(&format!("the file {path}"), "directories"));
        }
        // A file that exists but has no real path is an open descriptor, such as the copy of a variable in memory.
        let is_in_proc = real.map_or_else(|| Path::new(path).exists(), |real| real.starts_with("/proc"));
        if self.env.is_some() && is_in_proc {
            return Err(not_allowed(&format!("the file {path}, which can expose any environment variable,"), "env"));
        }
        Ok(())
    }
}

fn not_allowed(what: &str, list: &str) -> Reason {
    Reason::new(
        Code::SecretMissing,
        format!("{what} is not allowed by `{list}` under `[flow-access]` in this node's tenure.toml"),
    )
}

/// Resolves symlinks and `..` in a path whose last components need not exist yet. Returns `None` for a dangling
/// symlink.
fn real_path(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let existing = path.ancestors().find(|part| part.symlink_metadata().is_ok())?;
    let rest = path.strip_prefix(existing).ok()?;
    rest.components()
        .all(|part| matches!(part, Component::Normal(_)))
        .then_some(existing.canonicalize().ok()?.join(rest))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn an_environment_variable_is_readable_only_if_it_matches_the_allowlist() {
        let access = FlowAccess { env: Some(vec!["PG_URL".into(), "FEED_*".into()]), directories: None };
        let is_allowed = |name: &str| access.secret(&Secret::Env(name.into())).is_ok();
        assert_eq!(
            ["PG_URL", "FEED_KEY", "PG_URL2", "AWS_SECRET_ACCESS_KEY"].map(is_allowed),
            [true, true, false, false]
        );
        assert!(access.file("/proc/self/environ").is_err() && access.file("/etc/hostname").is_ok());
    }

    #[test]
    fn a_pem_file_in_a_variable_is_restricted_by_the_list_of_variables() {
        let access = FlowAccess { env: Some(vec!["FEED_*".into()]), directories: Some(Vec::new()) };
        assert!(access.pem_file("env:FEED_CA").is_ok() && access.pem_file("env:API_KEY").is_err());

        let access = FlowAccess { directories: None, ..access };
        let is_allowed = |url: &str| access.connection(&Secret::Value(url.into())).is_ok();
        assert!(is_allowed("postgres://dev-env:5432/d?sslkey=/k"));
        for url in ["postgres://h/d?sslkey=env%3AAPI_KEY", "host=h sslkey = 'e\\nv:API_KEY'"] {
            assert!(!is_allowed(url), "{url}");
        }
        let copy = crate::pem::path("key", "env:PATH").unwrap();
        assert!(access.file(copy.to_str().unwrap()).is_err());
    }

    #[test]
    fn a_path_cannot_escape_an_allowed_directory_through_a_symlink_or_dot_dot() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        fs::create_dir(at("feeds")).unwrap();
        fs::write(at("private"), "x").unwrap();
        symlink(at("private"), at("feeds/link")).unwrap();
        symlink(at("nothing"), at("feeds/dangling")).unwrap();
        let access = FlowAccess { env: None, directories: Some(vec![at("feeds")]) };
        let is_allowed = |name: &str| access.file(at(name).to_str().unwrap()).is_ok();
        assert!(is_allowed("feeds/new.db") && is_allowed("feeds/../feeds/sub/key"));
        for outside in
            ["private", "feeds2/key", "feeds/../private", "feeds/no/../../private", "feeds/link", "feeds/dangling"]
        {
            assert!(!is_allowed(outside), "{outside}");
        }
    }

    #[test]
    fn a_restricted_node_rejects_a_connection_string_that_uses_aws_iam() {
        let url = Secret::Value("postgres://u@h/d?aws%5Fiam=true".into());
        assert!(FlowAccess::default().connection(&url).is_ok());
        assert!(FlowAccess { env: Some(Vec::new()), directories: None }.connection(&url).is_err());
    }

    #[test]
    fn a_restricted_node_rejects_a_connection_string_that_contains_a_file_path() {
        let access = FlowAccess { env: None, directories: Some(Vec::new()) };
        let is_allowed = |url: &str| access.connection(&Secret::Value(url.into())).is_ok();
        assert!(is_allowed("postgres://h/d?sslmode=verify-full&sslrootcert=system"));
        assert!(!is_allowed("postgres://h/d?ssl%6bey=/k") && !is_allowed("mongodb://h/d?tlsCAFile=/ca"));
        assert!(!is_allowed("mysql://h/d?SSL-CA=/ca") && is_allowed("mysql://h/d?ssl-mode=REQUIRED"));
        assert!(!is_allowed("host=h sslcert = /c"));
    }
}
