//! Marks the record of a flow or a catalog with the oldest release that can read it.
//!
//! The mark is derived from the [registered additions](tenure_document::release::LATER) whenever the record is written.
//! Servers use it to [refuse older nodes](crate::admission) without inspecting every document. An older release cannot
//! know the additions, so the mark is also its only evidence that it would misread a record that it can parse.

use std::borrow::Cow;

use serde::{Deserialize, Deserializer, de::Error as _};
use tenure_document::{
    catalog::CatalogDocument,
    flow::spec::Additions,
    id::NodeName,
    release::{LATER, Release, unread_catalog_among},
};

use super::{Flow, catalog::Catalog};

/// The mark of a record, which can be decoded even if the rest of the record cannot.
#[derive(Deserialize, Debug)]
pub struct ReleaseMark {
    /// See [`Flow::needs_release`].
    pub needs_release: Option<Release>,
}

/// Deserialises a record's mark, and fails if this build is too old for the record.
pub(super) fn supported<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Release>, D::Error> {
    match Option::<Release>::deserialize(deserializer)? {
        Some(needed) if needed > Release::current() => Err(D::Error::custom(format!("it needs release {needed}"))),
        needed => Ok(needed),
    }
}

fn mark(needed: Release) -> Option<Release> {
    (needed > Release::PREVIOUS).then_some(needed)
}

impl Flow {
    /// Returns the record as it must be stored, with [`Flow::needs_release`] up to date.
    pub fn marked(&self) -> Cow<'_, Flow> {
        self.marked_among(&LATER)
    }

    fn marked_among(&self, additions: Additions) -> Cow<'_, Flow> {
        match mark(self.needs_among(additions, Release::PREVIOUS)) {
            needs_release if needs_release == self.needs_release => Cow::Borrowed(self),
            needs_release => Cow::Owned(Flow { needs_release, ..self.clone() }),
        }
    }
}

impl Catalog {
    /// Returns the record as it must be stored, with [`Catalog::needs_release`] up to date. The earlier versions count,
    /// because they are decoded together with the current one.
    #[must_use]
    pub fn marked(&self) -> Catalog {
        self.marked_among(&LATER)
    }

    fn marked_among(&self, additions: Additions) -> Catalog {
        let documents = self.earlier.iter().map(|earlier| &earlier.document).chain([&self.document]);
        let needed = documents.fold(Release::PREVIOUS, |release, document| first_reader(additions, release, document));
        Catalog { needs_release: mark(needed), ..self.clone() }
    }
}

/// Returns the first release from `release` onwards that can read the catalog.
fn first_reader(additions: Additions, release: Release, document: &CatalogDocument) -> Release {
    let (node, version) = (NodeName::new("reader").expect("`reader` is a valid node name"), release.to_string());
    let unread = unread_catalog_among(additions, document, std::iter::once((&node, version.as_str())));
    unread.map_or(release, |unread| first_reader(additions, unread.since, document))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn flow(needs_release: Release) -> Value {
        let document = json!({
            "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": { "stdout": {} },
        });
        json!({ "document": document, "desired": "run", "origin": 0, "restarts": 0, "needs_release": needs_release })
    }

    fn catalog(needs_release: Release) -> Value {
        let document = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": {} });
        json!({ "document": document, "needs_release": needs_release })
    }

    #[test]
    fn a_record_is_marked_with_the_newest_addition_that_it_uses() {
        const NEWEST_USED: Release = Release(98, 0, 0);
        let additions =
            &[("source.tcp", Release(97, 0, 0)), ("sink.stdout", NEWEST_USED), ("sink.sqlite", Release(99, 0, 0))];
        let flow = flow(Release::current());
        let mut catalog = catalog(Release::current());
        catalog["document"]["flow"] = flow["document"].clone();
        let flow: Flow = serde_json::from_value(flow).unwrap();
        let catalog: Catalog = serde_json::from_value(catalog).unwrap();
        assert_eq!(flow.marked_among(additions).needs_release, Some(NEWEST_USED));
        assert_eq!(catalog.marked_among(additions).needs_release, Some(NEWEST_USED));
    }

    #[test]
    fn a_record_loses_its_mark_once_the_previous_release_can_read_it() {
        let flow: Flow = serde_json::from_value(flow(Release::current())).unwrap();
        assert_eq!((flow.needs_release, flow.marked().needs_release), (Some(Release::current()), None));
        assert_eq!(serde_json::to_value(flow.marked()).unwrap().get("needs_release"), None);
        let catalog: Catalog = serde_json::from_value(catalog(Release::current())).unwrap();
        assert_eq!((catalog.needs_release, catalog.marked().needs_release), (Some(Release::current()), None));
    }

    #[test]
    fn a_record_that_needs_a_newer_release_is_not_decoded_even_if_all_its_fields_are_known() {
        let newer = Release(99, 1, 0);
        assert_eq!(serde_json::from_value::<Flow>(flow(newer)).unwrap_err().to_string(), "it needs release 99.1.0");
        assert!(serde_json::from_value::<Catalog>(catalog(newer)).is_err());
        assert_eq!(serde_json::from_value::<ReleaseMark>(flow(newer)).unwrap().needs_release, Some(newer));
    }
}
