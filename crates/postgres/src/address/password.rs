//! Where the password of a login comes from. Files are read, and tokens signed, at each login, so that credentials can
//! be rotated while the node runs.

use std::path::Path;

use tenure_aws::Signer;
use tenure_system::{bounded, encoding, secret, secret::MAX_FILE_BYTES};
use tokio::task::spawn_blocking;

use super::{Address, conninfo::ConnectionParameters, iam::Iam, passfile};

const VARIABLE: &str = "PGPASSWORD";

/// The source of a login's password.
///
/// Sinks and catalogs may use only `ConnectionString` and `Iam`, because a customer may supply their connection strings
/// through a catalog row. If the other variants were allowed, that customer could make Tenure send the store's password
/// to any host.
pub(super) enum PasswordSource {
    /// The password in the connection string, if there is one.
    ConnectionString,
    Iam(Iam),
    /// The value of `PGPASSWORD`.
    Variable(String),
    /// A file that contains only the password.
    File(String),
    /// A file in libpq's format.
    Passfile(String),
}

/// The passwords of one login.
#[derive(Default)]
pub(super) struct Passwords {
    /// One optional password per host, in the order of the hosts. `None` means that the connection string's password is
    /// used, if there is one.
    of_hosts: Vec<Option<String>>,
    /// A description of where the passwords came from, which is added to authentication errors.
    origin: Option<String>,
    signer: Option<Signer>,
}

impl PasswordSource {
    /// Chooses the password source for the store. This is `file` if given, and otherwise the first available source in
    /// libpq's order of precedence. `self` is the source that the connection string specifies, and `variable` looks up
    /// environment variables.
    pub(super) fn for_store(
        self,
        given: &ConnectionParameters,
        file: Option<&Path>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<PasswordSource, String> {
        let is_in_url = given.password.is_some() || matches!(self, PasswordSource::Iam(_));
        if let Some(file) = file {
            if is_in_url {
                return Err(
                    "when --store-password-file is set, the URL must not contain a password or aws_iam".to_owned()
                );
            }
            let file = file.to_str().ok_or("the path in --store-password-file is not UTF-8")?;
            return Ok(PasswordSource::File(file.to_owned()));
        }
        if is_in_url {
            return Ok(self);
        }
        let variable = |name| variable(name).filter(|value| !bare(value).is_empty());
        let passfile = || given.get("passfile").map(str::to_owned).or_else(|| variable("PGPASSFILE"));
        let found =
            variable(VARIABLE).map(PasswordSource::Variable).or_else(|| passfile().map(PasswordSource::Passfile));
        Ok(found.unwrap_or(self))
    }

    /// Prevents flows and catalogs from reading this variable or file.
    pub(super) fn protect(&self) {
        match self {
            PasswordSource::ConnectionString | PasswordSource::Iam(_) => {}
            PasswordSource::Variable(value) => secret::protect_store_variable(VARIABLE, value),
            PasswordSource::File(path) | PasswordSource::Passfile(path) => secret::protect_store_file(Path::new(path)),
        }
    }
}

impl Address {
    /// Returns the current passwords, reading files or signing IAM tokens as needed.
    pub(super) async fn passwords(&self) -> Result<Passwords, String> {
        let for_all = |password: &str| vec![Some(password.to_owned()); self.hosts.len()];
        let (of_hosts, origin, signer) = match &self.password {
            PasswordSource::ConnectionString => return Ok(Passwords::default()),
            PasswordSource::Iam(iam) => {
                let tokens = iam.tokens(&self.hosts).await;
                let (tokens, signer) = tokens.map_err(|why| format!("cannot sign an IAM token: {why}"))?;
                let origin = "an IAM token was sent; the database user needs the role rds_iam, and the node needs the \
                    IAM permission rds-db:connect";
                (tokens.into_iter().map(Some).collect(), origin.to_owned(), Some(signer))
            }
            PasswordSource::Variable(value) => (for_all(bare(value)), format!("the password is from {VARIABLE}"), None),
            PasswordSource::File(path) => {
                let password = off_thread(read_password_file, path).await?;
                (for_all(&password), format!("the password is from {path}"), None)
            }
            PasswordSource::Passfile(path) => {
                let (of_hosts, origin) = self.in_passfile(path).await;
                (of_hosts, origin, None)
            }
        };
        Ok(Passwords { of_hosts, origin: Some(origin), signer })
    }

    /// Looks up each host's password in a passfile. As in libpq, a missing file or line is not an error, because the
    /// server may not ask for a password. Unlike libpq, this accepts a file that other users can read, because
    /// container platforms mount secrets with such permissions.
    async fn in_passfile(&self, path: &str) -> (Vec<Option<String>>, String) {
        let file = match off_thread(read_text, path).await {
            Ok(file) => file,
            Err(why) => return (Vec::new(), why),
        };
        let user = self.login.get_user().unwrap_or_default();
        let database = self.login.get_dbname().unwrap_or(user);
        let found = self.hosts.iter().map(|host| passfile::find(&file, &host.name, host.port, database, user));
        let found: Vec<_> = found.map(|password| password.filter(|password| !password.is_empty())).collect();
        let origin = match self.hosts.iter().zip(&found).find(|(_, password)| password.is_none()) {
            Some((host, _)) => format!("{path} has no password for {host}:{database}:{user}"),
            None => format!("the password is from {path}"),
        };
        (found, origin)
    }
}

impl Passwords {
    pub(super) fn of_host(&self, index: usize) -> Option<&str> {
        self.of_hosts.get(index)?.as_deref()
    }

