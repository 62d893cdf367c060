//! The tokens of transfers that the gateway serves. Each starts with the ID of its flow, so that any server finds the
//! transfer without an index.
//!
//! A transfer has one random secret. That secret is the consumer's token, unless the tokens expire. In that case the
//! secret stays in the cluster, and signs the tokens. Issuing or renewing a token therefore writes nothing.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use ring::hmac;
use tenure_document::id::FlowId;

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
    FlowId::new(token.split_once(SEPARATOR)?.0).ok()
}

/// Issues and verifies the expiring tokens of one transfer.
pub(crate) struct TokenSigner {
    flow: FlowId,
    key: hmac::Key,
}

impl TokenSigner {
    pub(crate) fn new(flow: &FlowId, secret: &str) -> TokenSigner {
        TokenSigner { flow: flow.clone(), key: hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()) }
    }

    /// Returns an access token that is valid for `ttl` from now.
    pub(crate) fn access_token(&self, ttl: Duration) -> String {
        self.signed(&(unix_time() + ttl).as_micros().to_string())
    }

    pub(crate) fn refresh_token(&self) -> String {
        self.signed(REFRESH)
    }

    /// Returns whether an access token of this transfer has expired, or `None` for any other text.
    pub(crate) fn has_expired(&self, token: &str) -> Option<bool> {
        Some(unix_time().as_micros() >= self.verified(token)?.parse().ok()?)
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
        hmac::verify(&self.key, text.as_bytes(), &BASE64.decode(signature).ok()?).ok()?;
        Some(text.split_once(SEPARATOR)?.1)
    }
}

/// A token is verified on other servers than the one that issued it, so its expiry is a date.
pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_only_for_its_own_transfer_purpose_and_time() {
        let flow = FlowId::new("dps.t").unwrap();
        let secret = new_secret(&flow).unwrap();
        let (signer, other) = (TokenSigner::new(&flow, &secret), TokenSigner::new(&flow, &new_secret(&flow).unwrap()));
        let (access, refresh) = (signer.access_token(Duration::from_secs(600)), signer.refresh_token());
        let (expired, foreign) = (signer.access_token(Duration::ZERO), other.access_token(Duration::from_secs(600)));
        let extended = expired.replacen("~1", "~2", 1);
        let tokens = [&access, &expired, &refresh, &secret, &foreign, &extended];
        assert_eq!(tokens.map(|it| signer.has_expired(it)), [Some(false), Some(true), None, None, None, None]);
        assert_eq!(tokens.map(|it| signer.is_refresh_token(it)), [false, false, true, false, false, false]);
        assert!(tokens.iter().all(|it| claimed_flow(it) == Some(flow.clone())));
    }
}
