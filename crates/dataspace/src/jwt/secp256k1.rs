//! Verifies ES256K signatures (RFC 8812), which the wallets of Catena-X use.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use k256::ecdsa::{Signature, VerifyingKey, signature::Verifier as _};
use serde_json::{Value, json};

use super::UnverifiedToken;

pub(super) const ALGORITHM: &str = "ES256K";
const CURVE: &str = "secp256k1";
/// The first byte of a point that has both of its coordinates, in the format of SEC 1.
const UNCOMPRESSED: u8 = 4;

/// A public key on the curve secp256k1.
pub(super) struct Secp256k1Key {
    pub(super) id: Option<String>,
    coordinates: [String; 2],
    key: VerifyingKey,
}

impl Secp256k1Key {
    /// Reads a JSON Web Key. Returns `None` unless it is a valid signature key on this curve.
    pub(super) fn parse(jwk: &Value) -> Option<Secp256k1Key> {
        let allows = |name: &str, wanted: &str| jwk[name].is_null() || jwk[name] == wanted;
        let verifies = jwk["key_ops"].as_array().is_none_or(|all| all.iter().any(|it| it == "verify"));
        if !(jwk["kty"] == "EC" && jwk["crv"] == CURVE && allows("use", "sig") && allows("alg", ALGORITHM) && verifies)
        {
            return None;
        }
        let (x, y) = (jwk["x"].as_str()?, jwk["y"].as_str()?);
        let point = [vec![UNCOMPRESSED], BASE64.decode(x).ok()?, BASE64.decode(y).ok()?].concat();
        let (id, key) = (jwk["kid"].as_str().map(str::to_owned), VerifyingKey::from_sec1_bytes(&point).ok()?);
        Some(Secp256k1Key { id, coordinates: [x, y].map(str::to_owned), key })
    }

    pub(super) fn to_json(&self) -> Value {
        let [x, y] = &self.coordinates;
        json!({ "kty": "EC", "crv": CURVE, "kid": self.id, "x": x, "y": y })
    }

    pub(super) fn has_signed(&self, token: &UnverifiedToken<'_>) -> bool {
        let signature = BASE64.decode(token.signature).ok().and_then(|bytes| Signature::from_slice(&bytes).ok());
        // The library accepts only the lower of a signature's two equivalent forms, but Java produces both.
        token.header.alg == ALGORITHM
            && signature.is_some_and(|it| self.key.verify(token.message.as_bytes(), &it.normalize_s()).is_ok())
    }
}
