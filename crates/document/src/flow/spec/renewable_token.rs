//! The access token that the coordinator renews for the consumer of a dataspace transfer. It is part of the flow's
//! document, but a new token needs neither a new pipeline nor a new connection.

use super::{Document, HttpSource};

/// The name of the secret that is the URL of the refresh endpoint. The source does not send it.
pub const REFRESH_URL_PARAM: &str = "dps.refresh_endpoint";
/// The name of the secret that is the refresh token. The source does not send it.
pub const REFRESH_TOKEN_PARAM: &str = "dps.refresh_token";
/// The header that has the access token.
pub const ACCESS_TOKEN_HEADER: &str = "authorization";

impl Document {
    /// True if the coordinator renews this flow's access token.
    pub fn has_renewable_token(&self) -> bool {
        self.params.contains_key(REFRESH_URL_PARAM)
    }

    /// Returns this document with the tokens of `newer`, if both have renewable tokens.
    pub fn with_tokens_of(&self, newer: &Document) -> Option<Document> {
        let mut document = (self.has_renewable_token() && newer.has_renewable_token()).then(|| self.clone())?;
        for name in [REFRESH_URL_PARAM, REFRESH_TOKEN_PARAM] {
            document.params.insert(name.to_owned(), newer.params.get(name)?.clone());
        }
        let access = newer.source.get::<HttpSource>()?.headers.get(ACCESS_TOKEN_HEADER)?.clone();
        document.source.get_mut::<HttpSource>()?.headers.insert(ACCESS_TOKEN_HEADER.to_owned(), access);
        Some(document)
    }
}
