//! Reads a catalog once, and turns the rows of its source into flow documents with sealed secrets.

use std::{sync::Arc, time::Duration};

use tenure_control::catalog::Listing;
use tenure_document::{
    catalog::{CatalogDocument, RowFormat},
    flow::{
        Document,
        spec::{HasSecrets, Secret},
    },
};
use tenure_pipeline::{row_reader::RowReader, world::World};
use tenure_system::keyring::Keyring;

use crate::documents::Template;

/// Timeout for reading all rows from a catalog's source.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of rows and flows to process before yielding, so that flows on the same thread can run. Processing a hundred
/// thousand rows takes seconds.
const STEPS_PER_YIELD: usize = 1000;
/// Maximum total size of one catalog's flow documents, as JSON. With a large template, even a few rows can exceed it.
const MAX_FLOW_BYTES: usize = 160 * 1024 * 1024;

/// Reads catalogs.
#[derive(Clone)]
pub struct Lister {
    /// The clock.
    pub world: Arc<dyn World>,
    /// Reads rows from catalog sources.
    pub rows: Arc<dyn RowReader>,
}

impl Lister {
    /// Reads all of the catalog's rows, or returns the reason why that failed.
    pub(super) async fn list(&self, mut catalog: CatalogDocument, keyring: &Keyring) -> Result<Listing, String> {
        keyring.open(&mut catalog);
        if catalog.has_secret(Secret::is_sealed) {
            return Err("this cluster's keys cannot decrypt the catalog's secrets; apply the catalog again".to_owned());
        }
        let template = Template::new(&catalog).map_err(|problems| problems[0].to_string())?;
        let read = self.world.timeout(READ_TIMEOUT, self.rows.read(&catalog.from)).await;
        let rows = read.ok_or_else(|| format!("timed out after {READ_TIMEOUT:?} reading the catalog's rows"))??;
        template.check_list(&rows)?;
        let (mut listing, format) = (Listing::default(), rows.format);
        listing.notices = template.notices(rows.rows());
        let (mut progress, was_wrong) = (ListProgress::default(), format == Some(RowFormat::Yaml));
        for (row, number) in rows.into_iter().zip(1..) {
            let mut former = template.former_flow(&row, format);
            former.iter_mut().try_for_each(|document| progress.seal(document, keyring))?;
            for mut flow in template.fill(number, &row) {
                flow.iter_mut().try_for_each(|document| progress.seal(document, keyring))?;
                former.take().into_iter().for_each(|former| listing.add_former(former, Some(&flow), was_wrong));
                listing.add(flow);
                progress.step(&*self.world).await;
            }
            former.into_iter().for_each(|former| listing.add_former(former, None, was_wrong));
            progress.step(&*self.world).await;
        }
        Ok(listing)
    }
}

/// The work done so far on one read of a list.
#[derive(Default)]
struct ListProgress {
    steps: usize,
    /// The total size of the flow documents, as JSON.
    bytes: usize,
}

impl ListProgress {
    /// Seals a document's secrets. Fails if the documents are now too large.
    fn seal(&mut self, document: &mut Document, keyring: &Keyring) -> Result<(), String> {
        keyring.seal(document);
        self.bytes += serde_json::to_vec(document).map_or(0, |json| json.len());
        if self.bytes > MAX_FLOW_BYTES {
            let most = MAX_FLOW_BYTES >> 20;
            return Err(format!(
                "the flow documents for this catalog exceed {most} MiB; shorten the template, or split the rows \
                 between several catalogs"
            ));
        }
        Ok(())
    }

    async fn step(&mut self, world: &dyn World) {
        self.steps += 1;
        if self.steps.is_multiple_of(STEPS_PER_YIELD) {
            world.sleep(Duration::from_millis(1)).await;
        }
    }
}
