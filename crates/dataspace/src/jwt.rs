//! Verifies JSON Web Tokens with the public keys in a JSON Web Key Set.

use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, Validation,
    dangerous::insecure_decode_claims,
    errors::ErrorKind,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tenure_control::control_plane::registry::check_id;
use tenure_net::signatures;

/// Maximum size of a token, which is parsed before its sender is known.
const MAX_TOKEN_BYTES: usize = 16 * 1024;
/// The tolerated difference between the clocks of the token's issuer and this server.
const CLOCK_SKEW_SECONDS: u64 = 30;

/// The public signature keys of a key set. There is at least one.
pub(crate) struct KeySet(Vec<(Jwk, DecodingKey)>);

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
        let keys = keys.iter().filter_map(|key| Jwk::deserialize(key).ok()).filter(verifies_signatures);
        let keys: Vec<_> = keys.filter_map(|jwk| DecodingKey::from_jwk(&jwk).ok().map(|key| (jwk, key))).collect();
        if keys.is_empty() {
            return Err("the key set has no public signature key of type RSA, P-256, P-384 or Ed25519".to_owned());
        }
        Ok(KeySet(keys))
    }

    /// Returns the key set as JSON, without any private parts that the original document had.
    pub(crate) fn to_json(&self) -> Value {
        json!({ "keys": self.0.iter().map(|(jwk, _)| jwk).collect::<Vec<_>>() })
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
        signatures::install();
        let (algorithm, key_id) = header(token).map_err(TokenError::Invalid)?;
        let mut validation = Validation::new(algorithm);
        (validation.leeway, validation.validate_nbf) = (CLOCK_SKEW_SECONDS, true);
        validation.set_required_spec_claims(names);
        validation.set_audience(&[required.audience]);
        validation.iss = required.issuer.map(|issuer| [issuer.to_owned()].into());
        let candidates = self.0.iter().filter(|(jwk, key)| {
            key.family() == algorithm.family()
                && (key_id.is_none() || jwk.common.key_id == key_id)
                && jwk.common.key_algorithm.is_none_or(|only| only == algorithm.into())
        });
        for (_, key) in candidates {
            match jsonwebtoken::decode::<T>(token, key, &validation) {
                Ok(verified) => return Ok(verified.claims),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => (),
                Err(error) => return Err(TokenError::Invalid(describe(error.kind(), required))),
            }
        }
        Err(TokenError::NoKey)
    }
}

/// Checks the form of a token and returns the subject that it claims, without verifying the signature. Use the subject
/// only to choose the keys.
pub(crate) fn claimed_subject(token: &str) -> Result<String, String> {
    header(token)?;
    subject(insecure_decode_claims(token).map_err(|_| MALFORMED)?)
}

const MALFORMED: &str = "the token is not a valid signed JSON Web Token";

/// Returns the token's algorithm and key ID.
fn header(token: &str) -> Result<(Algorithm, Option<String>), String> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(format!("the token is larger than {} KiB", MAX_TOKEN_BYTES / 1024));
    }
    let header = jsonwebtoken::decode_header(token).map_err(|_| MALFORMED)?;
    if header.alg.family() == AlgorithmFamily::Hmac {
        return Err("the token is signed with a shared secret; sign it with an RSA, ECDSA or Ed25519 key".to_owned());
    }
    Ok((header.alg, header.kid))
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

fn describe(error: &ErrorKind, required: RequiredClaims<'_>) -> String {
    match error {
        ErrorKind::ExpiredSignature => "the token has expired".to_owned(),
        ErrorKind::ImmatureSignature => "the token is not valid yet; check the clocks".to_owned(),
        ErrorKind::InvalidAudience => format!("the token's `aud` claim must include {:?}", required.audience),
        ErrorKind::InvalidIssuer => {
            format!("the token's `iss` claim must be {:?}", required.issuer.unwrap_or_default())
        }
        ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
            format!("the token has no valid `{claim}` claim")
        }
        _ => MALFORMED.to_owned(),
    }
}

#[cfg(test)]
mod tests;
