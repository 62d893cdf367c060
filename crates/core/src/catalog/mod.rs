//! A catalog: a list of feeds that is read from where it already is, and one template that makes a flow of each row.
//!
//! ```text
//!   source --rows--> template --Listing--> Survey --> Reconciler --CatalogCommit--> flow records
//!                                       (what differs)  (removals, waves)
//! ```
//!
//! A source may answer wrongly, so nothing that it says is carried out on all flows at once.

mod document;
mod fields;
mod listing;
mod placeholder;
pub mod reconciler;
mod record;
mod removals;
mod status;
mod survey;
mod template;
mod waves;

pub use document::{
    CatalogDocument, DynamoDbRows, ExecRows, FileRows, HttpRows, MongoDbRows, Percent, PostgresRows, RemovalPolicy,
    RowFormat, RowSource,
};
pub use fields::ChangedFields;
pub use listing::{BadRow, Listing};
pub use placeholder::TemplatePiece;
pub use record::{Catalog, CatalogSync, ListDigest, Owner, Wave};
pub use status::{CatalogStatus, HeldFlows};
pub use survey::Survey;
pub use template::TemplateValue;
pub use waves::Activity;

/// So many bad rows, removals or failures are never too many, however short the list is.
const FEW: usize = 3;
