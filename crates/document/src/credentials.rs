//! Decides which plain texts of a document are credentials, and marks them as `{ value: ... }`, so that they are
//! sealed, hidden and redacted like any other secret.
//!
//! Marking never changes the bytes that a flow sends to its own server or stores, and never makes a document invalid. A
//! text for which it would stays as it is. Other texts are not marked either, because secrets are masked in rejected
//! records.

mod names;
mod untyped;
mod uses;

use std::collections::{BTreeMap, BTreeSet};

use self::uses::Uses;
pub(crate) use self::{
    names::is_credential_name,
    untyped::{mark_headers, mark_params},
};
use crate::{
    catalog::TemplateValue,
    flow::{
        Document, Spec,
        spec::{Param, Secret, Text, server_part},
    },
};

/// Starts the text of a secret whose surrounding white space is significant. It is white space itself, and a row cannot
/// contain it.
const UNTRIMMED: char = '\u{b}';

/// What is known about a parameter beyond its name and its use.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Secrecy {
    /// Its value is shown anyway, for example in the flow's ID.
    Public,
    /// Its name and its use decide.
    Unknown,
    /// It is filled from a column that holds a credential.
    Credential,
}

/// What a catalog knows about the parameters of its flows. The default is for a flow without a catalog.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct KnownParams(pub(crate) BTreeMap<String, Secrecy>);

impl KnownParams {
    /// Returns the knowledge that marks only parameters which are secrets in `document`.
    pub fn as_in(document: &Document) -> KnownParams {
        let of = |param: &Param| if param.plain().is_some() { Secrecy::Public } else { Secrecy::Credential };
        KnownParams(document.params.iter().map(|(name, param)| (name.clone(), of(param))).collect())
    }

    /// Returns what a flow's holder can tell without the catalog: which parameters are secrets in `document`, and which
    /// have a value that another field shows.
    pub fn apparent_in(document: &Document) -> KnownParams {
        let others = Document { params: BTreeMap::new(), ..document.clone() };
        let others = serde_json::to_string(&others).unwrap_or_default().to_lowercase();
        let is_shown = |value: &str| others.contains(&value.to_lowercase());
        let of = |param: &Param| match param.plain() {
            None => Secrecy::Credential,
            Some(value) if is_shown(value) => Secrecy::Public,
            Some(_) => Secrecy::Unknown,
        };
        KnownParams(document.params.iter().map(|(name, param)| (name.clone(), of(param))).collect())
    }

    /// Adds the parameters that only an `earlier` version of the catalog has.
    #[must_use]
    pub fn or(self, earlier: KnownParams) -> KnownParams {
        KnownParams(earlier.0.into_iter().chain(self.0).collect())
    }
}

impl Document {
    /// Returns this document with its credentials marked, or `None` if it has none in plain text.
    pub fn with_credentials_marked(&self, known: &KnownParams) -> Option<Document> {
        let uses = Uses::of(self);
        let mut marked = if uses.has_written_credential() { self.with_headers_marked() } else { None };
        let credentials = self.credential_params(&uses);
        for (name, param) in &self.params {
            let Some(value) = param.plain().filter(|value| !value.trim().is_empty()) else { continue };
            let is_literal = matches!(param, Param::Text(Text::Literal { .. }));
            // The links to further pages repeat the URL, and are stored as positions, which must not contain a secret.
            let is_secret_url =
                value.contains("://") && has_credential(value) && !self.source.capabilities().follows_links;
            let is_credential = match known.0.get(name) {
                Some(Secrecy::Public) => false,
                _ if uses.chooses_server(name) => is_secret_url,
                Some(Secrecy::Credential) if is_literal => true,
                Some(_) | None => is_secret_url || credentials.contains(name.as_str()),
            };
            if is_credential
                && !self.stores_param(name)
                && self.fits_links(name)
                && (is_literal || uses.needs_no_escaping(name, value))
            {
                let text = if value == value.trim() { value.to_owned() } else { format!("{UNTRIMMED}{value}") };
                let secret = Param::from(Text::Secret(Secret::Value(text)));
                marked.get_or_insert_with(|| self.clone()).params.insert(name.clone(), secret);
            }
        }
        marked
    }

    /// Returns the parameters that are named like a credential, or are sent as one.
    pub(crate) fn params_for_credentials(&self) -> BTreeSet<&str> {
        self.credential_params(&Uses::of(self))
    }

    fn credential_params<'d>(&'d self, uses: &Uses<'d>) -> BTreeSet<&'d str> {
        let named = self.params.keys().map(String::as_str).filter(|name| is_credential_name(name));
        named.chain(uses.sent_as_credentials()).collect()
    }

    fn stores_param(&self, name: &str) -> bool {
        let of_backfill = self.backfill.iter().flat_map(|backfill| backfill.columns.values());
        self.sink.columns().map(|it| it.column).chain(of_backfill).any(|column| column.param() == Some(name))
    }

    /// A secret can be removed from the link to a next page only if it is a complete path segment or query value.
    fn fits_links(&self, name: &str) -> bool {
        let url = self.source.url().filter(|_| self.source.capabilities().follows_links).unwrap_or_default();
        url.match_indices(&format!("{{{name}}}")).all(|(at, found)| {
            let after = &url[at + found.len()..];
            url[..at].ends_with(['/', '=']) && (after.is_empty() || after.starts_with(['/', '?', '&']))
        })
    }

    /// Takes a detour through JSON text, which keeps the order of columns.
    fn with_headers_marked(&self) -> Option<Document> {
        let mut untyped: TemplateValue = serde_json::from_str(&serde_json::to_string(self).ok()?).ok()?;
        mark_headers(&mut untyped);
        let marked: Document = serde_json::from_str(&serde_json::to_string(&untyped).ok()?).ok()?;
        Some(Document { row_hosts: self.row_hosts.clone(), ..marked }).filter(|marked| marked != self)
    }
}

impl Spec {
    /// Returns this spec with the protections that a flow's record gets at an upgrade, or `None` if it has them all.
    /// `latest` is the newest known document of the flow, and this spec's secrets must be unsealed.
    pub fn protected_like(&self, latest: &Document) -> Option<Spec> {
        let may_lack_marks =
            self.params != latest.params || self.with_credentials_marked(&KnownParams::default()).is_some();
        let mut document =
            may_lack_marks.then(|| self.with_credentials_marked(&KnownParams::apparent_in(latest))).flatten();
        if self.row_hosts.is_empty() && !latest.row_hosts.is_empty() {
            let own = latest.row_hosts.iter().filter(|it| self.names_host(&it.host));
            document.get_or_insert_with(|| self.document().clone()).row_hosts = own.cloned().collect();
        }
        Some(self.with_equivalent(document?))
    }
}

/// True if a URL has user info, or a query parameter that is named like a credential.
pub(crate) fn has_credential(url: &str) -> bool {
    let mut pairs = url.split(['?', '&']).skip(1).filter_map(|pair| pair.split_once('='));
    server_part(url).contains('@') || pairs.any(|(name, _)| is_credential_name(name))
}

/// Returns the text that the secret `{ value: ... }` stands for.
pub fn text_of_value(value: &str) -> &str {
    value.strip_prefix(UNTRIMMED).unwrap_or_else(|| value.trim())
}

#[cfg(test)]
mod tests;
