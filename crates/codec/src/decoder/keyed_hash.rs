//! The hash that replaces a value, for expressions and for `redact`.

use ring::hmac;

#[derive(Debug)]
pub(super) struct HashKey(hmac::Key);

impl HashKey {
    pub(super) fn new(key: &str) -> HashKey {
        HashKey(hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()))
    }

    /// Returns the HMAC-SHA-256 of `text`, in hexadecimal.
    pub(super) fn hash(&self, text: &str) -> String {
        hex::encode(hmac::sign(&self.0, text.as_bytes()))
    }
}
