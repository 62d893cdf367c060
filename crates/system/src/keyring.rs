//! The keys that seal (encrypt) a cluster's secrets.
//!
//! Secrets are encrypted with AES-256-GCM. The nonce is an HMAC of the secret under a separate key, so the same secret
//! always produces the same ciphertext. As a result, anyone who can read the store can see which secrets are equal, and
//! how long they are.

use std::sync::Arc;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use futures_util::future::BoxFuture;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest, hmac,
};
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{HasSecrets, Sealed, Secret},
};

/// A 256-bit key.
pub type KeyBytes = [u8; 32];

/// The cluster's keys cannot be read from the store, or cannot be decrypted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct KeysUnavailable(pub String);

/// Provides a node with the cluster's keys.
pub trait KeySource: Send + Sync {
    /// Returns a keyring that contains the named key, if the cluster has that key.
    fn keyring_with<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Arc<Keyring>, KeysUnavailable>>;

    /// Reads the keys that seal rejected records from the store, and creates them if necessary.
    fn load_record_keys(&self) -> BoxFuture<'_, Result<Arc<Keyring>, KeysUnavailable>>;

    /// Returns the keys that [`KeySource::load_record_keys`] has last read.
    fn record_keys(&self) -> Option<Arc<Keyring>>;
}

/// The cluster's keys. One key is used to derive nonces, and the others to seal (encrypt) secrets. New secrets are
/// sealed with the most recent key.
#[derive(Clone)]
pub struct Keyring {
    nonces: KeyBytes,
    keys: Vec<(String, KeyBytes)>,
}

impl Keyring {
    /// Creates a keyring with new random keys.
    pub fn random() -> Keyring {
        Keyring { nonces: random(), keys: Vec::new() }.with_new_key()
    }

    /// Adds a new random key, which seals all secrets from now on.
    #[must_use]
    pub fn with_new_key(mut self) -> Keyring {
        self.keys.push(named(random()));
        self
    }

    /// Returns the name of the key that seals new secrets.
    pub fn current(&self) -> &str {
        &self.sealing().0
    }

    /// Returns true if the keyring contains the named key.
    pub fn has(&self, key: &str) -> bool {
        self.keys.iter().any(|(name, _)| name == key)
    }

    /// Seals every plaintext secret in the document.
    pub fn seal(&self, document: &mut impl HasSecrets) {
        document.change_secrets(&mut |secret| {
            if let Secret::Value(text) = secret {
                *secret = Secret::Sealed(Sealed(self.seal_bytes(text.as_bytes())));
            }
        });
    }

    /// Encrypts `clear` with the current key. The result names that key.
    pub fn seal_bytes(&self, clear: &[u8]) -> String {
        let (name, key) = self.sealing();
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.nonces), clear);
        let nonce = *tag.as_ref().first_chunk().expect("a SHA-256 digest is longer than a nonce");
        format!("{name}.{}", encrypt(key, nonce, clear))
    }

    /// Decrypts every secret in the document that was sealed with one of these keys.
    pub fn open(&self, document: &mut impl HasSecrets) {
        document.change_secrets(&mut |secret| {
            if let Secret::Sealed(Sealed(sealed)) = secret
                && let Some(text) = self.open_bytes(sealed).and_then(|bytes| String::from_utf8(bytes).ok())
            {
                *secret = Secret::Value(text);
            }
        });
    }

    /// Decrypts the result of [`Keyring::seal_bytes`], if it was sealed with one of these keys.
    pub fn open_bytes(&self, sealed: &str) -> Option<Vec<u8>> {
        let (name, rest) = sealed.split_once('.')?;
        decrypt(&self.keys.iter().find(|(known, _)| known == name)?.1, rest)
    }

    /// Serialises the keyring and encrypts it with the key `under`.
    pub fn wrapped(&self, under: &KeyBytes) -> String {
        let keys = [&self.nonces].into_iter().chain(self.keys.iter().map(|(_, key)| key));
        encrypt(under, random(), &keys.flatten().copied().collect::<Vec<u8>>())
    }

    /// Decrypts the output of [`Keyring::wrapped`]. Returns `None` if it was encrypted with another key.
    pub fn unwrapped(text: &str, under: &KeyBytes) -> Option<Keyring> {
        match decrypt(under, text)?.as_chunks() {
            ([nonces, keys @ ..], []) if !keys.is_empty() => {
                Some(Keyring { nonces: *nonces, keys: keys.iter().copied().map(named).collect() })
            }
            _ => None,
        }
    }

    /// Signs `bytes` with an HMAC that can only be computed with the current key.
    pub fn sign(&self, bytes: &[u8]) -> String {
        BASE64.encode(hmac::sign(&self.signing_key(), bytes))
    }

    /// Returns true if `signature` is the result of [`Keyring::sign`] for `bytes`.
    pub fn has_signed(&self, bytes: &[u8], signature: &str) -> bool {
        BASE64.decode(signature).is_ok_and(|tag| hmac::verify(&self.signing_key(), bytes, &tag).is_ok())
    }

    fn signing_key(&self) -> hmac::Key {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.sealing().1), b"signatures");
        hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
    }

    fn sealing(&self) -> &(String, KeyBytes) {
        self.keys.last().expect("a keyring always has at least one key")
    }
}

