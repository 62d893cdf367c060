//! Reads a catalog once, and turns the rows of its source into flow documents with sealed secrets.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use regex::Regex;
use serde::Serialize;
use serde_json::value::RawValue;
use tenure_connector::{row_reader::RowReader, world::World};
use tenure_control::{
    catalog::{Listing, split::divide},
    cluster_state::ClusterState,
};
use tenure_document::{
    catalog::{CatalogDocument, ListError, ListSplit, RowFormat},
    flow::{
        Document,
        spec::{HasSecrets, Param, Secret},
    },
    list::{MAX_LIST_ROWS, RowList},
    load::Template,
};
use tenure_system::keyring::Keyring;

/// Timeout for reading all rows from a catalog's source.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of rows and flows to process before yielding, so that flows on the same thread can run. Processing a hundred
/// thousand rows takes seconds.
const STEPS_PER_YIELD: usize = 1000;
/// Maximum total size of one catalog's flow documents, as JSON. With a large template, even a few rows can exceed it.
const MAX_FLOW_BYTES: usize = 160 * 1024 * 1024;

/// Maximum number of flows in the trial of one row, because each opens a connection.
const MAX_TRIED_FLOWS: usize = 16;

/// Reads catalogs.
#[derive(Clone)]
pub struct Lister {
    /// The clock.
    pub world: Arc<dyn World>,
    /// Reads rows from catalog sources.
    pub rows: Arc<dyn RowReader>,
}

impl Lister {
    /// Reads all of the catalog's rows, or returns the reason why that failed. With `keeps_plain`, only the secrets
    /// that the catalog declares are sealed.
    pub(super) async fn list(
        &self,
        mut catalog: CatalogDocument,
        keyring: &Keyring,
        keeps_plain: bool,
    ) -> Result<Listing, ListError> {
        let template = opened_template(&mut catalog, keyring)?;
        let template = if keeps_plain { template.without_marks() } else { template };
        let read = self.world.timeout(READ_TIMEOUT, self.rows.read(&catalog.from)).await;
        let rows = read.ok_or_else(|| format!("timed out after {READ_TIMEOUT:?} reading the catalog's rows"))??;
        template.check_list(&rows)?;
        let mut listing = Listing::default();
        listing.split.clone_from(&catalog.split);
        listing.notices = template.notices(rows.rows());
        listing.may_be_misread = may_be_misread(&rows);
        let mut progress = ListProgress::default();
        for (row, number) in rows.into_iter().zip(1..) {
            let mut enclosing_bytes = None;
            for mut flow in template.fill(number, &row) {
                if let Ok(document) = &mut flow {
                    progress.seal(document, keyring)?;
                    catalog.split.iter().try_for_each(|split| progress.count_parts(split, document))?;
                } else {
                    progress.count_bad_row(*enclosing_bytes.get_or_insert_with(|| template.enclosing_bytes(&row)))?;
                }
                listing.add(flow);
                progress.step(&*self.world).await;
            }
            progress.step(&*self.world).await;
        }
        Ok(listing)
    }
}

