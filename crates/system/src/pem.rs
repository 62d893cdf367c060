//! Loads certificates and private keys from PEM files.

use std::fmt;

use rustls::{
    InconsistentKeys,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};

use crate::bounded;

/// Maximum size of a PEM file. The bundle of all public CAs is about 250 KiB.
const MAX_FILE_BYTES: usize = 4 * 1024 * 1024;

/// Loads the certificate and private key to present to a TLS peer. Each file is given as a pair: the name of its
/// setting, which appears in error messages, and its path.
///
/// # Errors
/// Fails if a file cannot be read, or if the key does not match the certificate.
pub fn own(
    (cert_name, certificate): (&str, &str),
    (key_name, key): (&str, &str),
    provider: &CryptoProvider,
) -> Result<SingleCertAndKey, String> {
    let unusable = |error: &dyn fmt::Display| {
        format!(
            "{key_name} {key}: {error}; if the key is encrypted, decrypt it with: openssl pkey -in {key} -out \
             plain.key"
        )
    };
    let text =
        bounded::read_without_waiting(key, MAX_FILE_BYTES).map_err(|error| format!("{key_name} {key}: {error}"))?;
    let secret = PrivateKeyDer::from_pem_slice(&text).map_err(|error| unusable(&error))?;
    let secret = provider.key_provider.load_private_key(secret).map_err(|error| unusable(&error))?;
    let own = CertifiedKey::new(certificates(cert_name, certificate)?, secret);
    match own.keys_match() {
        Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err(format!("{key_name} {key} is not the key of {cert_name} {certificate}"))
        }
        // Accept any other result. rustls cannot check whether a key matches an X.509 version 1 certificate, so the
        // server has to detect such a mismatch.
        _ => Ok(own.into()),
    }
}

/// Loads all certificates in a PEM file. `parameter` is the name of the setting that specifies the file, for error
/// messages.
///
/// # Errors
/// Fails if the file cannot be read or contains no certificate.
pub fn certificates(parameter: &str, file: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let text =
        bounded::read_without_waiting(file, MAX_FILE_BYTES).map_err(|error| format!("{parameter} {file}: {error}"))?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match read {
        Ok(read) if read.is_empty() => Err(format!("{parameter} {file}: the file contains no certificate")),
        read => read.map_err(|error| format!("{parameter} {file}: {error}")),
    }
}
