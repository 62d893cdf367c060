//! Converts between the link to a next page and the flow's position, for a source with `next`.
//!
//! The position is the link's path and query. Every API user can read it, so the secrets that a link repeats are
//! replaced by their placeholders. A page is then also requested with the current access token.

use hyper::{HeaderMap, Uri};
use serde_json::{Value, value::RawValue};
use tenure_codec::{decoder::MAX_POSITION_BYTES, list::at_pointer};
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{NextLink, fill},
};
use tenure_pipeline::source::SourceSecrets;
use tenure_system::percent;
use url::Url;

use crate::{paging::next_link, placeholders::PlaceholderValues, request};

const SEPARATORS: [char; 4] = ['/', '?', '&', '='];
/// A shorter secret could occur in a link by chance.
const MIN_SECRET_BYTES: usize = 8;
/// A shorter segment in the path of a secret URL is assumed to be a name rather than a key.
const MIN_SECRET_SEGMENT_BYTES: usize = 20;

/// Returns the URL of the page at the flow's position. `first` is the URL of the first page.
pub(super) fn page_uri(first: Uri, names: &PlaceholderValues) -> Result<Uri, Reason> {
    if names.position.is_empty() {
        return Ok(first);
    }
    let target = fill(&names.position, |name| names.value(name).map(|value| percent::component(&value)));
    let (scheme, server) = (first.scheme_str().unwrap_or_default(), first.authority().map_or("", |it| it.as_str()));
    let uri = target.starts_with('/').then(|| request::encoded(&format!("{scheme}://{server}{target}")).parse().ok());
    uri.flatten().ok_or_else(|| {
        let detail = "the position is not the path of a page; correct it with `tenure flow seek`";
        Reason::new(Code::SourceFailed, detail)
    })
}

/// A response whose link is known once its body is complete. Errors continue a sentence that starts with the URL.
pub(super) struct LinkedPage {
    link: PageLink,
    /// The URL that the flow has requested, and the one that has responded after any redirects.
    requested: Url,
    base: Url,
    secrets: SourceSecrets,
    /// The name and the value of each secret that has a placeholder.
    placeholders: Vec<(String, String)>,
}

enum PageLink {
    Header(Option<Url>),
    Body(Box<str>),
}

impl LinkedPage {
    pub(super) fn new(
        link: NextLink<'_>,
        headers: &HeaderMap,
        uris: [&Uri; 2],
        names: &PlaceholderValues,
        secrets: &SourceSecrets,
    ) -> Result<Box<LinkedPage>, String> {
        let [Ok(requested), Ok(base)] = uris.map(|uri| Url::parse(&uri.to_string())) else {
            return Err("is not a URL against which a link can be resolved".to_owned());
        };
        let link = match link {
            NextLink::Header => {
                let found = next_link(headers, &base).transpose();
                PageLink::Header(found.map_err(|_| "responded with a Link header that is invalid")?)
            }
            NextLink::Body(pointer) => PageLink::Body(pointer.into()),
        };
        let with_placeholder = secrets.values().filter(|(name, value)| names.value(name).as_deref() == Some(value));
        let placeholders = with_placeholder.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Ok(Box::new(LinkedPage { link, requested, base, secrets: secrets.clone(), placeholders }))
    }

    /// Returns the position after the page with this body, unless it is the last page.
    pub(super) fn next_position(&self, body: &mut [u8]) -> Result<Option<String>, String> {
        let text = String::from_utf8_lossy(body);
        let root: &RawValue = serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| format!("responded with a page that is not one JSON value: {error}"))?;
        let link = match &self.link {
            PageLink::Header(link) => link.clone(),
            PageLink::Body(pointer) => self.link_at(root, pointer)?,
        };
        // The codec would split a page that it cannot decode into lines, and one of those could take the link.
        if std::str::from_utf8(body).is_err() {
            body.iter_mut().filter(|byte| matches!(byte, b'\n' | b'\r')).for_each(|byte| *byte = b' ');
        }
        link.map(|link| self.position_of(&link)).transpose()
    }

    fn link_at(&self, page: &RawValue, pointer: &str) -> Result<Option<Url>, String> {
        let link = match at_pointer(page, pointer).and_then(|raw| serde_json::from_str(raw.get()).ok()) {
            None | Some(Value::Null | Value::Bool(false)) => return Ok(None),
            Some(Value::String(text)) if text.is_empty() => return Ok(None),
            // A cursor would be a valid relative URL too.
            Some(Value::String(text)) if text.starts_with('/') || text.contains('?') || text.contains("://") => {
                self.base.join(&text).ok()
            }
            Some(_) => None,
        };
        link.map(Some).ok_or_else(|| format!("has no URL at {pointer}; for a cursor, use `has_more` instead of `next`"))
    }

    fn position_of(&self, link: &Url) -> Result<String, String> {
        // A server behind a proxy that terminates TLS often writes `http` in its links.
        let is_same_server = link.host() == self.requested.host() && link.port() == self.requested.port();
        if !(is_same_server && matches!(link.scheme(), "http" | "https")) {
            let origin = link.origin().ascii_serialization();
            return Err(format!("links to a next page on another server, {origin}; use that server in `url`"));
        }
        let target = [link.path(), if link.query().is_some() { "?" } else { "" }, link.query().unwrap_or_default()];
        let position: String = request::encoded(&target.concat())
            .split_inclusive(SEPARATORS)
            .map(|piece| self.with_placeholder(piece))
            .collect();
        if position.len() > MAX_POSITION_BYTES {
            Err(format!("links to a next page with a URL of more than {MAX_POSITION_BYTES} bytes"))
        } else if self.has_secret(&position) {
            Err("links to a next page with a part of a secret, which cannot be stored as the position; write the URL \
                 as plain text, and give each credential in it a parameter of its own"
                .to_owned())
        } else {
            Ok(position)
        }
    }

    /// True if a position contains a credential. Redaction would also match a cursor that merely starts like a token.
    fn has_secret(&self, position: &str) -> bool {
        let decoded = percent_encoding::percent_decode_str(position).decode_utf8_lossy();
        let is_in_position =
            |part: &str, min_bytes| part.len() >= min_bytes && (decoded.contains(part) || position.contains(part));
        self.secrets.values().any(|(_, value)| match Url::parse(value).ok().filter(Url::has_host) {
            Some(url) => {
                url.query_pairs().any(|(_, value)| is_in_position(&value, MIN_SECRET_BYTES))
                    || url.path().split('/').any(|segment| is_in_position(segment, MIN_SECRET_SEGMENT_BYTES))
            }
            None => value.split(' ').any(|word| is_in_position(word, MIN_SECRET_BYTES)),
        })
    }

    /// Replaces a path segment or a query value that is a secret. `piece` includes the separator that follows it.
    fn with_placeholder(&self, piece: &str) -> String {
        let (text, separator) = piece.split_at(piece.trim_end_matches(SEPARATORS).len());
        let decoded = percent_encoding::percent_decode_str(text).decode_utf8_lossy();
        match self.placeholders.iter().find(|(_, value)| !text.is_empty() && *value == decoded) {
            Some((name, _)) => format!("{{{name}}}{separator}"),
            None => piece.to_owned(),
        }
    }
}
