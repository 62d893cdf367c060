//! Gives access to the secrets of a listing's flows.

use tenure_document::flow::spec::{HasSecrets, Secret};

use super::Listing;

impl HasSecrets for Listing {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.good.values_mut().for_each(|document| document.change_secrets(change));
    }
}
