//! Loads certificates and private keys from PEM files. Each path may also be `env:NAME`, which names an environment
//! variable with the file's contents. No error quotes the contents.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fmt,
    fs::File,
    io::{self, Write as _},
    os::fd::AsRawFd as _,
    path::PathBuf,
};

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use rustls::{
    InconsistentKeys,
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{Error as PemError, PemObject},
    },
    sign::{CertifiedKey, SingleCertAndKey},
};
use tenure_document::flow::spec::Secret;

use crate::{bounded, secret};

/// Maximum size of a PEM file. The bundle of all public CAs is about 250 KiB.
const MAX_FILE_BYTES: usize = 4 * 1024 * 1024;

/// The files in memory that [`path`] has created. There is at most one for each variable, because a process's
/// environment does not change.
static COPIES: Mutex<BTreeMap<String, File>> = Mutex::new(BTreeMap::new());

/// A PEM file cannot be read or used. The message names the setting and the file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct UnusablePem(pub String);

/// Loads the certificate and private key to present to a TLS peer. Each file is given as a pair: the name of its
/// setting, which appears in error messages, and its path.
///
/// # Errors
/// Fails if a file cannot be read, or if the key does not match the certificate.
pub fn own(
    (cert_name, certificate): (&str, &str),
    (key_name, key): (&str, &str),
    provider: &CryptoProvider,
) -> Result<SingleCertAndKey, UnusablePem> {
    let unusable = |error: &dyn fmt::Display| {
        UnusablePem(format!(
            "{key_name} {key}: {error}; if the key is encrypted, decrypt it with: openssl pkey -in {key} -out \
             plain.key"
        ))
    };
    let secret = PrivateKeyDer::from_pem_slice(&read(key_name, key)?).map_err(|error| unusable(&described(&error)))?;
    let secret = provider.key_provider.load_private_key(secret).map_err(|error| unusable(&error))?;
    let own = CertifiedKey::new(certificates(cert_name, certificate)?, secret);
    match own.keys_match() {
        Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err(UnusablePem(format!("{key_name} {key} is not the key of {cert_name} {certificate}")))
        }
        // Accept any other result. rustls cannot check whether a key matches an X.509 version 1 certificate, so the
        // server has to detect such a mismatch.
        _ => Ok(own.into()),
    }
}

/// Returns the private key in PEM text, in the encoding PKCS #8.
///
/// # Errors
/// Fails if the text has no such key.
pub fn pkcs8_key(text: &str) -> Result<Vec<u8>, &'static str> {
    match PrivateKeyDer::from_pem_slice(with_line_breaks(text).as_bytes()) {
        Ok(PrivateKeyDer::Pkcs8(key)) => Ok(key.secret_pkcs8_der().to_vec()),
        _ => Err("expected an unencrypted PKCS #8 key in PEM; convert a key with: openssl pkey -in KEY -out plain.key"),
    }
}

/// Loads all certificates in a PEM file. `parameter` is the name of the setting that specifies the file, for error
/// messages.
///
/// # Errors
/// Fails if the file cannot be read or contains no certificate.
pub fn certificates(parameter: &str, file: &str) -> Result<Vec<CertificateDer<'static>>, UnusablePem> {
    let text = read(parameter, file)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match found {
        Ok(found) if found.is_empty() => {
            Err(UnusablePem(format!("{parameter} {file}: the file contains no certificate")))
        }
        found => found.map_err(|error| UnusablePem(format!("{parameter} {file}: {}", described(&error)))),
    }
}

/// Returns a path at which a driver can open the PEM file itself. A variable is copied to a file in memory, so that no
/// key is written to a disk.
///
/// # Errors
/// Fails if `file` names a variable that cannot be read.
pub fn path(parameter: &str, file: &str) -> Result<PathBuf, UnusablePem> {
    if variable(parameter, file)?.is_none() {
        return Ok(file.into());
    }
    let failed = |error: io::Error| UnusablePem(format!("{parameter} {file}: cannot create a file in memory: {error}"));
    let mut copies = COPIES.lock();
    let copy = match copies.entry(file.to_owned()) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(place) => place.insert(in_memory(&read(parameter, file)?).map_err(failed)?),
    };
    Ok(format!("/proc/self/fd/{}", copy.as_raw_fd()).into())
}