    /// Notifies the IAM token signer, if any, that authentication failed. Returns a description of where the passwords
    /// came from, to be added to the error.
    pub(super) fn rejected(&self) -> Option<&str> {
        if let Some(signer) = &self.signer {
            signer.rejected();
        }
        self.origin.as_deref()
    }
}

/// Reads a file that contains only a password.
pub(super) fn read_password_file(path: &str) -> Result<String, String> {
    match bare(&read_text(path)?) {
        "" => Err(format!("the password file {path} is empty")),
        password => Ok(password.to_owned()),
    }
}

fn read_text(path: &str) -> Result<String, String> {
    let bytes = bounded::read_without_waiting(path, MAX_FILE_BYTES);
    let bytes = bytes.map_err(|error| format!("cannot read the password file {path}: {error}"))?;
    let text = encoding::text_of(&bytes).ok_or_else(|| format!("the password file {path} is not UTF-8 text"))?;
    Ok(text.into_owned())
}

async fn off_thread(read: fn(&str) -> Result<String, String>, path: &str) -> Result<String, String> {
    let path = path.to_owned();
    spawn_blocking(move || read(&path)).await.map_err(|error| error.to_string())?
}

/// Strips a byte order mark and trailing line breaks. Spaces are part of the password.
fn bare(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n'])
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn store(url: &str, file: Option<&Path>, variables: &[(&str, &str)]) -> Result<Address, String> {
        let variable = |name: &str| variables.iter().find(|(it, _)| *it == name).map(|(_, value)| (*value).to_owned());
        Address::of_store(url, file, variable)
    }

    /// Returns the password that would be sent to the host at this index.
    async fn sent(address: &Address, host: usize) -> Option<String> {
        let in_url = address.secrets().0.map(|password| String::from_utf8_lossy(password).into_owned());
        address.passwords().await.unwrap().of_host(host).map(str::to_owned).or(in_url)
    }

    #[tokio::test]
    async fn password_sources_have_the_same_precedence_as_in_libpq() {
        let dir = tempfile::tempdir().unwrap();
        let [own, named, usual] =
            [("own", "own"), ("named", "*:*:*:*:named"), ("usual", "*:*:*:*:usual")].map(|(name, text)| {
                fs::write(dir.path().join(name), text).unwrap();
                dir.path().join(name).display().to_string()
            });
        let variables = [("PGPASSFILE", usual.as_str()), ("PGPASSWORD", "variable\n")];
        let with_passfile = format!("postgres://u@h/d?passfile={named}");
        for (url, file, variables, expected) in [
            (with_passfile.as_str(), Some(Path::new(&own)), &variables[..], Some("own")),
            ("postgres://u:url@h/d", None, &variables, Some("url")),
            (&with_passfile, None, &variables, Some("variable")),
            (&with_passfile, None, &variables[..1], Some("named")),
            ("postgres://u@h/d", None, &[variables[0], ("PGPASSWORD", "")], Some("usual")),
            ("postgres://u@h/d", None, &[], None),
        ] {
            assert_eq!(sent(&store(url, file, variables).unwrap(), 0).await.as_deref(), expected);
        }
        let error = store("postgres://u:url@h/d", Some(Path::new(&own)), &[]).err().unwrap();
        assert!(error.contains("--store-password-file"), "{error}");
    }

    #[tokio::test]
    async fn a_password_file_is_read_again_at_each_login() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "first").unwrap();
        let address = store("postgres://u@h/d", Some(file.path()), &[]).unwrap();
        for saved in [&b" p:w\n"[..], b"\xef\xbb\xbf p:w\r\n", b"\xff\xfe \0p\0:\0w\0\r\0\n\0"] {
            fs::write(&file, saved).unwrap();
            assert_eq!(sent(&address, 0).await.as_deref(), Some(" p:w"));
        }
        fs::write(&file, "\n").unwrap();
        assert!(address.passwords().await.err().unwrap().ends_with("is empty"));
    }

    #[tokio::test]
    async fn each_host_gets_its_own_password_from_the_passfile() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "\u{feff}a:1:u:u:one\r\nb:2:u:u:two\r\n").unwrap();
        let variables = [("PGPASSFILE", file.path().to_str().unwrap())];
        let address = store("postgres://u@a:1,b:2,c:3", None, &variables).unwrap();
        let passwords = address.passwords().await.unwrap();
        assert_eq!([0, 1, 2].map(|host| passwords.of_host(host)), [Some("one"), Some("two"), None]);
        assert!(passwords.rejected().unwrap().ends_with("has no password for c:3:u:u"));
        file.close().unwrap();
        let passwords = address.passwords().await.unwrap();
        assert!(passwords.of_host(0).is_none() && passwords.rejected().unwrap().starts_with("cannot read"));
    }
}
