//! Certificates and keys as people keep them, in PEM files.

use std::fmt;

use rustls::{
    InconsistentKeys,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};

use crate::bounded;

/// The longest PEM file. The bundle of all public authorities has about 250 KiB.
const MAX_FILE_BYTES: usize = 4 * 1024 * 1024;

/// What the other side is shown that asks for a certificate: two files, each with what people call it.
///
/// # Errors
/// They cannot be read, or do not belong together.
pub fn own(
    (cert_name, certificate): (&str, &str),
    (key_name, key): (&str, &str),
    provider: &CryptoProvider,
) -> Result<SingleCertAndKey, String> {
    let unusable = |error: &dyn fmt::Display| {
        format!("{key_name} {key}: {error}; if it is encrypted: openssl pkey -in {key} -out plain.key")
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
        // One of version 1 cannot be compared; the server does it.
        _ => Ok(own.into()),
    }
}

/// The certificates in a file, at least one. `parameter` is what people call that file.
///
/// # Errors
/// It cannot be read, or there is none.
pub fn certificates(parameter: &str, file: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let text =
        bounded::read_without_waiting(file, MAX_FILE_BYTES).map_err(|error| format!("{parameter} {file}: {error}"))?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match read {
        Ok(read) if read.is_empty() => Err(format!("{parameter} {file}: it holds no certificate")),
        read => read.map_err(|error| format!("{parameter} {file}: {error}")),
    }
}
