//! The tokens of transfers that the gateway serves. Each names its flow, so that any server finds the
//! transfer without an index.
//!
//! A transfer has one random secret. That secret is the consumer's token, unless the tokens expire. In that case the
//! secret stays in the cluster, and signs the tokens. Issuing or renewing a token therefore writes nothing.
//!
//! In Catena-X, an access token is a JSON Web Token, because consumers read its expiry time. Its key ID is the flow's ID.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use ring::hmac;
use serde::Deserialize;
use serde_json::json;
use tenure_control::transfer::gateway::{Gateway, Participants};
use tenure_document::id::FlowId;

use crate::jwt::UnverifiedToken;

/// Separates the parts of a token. It is valid in a bearer token, but not in a flow's ID.
const SEPARATOR: char = '~';
/// Takes the place of the expiry time in a refresh token.
const REFRESH: &str = "refresh";

/// Returns a new random token.
pub(crate) fn random() -> Result<String, String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| error.to_string())?;
    Ok(hex::encode(bytes))
}

/// Returns a new secret for a transfer that the gateway serves.
pub(crate) fn new_secret(flow: &FlowId) -> Result<String, String> {
    Ok(format!("{flow}{SEPARATOR}{}", random()?))
}

/// Returns the flow that a token claims to belong to.
pub(crate) fn claimed_flow(token: &str) -> Option<FlowId> {
    match token.split_once(SEPARATOR) {
        Some((flow, _)) => FlowId::new(flow).ok(),
        None => FlowId::new(&UnverifiedToken::parse(token)?.header.kid?).ok(),
    }
}

/// Issues and verifies the expiring tokens of one transfer.
pub(crate) struct TokenSigner {
    flow: FlowId,
    key: hmac::Key,
    /// Present if the access tokens are JSON Web Tokens.
    participants: Option<Participants>,
}

#[derive(Deserialize)]
struct Expiry {
    exp: u64,
}

impl TokenSigner {
    pub(crate) fn new(flow: &FlowId, secret: &str, gateway: &Gateway) -> TokenSigner {
        let participants = gateway.renewal.clone().filter(|_| gateway.is_catena_x);
        TokenSigner { flow: flow.clone(), key: hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), participants }
    }

    /// Returns an access token that is valid for at least `ttl` from now.
    pub(crate) fn access_token(&self, ttl: Duration) -> String {
        let now = unix_time();
        let Some(Participants { provider, consumer }) = &self.participants else {
            return self.signed(&(now + ttl).as_micros().to_string());
        };
        let claims = json!({
            "iss": provider, "sub": provider, "aud": consumer, "jti": now.as_nanos().to_string(),
            "iat": now.as_secs(), "exp": (now + ttl).as_secs() + 1,
        });
        let header = json!({ "alg": "HS256", "typ": "JWT", "kid": self.flow });
        let message = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
        format!("{message}.{}", BASE64.encode(hmac::sign(&self.key, message.as_bytes())))
    }

    pub(crate) fn refresh_token(&self) -> String {
        self.signed(REFRESH)
    }

    /// Returns whether an access token of this transfer has expired, or `None` for any other text.
    pub(crate) fn has_expired(&self, token: &str) -> Option<bool> {
        if self.participants.is_none() {
            return Some(unix_time().as_micros() >= self.verified(token)?.parse().ok()?);
        }
        let token = UnverifiedToken::parse(token)?;
        self.verify(token.message, token.signature)?;
        Some(unix_time().as_secs() >= token.claims::<Expiry>()?.exp)
    }

    pub(crate) fn is_refresh_token(&self, token: &str) -> bool {
        self.verified(token) == Some(REFRESH)
    }

    fn signed(&self, claim: &str) -> String {
        let text = format!("{}{SEPARATOR}{claim}", self.flow);
        format!("{text}{SEPARATOR}{}", BASE64.encode(hmac::sign(&self.key, text.as_bytes())))
    }

    fn verified<'t>(&self, token: &'t str) -> Option<&'t str> {
        let (text, signature) = token.rsplit_once(SEPARATOR)?;
        self.verify(text, signature)?;
        Some(text.split_once(SEPARATOR)?.1)
    }

    fn verify(&self, text: &str, signature: &str) -> Option<()> {
        hmac::verify(&self.key, text.as_bytes(), &BASE64.decode(signature).ok()?).ok()
    }
}

/// A token is verified on other servers than the one that issued it, so its expiry is a date.
pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signer(flow: &FlowId, secret: &str, is_catena_x: bool) -> TokenSigner {
        let renewal = Some(Participants { provider: "did:web:p".to_owned(), consumer: "did:web:c".to_owned() });
        TokenSigner::new(flow, secret, &Gateway { renewal, is_catena_x, ..Gateway::default() })
    }

    #[test]
    fn the_expiry_of_a_json_web_token_can_be_read_but_not_changed() {
        let (flow, ttl) = (FlowId::new("dps.t").unwrap(), Duration::from_secs(600));
        let (signer, other) = (signer(&flow, "secret", true), signer(&flow, "other", true));
        let (access, later) = (signer.access_token(ttl), signer.access_token(ttl * 2));
        let claims: serde_json::Value = jsonwebtoken::dangerous::insecure_decode_claims(&access).unwrap();
        assert_eq!(claims["exp"].as_u64().unwrap() - claims["iat"].as_u64().unwrap(), 601);
        let extended = format!("{}.{}", later.rsplit_once('.').unwrap().0, access.rsplit_once('.').unwrap().1);
        let tokens = [access, extended, other.access_token(ttl), signer.refresh_token()];
        assert_eq!(tokens.each_ref().map(|it| signer.has_expired(it)), [Some(false), None, None, None]);
        assert!(tokens.iter().all(|it| claimed_flow(it) == Some(flow.clone())));
    }

    #[test]
    fn a_token_is_valid_only_for_its_own_transfer_purpose_and_time() {
        let flow = FlowId::new("dps.t").unwrap();
        let secret = new_secret(&flow).unwrap();
        let (signer, other) = (signer(&flow, &secret, false), signer(&flow, &new_secret(&flow).unwrap(), false));
        let (access, refresh) = (signer.access_token(Duration::from_secs(600)), signer.refresh_token());
        let (expired, foreign) = (signer.access_token(Duration::ZERO), other.access_token(Duration::from_secs(600)));
        let extended = expired.replacen("~1", "~2", 1);
        let tokens = [&access, &expired, &refresh, &secret, &foreign, &extended];
        assert_eq!(tokens.map(|it| signer.has_expired(it)), [Some(false), Some(true), None, None, None, None]);
        assert_eq!(tokens.map(|it| signer.is_refresh_token(it)), [false, false, true, false, false, false]);
        assert!(tokens.iter().all(|it| claimed_flow(it) == Some(flow.clone())));
    }
}
