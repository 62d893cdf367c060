//! Marks the credentials that a record has in plain text, because release 0.5.0 or an earlier one has written it.

use tenure_document::{
    credentials::KnownParams,
    flow::spec::{HIDDEN, HasSecrets as _, Secret},
    load::Template,
};

use super::{Flow, catalog::Catalog};

impl Flow {
    /// Returns this record with the credentials of all its documents marked, or `None` if it has none in plain text.
    pub fn with_credentials_marked(&self, known: &KnownParams) -> Option<Flow> {
        // A transfer's document has had its secrets marked from the start, and is compared with repeated requests.
        if self.transfer.is_some() {
            return None;
        }
        let mut marked = None;
        if let Some(document) = self.document.with_credentials_marked(known) {
            let mut left_unread = self.left_unread.clone();
            document.clone().change_secrets(&mut |secret| {
                if let (Secret::Value(value), Some(reason)) = (secret, &mut left_unread) {
                    reason.detail = reason.detail.replace(value.trim(), HIDDEN);
                }
            });
            marked = Some(Flow { document: document.into(), left_unread, ..self.clone() });
        }
        for (at, former) in self.former_documents.iter().enumerate() {
            if let Some(document) = former.document.with_credentials_marked(known) {
                marked.get_or_insert_with(|| self.clone()).former_documents[at].document = document.into();
            }
        }
        marked
    }
}

impl Catalog {
    /// Returns this record with the credentials of all its versions marked, or `None` if it has none in plain text.
    pub fn with_credentials_marked(&self) -> Option<Catalog> {
        let mut marked = self.clone();
        for document in marked.earlier.iter_mut().map(|it| &mut it.document).chain([&mut marked.document]) {
            if let Some(new) = document.with_credentials_marked() {
                *document = new;
            }
        }
        Some(marked).filter(|marked| marked != self)
    }

    /// Returns what is known about the parameters of the catalog's flows, which may still have an earlier version.
    pub fn known_params(&self) -> KnownParams {
        let earlier = self.earlier.iter().rev().map(|it| Template::known_params(&it.document));
        earlier.fold(Template::known_params(&self.document), KnownParams::or)
    }
}
