//! The private key with which this participant proves, as a consumer, that it controls its DID.

use serde_json::Value;
use tenure_config::TokenSettings;
use tenure_net::signatures::SigningKey;
use tenure_system::secret;

/// The key in `[dps.tokens]`.
pub(crate) struct OwnKey {
    id: String,
    key: SigningKey,
}

impl OwnKey {
    /// Reads the key, if one is configured. It is read for each use, so that its file can be replaced without a restart.
    pub(crate) async fn load(settings: &TokenSettings) -> Result<Option<OwnKey>, String> {
        let Some((place, id)) = settings.key() else { return Ok(None) };
        let text = secret::resolve_async(place).await.map_err(|reason| reason.detail);
        text.and_then(|text| OwnKey::parse(id, &text)).map(Some).map_err(|why| format!("dps.tokens.key: {why}"))
    }

    fn parse(id: &str, text: &str) -> Result<OwnKey, String> {
        Ok(OwnKey { id: id.to_owned(), key: SigningKey::parse(text)? })
    }

    /// Returns a JSON Web Token with the claims. A key ID that is only a fragment is taken to belong to `did`.
    pub(crate) fn sign(&self, did: &str, claims: &Value) -> Result<String, String> {
        let is_complete = self.id.starts_with("did:");
        let kid = if is_complete { self.id.clone() } else { format!("{did}#{}", self.id.trim_start_matches('#')) };
        self.key.sign(Some(kid), claims).map_err(|error| format!("cannot sign with dps.tokens.key: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use base64::{
        Engine as _,
        prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD as BASE64},
    };
    use ring::{
        rand::SystemRandom,
        signature::{
            ECDSA_P256_SHA256_FIXED_SIGNING as P256, ECDSA_P384_SHA384_FIXED_SIGNING as P384, EcdsaKeyPair,
            Ed25519KeyPair, KeyPair as _,
        },
    };
    use serde_json::json;

    use super::*;
    use crate::{did, jwt::RequiredClaims};

    fn pem(label: &str, der: impl AsRef<[u8]>) -> String {
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----", BASE64_STANDARD.encode(der))
    }

    #[test]
    fn a_signed_token_is_verified_by_the_public_key_in_the_did_document() {
        let random = SystemRandom::new();
        let ec = EcdsaKeyPair::generate_pkcs8(&P256, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(&P256, ec.as_ref(), &random).unwrap();
        let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
        let ec_public = json!({ "kty": "EC", "crv": "P-256", "x": BASE64.encode(x), "y": BASE64.encode(y) });
        let ed = Ed25519KeyPair::generate_pkcs8(&random).unwrap();
        let x = BASE64.encode(Ed25519KeyPair::from_pkcs8(ed.as_ref()).unwrap().public_key());
        let ed_public = json!({ "kty": "OKP", "crv": "Ed25519", "x": x });

        for (private, public, id) in [(&ec, &ec_public, "k"), (&ec, &ec_public, "#k"), (&ed, &ed_public, "did:web:c#k")]
        {
            let claims = json!({ "iss": "did:web:c", "aud": "p" });
            let token = OwnKey::parse(id, &pem("PRIVATE KEY", private)).unwrap().sign("did:web:c", &claims).unwrap();
            assert_eq!(jsonwebtoken::decode_header(&token).unwrap().kid.unwrap(), "did:web:c#k");
            let document = json!({ "id": "did:web:c", "verificationMethod": [{ "id": "#k", "publicKeyJwk": public }] });
            let required = RequiredClaims { issuer: Some("did:web:c"), audience: "p" };
            assert_eq!(did::keys("did:web:c", &document).unwrap().claims(&token, required, &[]), Ok(claims));
        }
    }

    #[test]
    fn a_key_of_another_type_or_format_is_rejected_with_the_fix() {
        let other = EcdsaKeyPair::generate_pkcs8(&P384, &SystemRandom::new()).unwrap();
        for (text, fix) in [(pem("PRIVATE KEY", &other), "P-256"), (pem("EC PRIVATE KEY", &other), "openssl pkey")] {
            assert!(OwnKey::parse("k", &text).err().unwrap().contains(fix), "{fix}");
        }
    }
}