/// True if release 0.2.0 may have stored other flows for these rows. It read `2.0` in CSV as text, `007` and `True` in
/// YAML as a number and a boolean, and `${lower(key)}` as the name of a column.
fn may_be_misread(list: &RowList) -> bool {
    static PATTERNS: LazyLock<[Regex; 3]> = LazyLock::new(|| {
        let yaml =
            r#""([-+]?(0[xob][0-9a-fA-F_]+|[0-9_]*\.?[0-9][0-9_]*\.?([eE][-+]?[0-9]+)?)|True|TRUE|False|FALSE)""#;
        [r"[0-9]\.0+[,}]", yaml, r#""(lower|LOWER)\("#].map(|pattern| Regex::new(pattern).expect("a valid pattern"))
    });
    let [in_csv, in_yaml, lower] = &*PATTERNS;
    let has = |pattern: &Regex| list.rows().iter().any(|row| pattern.is_match(row.get()));
    has(lower)
        || match list.format {
            Some(RowFormat::Csv) => has(in_csv),
            Some(RowFormat::Yaml) => has(in_yaml),
            Some(RowFormat::Json | RowFormat::Ndjson) | None => false,
        }
}

/// Decrypts the catalog's secrets, and parses its template.
fn opened_template(catalog: &mut CatalogDocument, keyring: &Keyring) -> Result<Template, String> {
    keyring.open(catalog);
    if catalog.has_secret(Secret::is_sealed) {
        return Err("this cluster's keys cannot decrypt the catalog's secrets; apply the catalog again".to_owned());
    }
    Template::new(catalog).map_err(|problems| problems[0].to_string())
}

/// Returns the flows of one row for a trial, or the reason why the row is bad. Their secrets are not sealed.
pub(super) fn flows_of_row(
    mut catalog: CatalogDocument,
    row: &RawValue,
    keyring: &Keyring,
) -> Result<Vec<Document>, String> {
    let (template, mut flows) = (opened_template(&mut catalog, keyring)?, Vec::new());
    for flow in template.fill(1, row) {
        let parts = flow.and_then(|flow| match &catalog.split {
            Some(split) => divide(split, flow, &ClusterState::default()),
            None => Ok(vec![flow]),
        });
        flows.extend(parts.map_err(|bad| bad.why)?);
        if flows.len() > MAX_TRIED_FLOWS {
            return Err(format!("the row makes more than {MAX_TRIED_FLOWS} flows; try a row with fewer feeds"));
        }
    }
    if flows.is_empty() {
        return Err("the row makes no flow; check the catalog's `where` and `each`".to_owned());
    }
    Ok(flows)
}

/// The work done so far on one read of a list.
#[derive(Default)]
struct ListProgress {
    steps: usize,
    /// The total size of the flow documents, as JSON.
    bytes: usize,
    /// The number of flows that `split` makes.
    parts: usize,
    /// The total size of the values that bad rows have read from their enclosing rows.
    bad_row_bytes: usize,
}

impl ListProgress {
    /// Seals a document's secrets. Fails if the documents are now too large.
    fn seal(&mut self, document: &mut Document, keyring: &Keyring) -> Result<(), String> {
        keyring.seal(document);
        self.count_bytes(json_len(&*document))
    }

    /// Counts the flows that a row's list needs, before any of them is built. Fails if they are too many or too large.
    fn count_parts(&mut self, split: &ListSplit, row: &Document) -> Result<(), String> {
        let items = row.params.get(&split.param).and_then(Param::items).unwrap_or_default();
        let parts = items.len().div_ceil(split.max.max(1) as usize).max(1);
        self.parts += parts;
        if self.parts > MAX_LIST_ROWS {
            return Err(format!("`split` makes more than {MAX_LIST_ROWS} flows; raise `max`, or use several catalogs"));
        }
        self.count_bytes((parts - 1) * json_len(row).saturating_sub(json_len(&items)))
    }

    /// Limits the work on bad rows, which have no documents to count. With `each`, every element reads the values of its
    /// enclosing row again, so the time would otherwise be quadratic in the size of that row.
    fn count_bad_row(&mut self, enclosing_bytes: usize) -> Result<(), String> {
        self.bad_row_bytes += enclosing_bytes;
        if self.bad_row_bytes > MAX_FLOW_BYTES {
            let most = MAX_FLOW_BYTES >> 20;
            return Err(format!(
                "the bad rows of this catalog repeat more than {most} MiB of `^/` values; correct the elements of \
                 `each`, or shorten those values"
            ));
        }
        Ok(())
    }

    fn count_bytes(&mut self, bytes: usize) -> Result<(), String> {
        self.bytes += bytes;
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

fn json_len(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_list_is_rejected_if_its_bad_rows_repeat_a_large_enclosing_value() {
        let mut progress = ListProgress::default();
        let (rows, why) = (1..10_000).find_map(|rows| Some((rows, progress.count_bad_row(1 << 20).err()?))).unwrap();
        assert!(rows == 161 && why.contains("more than 160 MiB"), "{rows}: {why}");
    }

    #[test]
    fn only_a_list_with_a_value_that_release_0_2_0_read_differently_may_be_misread() {
        use RowFormat::{Csv, Json, Yaml};
        for (text, format, expected) in [
            ("- id: 007", Yaml, true),
            ("- id: 0x1f", Yaml, true),
            ("- id: 1.10", Yaml, true),
            ("- { id: 7, on: True }", Yaml, true),
            ("- { id: 7, host: 10.0.0.1, on: true, key: 7a }", Yaml, false),
            ("id,n\n101.0,a", Csv, true),
            ("id,host,price\n007,10.0.0.0,1.05", Csv, false),
            (r#"[{"id": 101.0, "n": "007"}]"#, Json, false),
            (r#"[{"lower(key)": "a"}]"#, Json, true),
        ] {
            let list = tenure_document::list::text::parse(text.as_bytes(), format, "", "").unwrap();
            assert_eq!(may_be_misread(&list), expected, "{text}");
        }
    }

    #[test]
    fn a_list_is_rejected_before_split_makes_too_many_or_too_large_flows() {
        let rows_until_error = |label_bytes: usize| {
            let row: Document = serde_json::from_value(json!({
                "id": "a", "labels": { "l": "x".repeat(label_bytes) }, "params": { "s": Vec::from_iter(0..10_000) },
                "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": { "stdout": {} },
            }))
            .unwrap();
            let (mut progress, split) = (ListProgress::default(), ListSplit { param: "s".to_owned(), max: 1 });
            (1..20).find_map(|rows| Some((rows, progress.count_parts(&split, &row).err()?))).unwrap()
        };
        assert!(matches!(rows_until_error(1), (11, why) if why.contains("more than 100000 flows")));
        assert!(matches!(rows_until_error(20_000), (1, why) if why.contains("exceed 160 MiB")));
    }
}
