//! Verifies JSON Web Tokens with the public keys in a JSON Web Key Set.

mod secp256k1;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tenure_control::control_plane::registry::check_id;
use tenure_net::signatures;

use self::secp256k1::Secp256k1Key;

/// Maximum size of a token, which is parsed before its sender is known.
const MAX_TOKEN_BYTES: usize = 16 * 1024;
/// The tolerated difference between the clocks of the token's issuer and this server.
const CLOCK_SKEW_SECONDS: f64 = 30.0;

/// The public signature keys of a key set. There is at least one.
pub(crate) struct KeySet(Vec<PublicKey>);

enum PublicKey {
    Common(Box<Jwk>, DecodingKey),
    Secp256k1(Secp256k1Key),
}

/// A JSON Web Token whose signature has not been verified.
pub(crate) struct UnverifiedToken<'t> {
    pub(crate) header: Header,
    /// The part of the token that is signed.
    pub(crate) message: &'t str,
    claims: &'t str,
    pub(crate) signature: &'t str,
}

#[derive(Deserialize)]
pub(crate) struct Header {
    alg: String,
    pub(crate) kid: Option<String>,
}

/// The issuer and the audience that a token must have.
#[derive(Clone, Copy)]
pub(crate) struct RequiredClaims<'a> {
    /// If this is `None`, the token must still name an issuer.
    pub(crate) issuer: Option<&'a str>,
    pub(crate) audience: &'a str,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum TokenError {
    /// No key in the set verifies the signature. A more recent key set might.
    NoKey,
    /// The token is not acceptable with any key set.
    Invalid(String),
}

#[derive(Deserialize)]
struct Claims {
    sub: Option<String>,
}

impl KeySet {
    /// Reads a key set. Keys for other purposes and of unsupported types are ignored, as RFC 7517 requires.
    pub(crate) fn parse(document: &Value) -> Result<KeySet, String> {
        let keys = document["keys"].as_array().ok_or("a key set must be an object with a list named `keys`")?;
        let keys = Vec::from_iter(keys.iter().filter_map(PublicKey::parse));
        if keys.is_empty() {
            let types = "RSA, P-256, P-384, secp256k1 or Ed25519";
            return Err(format!("the key set has no public signature key of type {types}"));
        }
        Ok(KeySet(keys))
    }

    /// Returns the key set as JSON, without any private parts that the original document had.
    pub(crate) fn to_json(&self) -> Value {
        let keys = self.0.iter().map(|key| match key {
            PublicKey::Common(jwk, _) => json!(jwk),
            PublicKey::Secp256k1(key) => key.to_json(),
        });
        json!({ "keys": Vec::from_iter(keys) })
    }

    /// Verifies the signature and the claims of a token, and returns its subject.
    pub(crate) fn verify(&self, token: &str, required: RequiredClaims<'_>) -> Result<String, TokenError> {
        subject(self.claims(token, required, &["exp", "sub", "iss", "aud"])?).map_err(TokenError::Invalid)
    }

    /// Verifies the signature and the claims of a token that must have the claims `names`, and returns its claims.
    pub(crate) fn claims<T: DeserializeOwned>(
        &self,
        token: &str,
        required: RequiredClaims<'_>,
        names: &[&str],
    ) -> Result<T, TokenError> {
        let token = signed_with_key(token).map_err(TokenError::Invalid)?;
        if !self.0.iter().any(|key| key.has_signed(&token)) {
            return Err(TokenError::NoKey);
        }
        let valid = token.claims().ok_or(MALFORMED.to_owned()).and_then(|claims| {
            check_claims(&claims, required, names)?;
            T::deserialize(claims).map_err(|_| MALFORMED.to_owned())
        });
        valid.map_err(TokenError::Invalid)
    }
}

impl PublicKey {
    fn parse(key: &Value) -> Option<PublicKey> {
        if let Some(key) = Secp256k1Key::parse(key) {
            return Some(PublicKey::Secp256k1(key));
        }
        let jwk = Jwk::deserialize(key).ok().filter(verifies_signatures)?;
        DecodingKey::from_jwk(&jwk).ok().map(|key| PublicKey::Common(Box::new(jwk), key))
    }

    fn has_signed(&self, token: &UnverifiedToken<'_>) -> bool {
        let is_named = |id: &Option<String>| token.header.kid.is_none() || *id == token.header.kid;
        let (jwk, key) = match self {
            PublicKey::Secp256k1(key) => return is_named(&key.id) && key.has_signed(token),
            PublicKey::Common(jwk, key) => (jwk, key),
        };
        let Ok(algorithm) = token.header.alg.parse::<Algorithm>() else { return false };
        signatures::install();
        is_named(&jwk.common.key_id)
            && key.family() == algorithm.family()
            && jwk.common.key_algorithm.is_none_or(|only| only == algorithm.into())
            && jsonwebtoken::crypto::verify(token.signature, token.message.as_bytes(), key, algorithm).unwrap_or(false)
    }
}

