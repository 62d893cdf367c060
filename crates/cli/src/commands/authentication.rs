//! How a command proves its access to a cluster.

use std::sync::Arc;

use reqwest::RequestBuilder;

use super::local_node::LocalNode;

/// The environment variable that holds the API token. There is no flag for it, because other users of a machine can
/// read command lines.
pub(super) const TOKEN_VARIABLE: &str = "TENURE_TOKEN";

/// The source of the API token that a command sends.
#[derive(Clone)]
pub(super) enum Authentication {
    Anonymous,
    /// The value of [`TOKEN_VARIABLE`].
    Given(String),
    /// Each request is signed with the secret of the node on this machine, so a command can run for days.
    Local(Arc<LocalNode>),
}

impl Authentication {
    /// Prefers the token in the environment to the secret of `node`.
    pub(super) fn find(node: impl FnOnce() -> Option<Arc<LocalNode>>) -> Authentication {
        match std::env::var(TOKEN_VARIABLE).ok().filter(|token| !token.trim().is_empty()) {
            Some(token) => Authentication::Given(token.trim().to_owned()),
            None => node().map_or(Authentication::Anonymous, Authentication::Local),
        }
    }

    pub(super) fn token(&self) -> Option<String> {
        match self {
            Authentication::Anonymous => None,
            Authentication::Given(token) => Some(token.clone()),
            Authentication::Local(node) => node.token(),
        }
    }

    pub(super) fn add_to(&self, request: RequestBuilder) -> RequestBuilder {
        self.token().into_iter().fold(request, RequestBuilder::bearer_auth)
    }
}