fn in_memory(contents: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("pem", MemfdFlags::CLOEXEC)?);
    file.write_all(contents)?;
    Ok(file)
}

fn read(parameter: &str, file: &str) -> Result<Vec<u8>, UnusablePem> {
    let text = match variable(parameter, file)? {
        Some(name) => {
            secret::resolve_pem(&name).map(|text| with_line_breaks(&text).into_bytes()).map_err(|it| it.detail)
        }
        None => bounded::read_without_waiting(file, MAX_FILE_BYTES).map_err(|error| error.to_string()),
    };
    text.map_err(|why| UnusablePem(format!("{parameter} {file}: {why}")))
}

/// Returns the variable that `file` names, if any. Fails if `file` is itself PEM text, which errors must not quote.
fn variable(parameter: &str, file: &str) -> Result<Option<Secret>, UnusablePem> {
    if file.contains("-----BEGIN") {
        return Err(UnusablePem(format!(
            "{parameter}: expected a path, but found the contents of a PEM file; put the contents in an environment \
             variable, and write env:NAME instead of the path"
        )));
    }
    Ok(secret::variable_for_file(file))
}

/// Restores the line breaks that PEM requires. Environment files and web forms turn them into `\n` or into spaces.
fn with_line_breaks(text: &str) -> String {
    text.replace("\\r", "").replace("\\n", "\n").replace("----- ", "-----\n").replace(" -----", "\n-----")
}

/// Describes a parser error. The parser's own messages quote the input, which may be a private key.
fn described(error: &PemError) -> &'static str {
    match error {
        PemError::NoItemsFound => "the file contains no private key",
        PemError::MissingSectionEnd { .. } => {
            "an END line is missing, so the PEM text is truncated or has lost its line breaks"
        }
        PemError::IllegalSectionStart { .. } => {
            "a BEGIN line is malformed, so the PEM text may have lost its line breaks"
        }
        _ => "the PEM text is malformed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_is_readable_after_its_line_breaks_were_escaped_or_replaced_with_spaces() {
        let bundle = "-----BEGIN CERTIFICATE-----\nAQID\nBAUG\n-----END CERTIFICATE-----\n".repeat(2);
        for line_break in ["\n", "\r\n", "\\n", "\\r\\n", " "] {
            let text = with_line_breaks(&bundle.replace('\n', line_break));
            let found = Vec::from_iter(CertificateDer::pem_slice_iter(text.as_bytes()).map(|it| it.unwrap().to_vec()));
            assert_eq!(found, vec![vec![1_u8, 2, 3, 4, 5, 6]; 2], "{line_break:?}");
        }
    }

    #[test]
    fn the_error_for_a_malformed_file_does_not_quote_its_contents() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "-----BEGIN PRIVATE KEY----- c2VjcmV0").unwrap();
        let name = file.path().to_str().unwrap();
        let expected = format!("ca {name}: a BEGIN line is malformed, so the PEM text may have lost its line breaks");
        assert_eq!(certificates("ca", name).unwrap_err().0, expected);
    }

    #[test]
    fn a_driver_can_open_a_variable_as_a_file_repeatedly() {
        // A test cannot safely set a variable, so this uses one that is always set.
        let copy = path("ca", "env:PATH").unwrap();
        for _ in 0..2 {
            assert_eq!(std::fs::read_to_string(&copy).unwrap(), std::env::var("PATH").unwrap());
            assert_eq!(path("ca", "env:PATH").unwrap(), copy);
        }
        assert_eq!(path("ca", "ca.pem").unwrap(), PathBuf::from("ca.pem"));
    }
}