impl<'t> UnverifiedToken<'t> {
    pub(crate) fn parse(token: &'t str) -> Option<UnverifiedToken<'t>> {
        let (signed, signature) = token.rsplit_once('.').filter(|_| token.len() <= MAX_TOKEN_BYTES)?;
        let (header, claims) = signed.split_once('.')?;
        Some(UnverifiedToken { header: decoded(header)?, message: signed, claims, signature })
    }

    pub(crate) fn claims<T: DeserializeOwned>(&self) -> Option<T> {
        decoded(self.claims)
    }
}

fn decoded<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&BASE64.decode(part).ok()?).ok()
}

/// Checks the form of a token and returns the subject that it claims, without verifying the signature. Use the subject
/// only to choose the keys.
pub(crate) fn claimed_subject(token: &str) -> Result<String, String> {
    subject(signed_with_key(token)?.claims().ok_or(MALFORMED)?)
}

const MALFORMED: &str = "the token is not a valid signed JSON Web Token";

/// Parses a token that must be signed with a private key.
fn signed_with_key(token: &str) -> Result<UnverifiedToken<'_>, String> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(format!("the token is larger than {} KiB", MAX_TOKEN_BYTES / 1024));
    }
    let token = UnverifiedToken::parse(token).ok_or(MALFORMED)?;
    match token.header.alg.parse::<Algorithm>().map(|algorithm| algorithm.family()) {
        Ok(AlgorithmFamily::Hmac) => {
            Err("the token is signed with a shared secret; sign it with an RSA, ECDSA or Ed25519 key".to_owned())
        }
        Err(_) if token.header.alg != secp256k1::ALGORITHM => Err(MALFORMED.to_owned()),
        Ok(_) | Err(_) => Ok(token),
    }
}

/// Checks the registered claims of RFC 7519. `jsonwebtoken` does that only for the algorithms that it knows.
fn check_claims(claims: &Value, required: RequiredClaims<'_>, names: &[&str]) -> Result<(), String> {
    let is_valid = |name: &str| match (name, &claims[name]) {
        (_, Value::Null) => !names.contains(&name),
        ("exp" | "nbf", value) => value.is_number(),
        ("aud" | "iss", Value::Array(list)) => list.iter().all(Value::is_string),
        (_, value) => value.is_string(),
    };
    if let Some(name) = ["exp", "nbf", "sub", "iss", "aud"].into_iter().find(|name| !is_valid(name)) {
        return Err(format!("the token has no valid `{name}` claim"));
    }
    let includes = |name: &str, wanted: &str| match &claims[name] {
        Value::Array(list) => list.iter().any(|item| item == wanted),
        value => value == wanted,
    };
    let now = jsonwebtoken::get_current_timestamp() as f64;
    match required.issuer {
        _ if claims["exp"].as_f64().is_some_and(|end| end < now - CLOCK_SKEW_SECONDS) => {
            Err("the token has expired".to_owned())
        }
        _ if claims["nbf"].as_f64().is_some_and(|start| start > now + CLOCK_SKEW_SECONDS) => {
            Err("the token is not valid yet; check the clocks".to_owned())
        }
        Some(issuer) if !includes("iss", issuer) => Err(format!("the token's `iss` claim must be {issuer:?}")),
        _ if !includes("aud", required.audience) => {
            Err(format!("the token's `aud` claim must include {:?}", required.audience))
        }
        Some(_) | None => Ok(()),
    }
}

fn subject(claims: Claims) -> Result<String, String> {
    let subject = claims.sub.ok_or("the token has no `sub` claim")?;
    check_id(&subject).map_err(|why| format!("the token's `sub` claim {why}"))?;
    Ok(subject)
}

fn verifies_signatures(jwk: &Jwk) -> bool {
    let is_supported = match &jwk.algorithm {
        AlgorithmParameters::RSA(_) => true,
        AlgorithmParameters::EllipticCurve(key) => matches!(key.curve, EllipticCurve::P256 | EllipticCurve::P384),
        AlgorithmParameters::OctetKeyPair(key) => key.curve == EllipticCurve::Ed25519,
        _ => false,
    };
    is_supported
        && jwk.common.public_key_use.as_ref().is_none_or(|purpose| *purpose == PublicKeyUse::Signature)
        && jwk.common.key_operations.as_ref().is_none_or(|operations| operations.contains(&KeyOperations::Verify))
}

#[cfg(test)]
mod tests;
