//! Reads the unique indexes of users' tables from the system catalog, which needs no privilege on the tables.

use tokio_postgres::Row;

use super::session::Session;
use crate::repeat_key::{IndexFlaw, UniqueIndex};

/// The query for the unique indexes of the table `$1`. It also lists deferrable exclusion constraints, because they
/// prevent `ON CONFLICT DO NOTHING` too. The index of a partitioned table is valid once every partition has it.
const QUERY: &str = "SELECT ARRAY(SELECT a.attname::text FROM unnest(i.indkey) WITH ORDINALITY AS k(attribute, at)
                   JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attribute
                  WHERE k.at <= i.indnkeyatts ORDER BY k.at),
           NOT i.indimmediate, i.indexprs IS NOT NULL, NOT i.indisvalid, i.indpred IS NOT NULL
      FROM pg_index i WHERE i.indrelid = to_regclass($1) AND (i.indisunique OR NOT i.indimmediate)
     ORDER BY i.indexrelid";

/// The flaws that [`QUERY`] reports after an index's columns.
const FLAWS: [IndexFlaw; 4] = [IndexFlaw::Deferrable, IndexFlaw::Expression, IndexFlaw::Invalid, IndexFlaw::Partial];

/// Returns the unique indexes of each table. The names must be quoted.
pub(super) async fn read(session: &Session, tables: &[&str]) -> Result<Vec<Vec<UniqueIndex>>, tokio_postgres::Error> {
    let found = session.query_each(QUERY, tables).await?;
    Ok(found.iter().map(|rows| rows.iter().map(index).collect()).collect())
}

fn index(row: &Row) -> UniqueIndex {
    let flaw = (0..FLAWS.len()).find(|at| row.get::<_, bool>(at + 1)).map(|at| FLAWS[at]);
    UniqueIndex { columns: row.get(0), flaw }
}
