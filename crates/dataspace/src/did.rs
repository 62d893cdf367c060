//! Finds the public keys of a participant from its `did:web` identifier.

use serde_json::{Value, json};

use crate::jwt::KeySet;

/// Returns the URL of the document of a `did:web` identifier, or `None` for any other text.
pub(crate) fn document_url(did: &str, is_over_http: bool) -> Option<String> {
    let is_name = |text: &str| {
        text.chars().any(|c| c != '.')
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    };
    let mut parts = did.strip_prefix("did:web:")?.split(':');
    let server = parts.next()?.replacen("%3A", ":", 1).replacen("%3a", ":", 1);
    let path: Vec<&str> = parts.collect();
    if !server.splitn(2, ':').chain(path.iter().copied()).all(is_name) {
        return None;
    }
    let path = if path.is_empty() { ".well-known".to_owned() } else { path.join("/") };
    Some(format!("{}://{server}/{path}/did.json", if is_over_http { "http" } else { "https" }))
}

/// Returns the keys in the document of `did`. A token may name a key by its complete ID, or only by the fragment.
pub(crate) fn keys(did: &str, document: &Value) -> Result<KeySet, String> {
    if document["id"] != did {
        return Err(format!("the document's `id` is not {did:?}"));
    }
    let mut keys = Vec::new();
    for method in document["verificationMethod"].as_array().into_iter().flatten() {
        let (Some(id), Some(key)) = (method["id"].as_str(), method["publicKeyJwk"].as_object()) else { continue };
        let fragment = id.rsplit('#').next().unwrap_or(id);
        for name in [format!("{did}#{fragment}"), format!("#{fragment}"), fragment.to_owned()] {
            let mut key = key.clone();
            key.insert("kid".to_owned(), name.into());
            keys.push(key);
        }
    }
    KeySet::parse(&json!({ "keys": keys }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_well_formed_did_web_identifier_has_a_document() {
        let url = |did| document_url(did, false);
        assert_eq!(url("did:web:acme.example").unwrap(), "https://acme.example/.well-known/did.json");
        assert_eq!(url("did:web:hub%3A7083:users:BPNL01").unwrap(), "https://hub:7083/users/BPNL01/did.json");
        for other in ["BPNL01", "did:key:z6Mk", "did:web:", "did:web:a@b", "did:web:a:..:b", "did:web:a:b?c"] {
            assert_eq!(url(other), None, "{other}");
        }
    }
}
