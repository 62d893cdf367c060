//! The cryptography of TLS connections.

use rustls::crypto::{CryptoProvider, ring};

/// Returns the algorithms of ring. They have no post-quantum key exchange, but aws-lc takes minutes to build.
#[expect(deprecated, reason = "rustls recommends aws-lc")]
pub fn provider() -> CryptoProvider {
    ring::default_provider()
}
