//! Derives keys from the cluster secret.

use std::error::Error;

use ring::hkdf::{HKDF_SHA256, Salt};

/// An error in deriving keys or in building TLS configurations from them. It is not expected unless the operator's
/// certificate files are invalid.
pub type IdentityError = Box<dyn Error + Send + Sync>;

/// Derives a 32-byte key for `purpose`. Keys for different purposes are independent.
pub(crate) fn derive(secret: &[u8], purpose: &str) -> Result<[u8; 32], IdentityError> {
    let mut key = [0; 32];
    let secret = Salt::new(HKDF_SHA256, b"tenure 1").extract(secret);
    let filled = secret.expand(&[purpose.as_bytes()], HKDF_SHA256).and_then(|material| material.fill(&mut key));
    filled.map_err(|_| "cannot derive a key from the cluster secret")?;
    Ok(key)
}
