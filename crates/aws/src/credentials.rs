//! The AWS credentials used to sign requests.

use std::fmt;

/// An access key ID, its secret key and, for temporary credentials, a session token. Only the key ID is ever printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub(crate) id: String,
    pub(crate) secret: String,
    pub(crate) token: Option<String>,
}

impl Credentials {
    /// Creates credentials from an access key ID, a secret key and an optional session token.
    pub fn new(id: impl Into<String>, secret: impl Into<String>, token: Option<String>) -> Credentials {
        Credentials { id: id.into(), secret: secret.into(), token }
    }

    /// Returns `text` with the secret key and session token hidden. When AWS rejects a signature, its error message
    /// quotes the canonical request, which includes the token.
    pub(crate) fn redact(&self, text: &str) -> String {
        let secrets = [Some(&self.secret), self.token.as_ref()].into_iter().flatten();
        secrets
            .filter(|secret| !secret.is_empty())
            .fold(text.to_owned(), |text, secret| text.replace(secret, "(hidden)"))
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("id", &self.id).finish_non_exhaustive()
    }
}
