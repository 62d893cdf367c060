//! Marks the credentials that the export of an earlier release has in plain text, so that an import never stores them.

use std::collections::BTreeMap;

use tenure_control::catalog::Catalog;
use tenure_document::{
    credentials::KnownParams,
    flow::spec::{HasSecrets, Secret},
    id::CatalogName,
};

use super::Backups;
use crate::{
    backend::BackendError,
    records::{import::ImportRecords, keys, snapshot},
};

impl Backups {
    pub(super) async fn mark_credentials(&self, records: &mut ImportRecords) -> Result<(), BackendError> {
        let mut knowledge = BTreeMap::new();
        for (name, catalog) in &mut records.catalogs {
            knowledge.insert(name.clone(), catalog.known_params());
            if let Some(marked) = catalog.with_credentials_marked() {
                *catalog = marked;
            }
        }
        for flow in records.flows.values_mut() {
            let name = flow.owner.as_ref().map(|owner| &owner.catalog);
            if let Some(name) = name.filter(|name| !knowledge.contains_key(*name)) {
                knowledge.insert(name.clone(), self.known_params(name).await?);
            }
            let known = name.and_then(|name| knowledge.get(name));
            if let Some(marked) = flow.with_credentials_marked(known.unwrap_or(&KnownParams::default())) {
                *flow = marked;
            }
        }
        Ok(())
    }

    /// Reads a catalog that an earlier request has imported.
    async fn known_params(&self, name: &CatalogName) -> Result<KnownParams, BackendError> {
        let stored = self.read(vec![keys::catalog(name)]).await?;
        let Some(mut catalog) = snapshot::record::<Catalog>(&stored, &keys::catalog(name))? else {
            return Ok(KnownParams::default());
        };
        if catalog.has_secret(Secret::is_sealed) {
            self.keys.for_comparing().await?.open(&mut catalog);
        }
        Ok(catalog.known_params())
    }
}
