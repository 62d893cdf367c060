//! The keys that seal a cluster's secrets: AES-256-GCM, with a nonce that is an HMAC of the secret under a key of its
//! own. So an unchanged secret is an unchanged record. The store shows which secrets are equal, and how long they are.

use std::sync::Arc;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use futures_util::future::BoxFuture;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest, hmac,
};
use tenure_core::flow::{
    Reason,
    reason::Code,
    spec::{HasSecrets, Sealed, Secret},
};

/// A key of 256 bits.
pub type KeyBytes = [u8; 32];

/// Where a node gets the cluster's keys.
pub trait KeySource: Send + Sync {
    /// A keyring that has the key of that name, if the cluster has one.
    fn having<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Arc<Keyring>, String>>;
}

/// The key of the nonces, and every key that has sealed something; the last one seals now.
#[derive(Clone)]
pub struct Keyring {
    nonces: KeyBytes,
    keys: Vec<(String, KeyBytes)>,
}

impl Keyring {
    /// With new, random keys.
    pub fn random() -> Keyring {
        Keyring { nonces: random(), keys: Vec::new() }.with_new_key()
    }

    /// The same, with a further key that seals from now on.
    #[must_use]
    pub fn with_new_key(mut self) -> Keyring {
        self.keys.push(named(random()));
        self
    }

    /// The name of the key that seals.
    pub fn current(&self) -> &str {
        &self.sealing().0
    }

    /// True if it has a key of that name.
    pub fn has(&self, key: &str) -> bool {
        self.keys.iter().any(|(name, _)| name == key)
    }

    /// Seals every secret that the document holds in clear.
    pub fn seal(&self, document: &mut impl HasSecrets) {
        let (name, key) = self.sealing();
        document.change_secrets(&mut |secret| {
            if let Secret::Value(text) = secret {
                let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.nonces), text.as_bytes());
                let nonce = *tag.as_ref().first_chunk().expect("a digest is longer than a nonce");
                *secret = Secret::Sealed(Sealed(format!("{name}.{}", encrypt(key, nonce, text.as_bytes()))));
            }
        });
    }

    /// Opens every sealed secret of the document that one of these keys has sealed.
    pub fn open(&self, document: &mut impl HasSecrets) {
        let opened = |Sealed(sealed): &Sealed| {
            let (name, rest) = sealed.split_once('.')?;
            let (_, key) = self.keys.iter().find(|(known, _)| known == name)?;
            String::from_utf8(decrypt(key, rest)?).ok()
        };
        document.change_secrets(&mut |secret| {
            if let Secret::Sealed(sealed) = secret
                && let Some(text) = opened(sealed)
            {
                *secret = Secret::Value(text);
            }
        });
    }

    /// The whole keyring as a text that only this key opens.
    pub fn wrapped(&self, under: &KeyBytes) -> String {
        let keys = [&self.nonces].into_iter().chain(self.keys.iter().map(|(_, key)| key));
        encrypt(under, random(), &keys.flatten().copied().collect::<Vec<u8>>())
    }

    /// None if it was wrapped under another key.
    pub fn unwrapped(text: &str, under: &KeyBytes) -> Option<Keyring> {
        match decrypt(under, text)?.as_chunks() {
            ([nonces, keys @ ..], []) if !keys.is_empty() => {
                Some(Keyring { nonces: *nonces, keys: keys.iter().copied().map(named).collect() })
            }
            _ => None,
        }
    }

    /// A signature of these bytes that only a holder of the current key can make.
    pub fn sign(&self, bytes: &[u8]) -> String {
        BASE64.encode(hmac::sign(&self.signing_key(), bytes))
    }

    /// True if [`Keyring::sign`] made that signature of these bytes.
    pub fn has_signed(&self, bytes: &[u8], signature: &str) -> bool {
        BASE64.decode(signature).is_ok_and(|tag| hmac::verify(&self.signing_key(), bytes, &tag).is_ok())
    }

    fn signing_key(&self) -> hmac::Key {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.sealing().1), b"signatures");
        hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
    }

    fn sealing(&self) -> &(String, KeyBytes) {
        self.keys.last().expect("a keyring is made with a key")
    }
}

/// The document with all its secrets opened.
///
/// # Errors
/// [`Code::SecretMissing`]: the keys cannot be had on this node, or do not fit.
pub async fn opened<D: HasSecrets>(mut document: D, keys: &dyn KeySource) -> Result<D, Reason> {
    let closed = |why: &str| Reason::new(Code::SecretMissing, format!("a sealed secret cannot be opened: {why}"));
    let mut needed = Vec::new();
    document.change_secrets(&mut |secret| {
        if let Secret::Sealed(sealed) = secret {
            needed.push(sealed.key().to_owned());
        }
    });
    needed.dedup();
    for key in needed {
        keys.having(&key).await.map_err(|why| closed(&why))?.open(&mut document);
    }
    if document.has_secret(Secret::is_sealed) {
        return Err(closed("no key of this cluster fits; apply the document again"));
    }
    Ok(document)
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system gives random bits");
    bytes
}

/// A key is named by its digest, so that a store that went back in time gives no name twice.
fn named(key: KeyBytes) -> (String, KeyBytes) {
    (BASE64.encode(&digest::digest(&digest::SHA256, &key).as_ref()[..6]), key)
}

fn cipher(key: &KeyBytes) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("the key has the cipher's length"))
}

/// `NONCE.CIPHERTEXT`.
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
    use tenure_core::flow::Document;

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
    fn the_same_secret_is_the_same_document_under_any_key_of_the_ring() {
        let old = Keyring::random();
        let new = old.clone().with_new_key();
        let (mut before, mut after) = (sealed(&old, "MARKER"), sealed(&new, "MARKER"));
        assert_eq!(before, after);
        assert_ne!(before, sealed(&old, "another"));
        assert!(!json!(before).to_string().contains("MARKER"));
        new.open(&mut before);
        assert_eq!(before, flow(json!({ "value": "MARKER" })));
        old.open(&mut after);
        assert!(after.has_secret(Secret::is_sealed), "the former keys do not open it");
    }

    /// Made by another implementation of the format, so it also pins what is stored.
    #[test]
    fn what_is_stored_opens_with_its_key_and_no_other() {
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
