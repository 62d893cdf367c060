//! Signs the assertion with which a client proves that it has its private key (RFC 7523, section 2.2).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::json;
use tenure_system::random::random;

use crate::signatures::SigningKey;

/// The value of `client_assertion_type`.
pub(super) const ASSERTION_TYPE: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
/// How long an assertion is valid. It is sent at once, and some endpoints reject a longer lifetime.
const ASSERTION_TTL: Duration = Duration::from_secs(60);

/// Returns a new assertion for the token endpoint `url`. Endpoints accept each assertion only once.
pub(super) fn sign(url: &str, client_id: &str, key: &str, key_id: Option<String>) -> Result<String, String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let claims = json!({
        "iss": client_id, "sub": client_id, "aud": url, "jti": format!("{:032x}", random()),
        "iat": now.as_secs(), "exp": (now + ASSERTION_TTL).as_secs(),
    });
    let key = SigningKey::parse(key).map_err(|why| format!("the client's private key cannot be used: {why}"))?;
    key.sign(key_id, &claims).map_err(|error| format!("cannot sign the client assertion: {error}"))
}
