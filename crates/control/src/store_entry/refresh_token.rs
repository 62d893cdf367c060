//! The refresh tokens that a flow's record keeps.

use serde::{Deserialize, Serialize};
use tenure_document::{flow::spec::Secret, id::NodeName, token::Holder};

/// The number of tokens that a flow keeps beyond one for each parameter, so that a wrong edit can be undone.
const SPARE_TOKENS: usize = 3;

/// The refresh tokens of a flow. The most recently used one is the last.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct RefreshTokens(pub Vec<StoredRefreshToken>);

/// The state of one refresh token.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct StoredRefreshToken {
    /// A hash of the token in the flow's document, from which the latest token descends.
    pub origin: String,
    /// The latest token, sealed. `None` until the endpoint has replaced the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
    /// The process that has sent the token, and has not stored the outcome yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<(NodeName, Holder)>,
    /// Whether a request with this token had an unknown outcome.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_interrupted: bool,
}

impl RefreshTokens {
    /// Returns the state of the token that descends from `origin`.
    pub fn get(&self, origin: &str) -> StoredRefreshToken {
        let known = self.0.iter().find(|it| it.origin == origin).cloned();
        known.unwrap_or_else(|| StoredRefreshToken { origin: origin.to_owned(), ..Default::default() })
    }

    /// Stores a state, for a flow with this many parameters.
    pub fn set(&mut self, state: StoredRefreshToken, params: usize) {
        self.0
            .retain(|it| it.origin != state.origin && (it.token.is_some() || it.user.is_some() || it.was_interrupted));
        self.0.push(state);
        self.0.drain(..self.0.len().saturating_sub(params + SPARE_TOKENS));
    }
}