/// Returns the document with all its sealed secrets decrypted.
///
/// # Errors
/// Returns [`Code::SecretMissing`] if this node cannot get the keys, or if no key decrypts a secret.
pub async fn opened<D: HasSecrets>(mut document: D, keys: &dyn KeySource) -> Result<D, Reason> {
    let cannot_decrypt = |why: &str| Reason::new(Code::SecretMissing, format!("cannot decrypt a sealed secret: {why}"));
    let mut needed = Vec::new();
    document.change_secrets(&mut |secret| {
        if let Secret::Sealed(sealed) = secret {
            needed.push(sealed.key().to_owned());
        }
    });
    needed.dedup();
    for key in needed {
        keys.keyring_with(&key).await.map_err(|why| cannot_decrypt(&why.0))?.open(&mut document);
    }
    if document.has_secret(Secret::is_sealed) {
        return Err(cannot_decrypt("it was not sealed with any key of this cluster; apply the document again"));
    }
    Ok(document)
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides random bytes");
    bytes
}

/// Pairs a key with its name. The name is derived from the key's digest, so that names are not reused even if the store
/// is rolled back.
fn named(key: KeyBytes) -> (String, KeyBytes) {
    (BASE64.encode(&digest::digest(&digest::SHA256, &key).as_ref()[..6]), key)
}

fn cipher(key: &KeyBytes) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("the key has the length that AES-256 requires"))
}

/// Encrypts `clear` and returns `NONCE.CIPHERTEXT`, with both parts in base64.
fn encrypt(key: &KeyBytes, nonce: [u8; NONCE_LEN], clear: &[u8]) -> String {
    let mut bytes = clear.to_vec();
    let sealed = cipher(key).seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes);
    sealed.expect("a document is far shorter than the cipher's limit");
    format!("{}.{}", BASE64.encode(nonce), BASE64.encode(bytes))
}

fn decrypt(key: &KeyBytes, text: &str) -> Option<Vec<u8>> {
    let (nonce, bytes) = text.split_once('.')?;
    let nonce = Nonce::try_assume_unique_for_key(&BASE64.decode(nonce).ok()?).ok()?;
    Some(cipher(key).open_in_place(nonce, Aad::empty(), &mut BASE64.decode(bytes).ok()?).ok()?.to_vec())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tenure_document::flow::Document;

    use super::*;

    fn flow(secret: serde_json::Value) -> Document {
        let flow = json!({
            "id": "a", "params": { "key": secret }, "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} },
            "sink": { "stdout": {} },
        });
        serde_json::from_value(flow).unwrap()
    }

    fn sealed(keyring: &Keyring, secret: &str) -> Document {
        let mut document = flow(json!({ "value": secret }));
        keyring.seal(&mut document);
        document
    }

    #[test]
    fn documents_with_the_same_secret_are_equal_even_if_sealed_with_different_keys() {
        let old = Keyring::random();
        let new = old.clone().with_new_key();
        let (mut before, mut after) = (sealed(&old, "MARKER"), sealed(&new, "MARKER"));
        assert_eq!(before, after);
        assert_ne!(before, sealed(&old, "another"));
        assert!(!json!(before).to_string().contains("MARKER"));
        new.open(&mut before);
        assert_eq!(before, flow(json!({ "value": "MARKER" })));
        old.open(&mut after);
        assert!(after.has_secret(Secret::is_sealed), "the old keyring cannot decrypt a secret sealed with the new key");
    }

    /// The test data was produced by an independent implementation of the format, so this test also pins the stored
    /// format.
    #[test]
    fn a_stored_keyring_can_be_unwrapped_only_with_its_own_key() {
        let wrapped = "CQkJCQkJCQkJCQkJ.BQls2o98TWiLD2lSprS3X5W_e4Gj_Vovi0tvKzTLx9s5mhJplSxFG\
            m6gpEjt0r88_h6BvRmDg4F9rjlb3gS3yVjDrJlFZPWo1RRmTqlGIS4";
        assert!(Keyring::unwrapped(wrapped, &[4; 32]).is_none());
        let keyring = Keyring::unwrapped(wrapped, &[3; 32]).unwrap();
        let again = Keyring::unwrapped(&keyring.wrapped(&[4; 32]), &[4; 32]).unwrap();
        assert_eq!(
            json!(sealed(&again, "MARKER"))["params"]["key"]["sealed"],
            "dYd7tB05.al5haXrdVaQz2kGZ.kCE4Zi4WIpSc0qq-af2LOVPH3_LE7Q"
        );
    }
}
