//! Reads a catalog once, and turns the rows of its source into flow documents with sealed secrets.

use std::{sync::Arc, time::Duration};

use tenure_control::catalog::Listing;
use tenure_document::{
    catalog::{CatalogDocument, RowFormat},
    flow::spec::{HasSecrets, Secret},
};
use tenure_pipeline::{row_reader::RowReader, world::World};
use tenure_system::keyring::Keyring;

use crate::documents::Template;

/// Timeout for reading all rows from a catalog's source.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of rows to process before yielding, so that flows on the same thread can run. Processing a hundred thousand
/// rows takes seconds.
const ROWS_PER_YIELD: usize = 500;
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
        if let Some(column) = template.unknown_column(rows.rows()) {
            let hint = if rows.format == Some(RowFormat::Csv) { "; the first line must name the columns" } else { "" };
            return Err(format!("no row has the column {column}, which `where` refers to{hint}"));
        }
        let (mut listing, format, mut bytes) = (Listing::default(), rows.format, 0);
        listing.notices = template.notices(rows.rows());
        for (row, number) in rows.into_iter().zip(1..) {
            let mut flow = template.fill(number, &row);
            let mut former = template.former_flow(&row, format);
            for document in flow.iter_mut().flatten().chain(&mut former) {
                keyring.seal(document);
                bytes += serde_json::to_vec(document).map_or(0, |json| json.len());
            }
            if bytes > MAX_FLOW_BYTES {
                let most = MAX_FLOW_BYTES >> 20;
                return Err(format!(
                    "the flow documents for this catalog exceed {most} MiB; shorten the template, or split \
                     the rows between several catalogs"
                ));
            }
            if let Some(former) = former {
                listing.add_former(former, flow.as_ref(), format == Some(RowFormat::Yaml));
            }
            flow.into_iter().for_each(|flow| listing.add(flow));
            if number % ROWS_PER_YIELD == 0 {
                self.world.sleep(Duration::from_millis(1)).await;
            }
        }
        Ok(listing)
    }
}
