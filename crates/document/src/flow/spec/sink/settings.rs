//! The interface through which a sink describes itself to the rest of Tenure.

use std::time::Duration;

use indexmap::IndexMap;

use super::{Conflicts, Database, OnConflict, Sink, Table, TableRoute, routes::RouteSelection};
use crate::{
    flow::{
        reason::Code,
        spec::{Column, Document, MAX_COLUMNS, ProblemList, Secret, Span},
    },
    sharing::Shared,
};

/// Maximum value of a sink's `linger`. Rows that are waiting exist only in the node's memory.
pub const MAX_LINGER_PERIOD: Duration = Duration::from_secs(60);

/// The additional time that a stopping flow gets for uploading its last file.
const LAST_FILE_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of one kind of sink. Guarantees, `tenure explain`, catalogs and the handling of secrets all get their
/// knowledge of a sink from this trait.
pub trait SinkSettings {
    /// Returns how the sink behaves.
    fn capabilities(&self) -> SinkCapabilities;

    /// Adds the problems of these settings, which are part of `document`.
    fn check(&self, document: &Document, problems: &mut ProblemList);

    /// Calls `visit` for each secret in the settings, with its name. Only these secrets are sealed and hidden. A test
    /// compares them with the schema, so none can be forgotten.
    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret));

    /// Returns the paths of the files that the sink uses on the node, other than secrets.
    fn files(&self) -> Vec<&str>;

    /// True if the sink collects records for minutes, and stores each batch as a file.
    fn writes_files(&self) -> bool {
        false
    }

    /// True if the sink signs its requests with the node's own AWS credentials.
    fn uses_aws_credentials(&self) -> bool {
        false
    }

    /// Returns the database that stores the flow's fence and position, if the sink is a database.
    fn database(&self) -> Option<Database> {
        None
    }

    /// Describes where the rejected records of the flow with this ID are kept.
    fn rejected_location(&self, flow: &str) -> String {
        match self.database() {
            Some(_) => "the sink's table tenure_rejected".to_owned(),
            None => format!("rejected/{flow}.ndjson in the node's data directory"),
        }
    }

    /// Returns the settings for a single table or collection, if this kind of sink has them.
    fn table(&self) -> Option<Table<'_>> {
        None
    }

    /// Returns the entry of `tables` or `collections` at `index`.
    fn route(&self, _index: usize) -> Option<TableRoute<'_>> {
        None
    }

    /// Returns a sink that writes only to the table of [`SinkSettings::route`].
    fn routed_sink(&self, _index: usize) -> Option<Sink> {
        None
    }

    /// Like [`SinkSettings::columns_mut`], for the table of [`SinkSettings::route`].
    fn routed_columns_mut(&mut self, _index: usize) -> Option<&mut Shared<IndexMap<String, Column>>> {
        None
    }

    /// Returns the `each` and the conditions of [`SinkSettings::route`] for modification.
    fn routed_selection_mut(&mut self, _index: usize) -> Option<RouteSelection<'_>> {
        None
    }

    /// Returns how the sink handles a row whose key is already stored, as far as the document sets that.
    fn conflicts(&self) -> Conflicts<'_> {
        Conflicts::default()
    }

    /// True if the sink adds the columns that its table lacks.
    fn adds_columns(&self) -> bool {
        false
    }

    /// Returns the columns of [`SinkSettings::table`], so that flows can share one copy of them.
    fn columns_mut(&mut self) -> Option<&mut Shared<IndexMap<String, Column>>> {
        None
    }

    /// Returns how long rows may wait to be committed together, if the document sets that time.
    fn linger(&self) -> Option<Span> {
        None
    }

    /// Removes the option `linger`, if the sink has it.
    fn clear_linger(&mut self) {}

    /// Returns the reason for the sink's fencing guarantee, for `tenure explain`.
    fn fencing_reason(&self) -> &'static str;

    /// Returns the notes that `tenure explain` prints about the sink, which is part of `document`.
    fn notes(&self, document: &Document) -> Vec<String>;
}

/// How a sink behaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SinkCapabilities {
    /// Where the flow's position is kept.
    pub position: PositionStore,
    /// Whether the sink accepts a response body that is not split into records.
    pub takes_bytes: bool,
}

impl SinkCapabilities {
    /// A database, which checks the fence and stores the position in the transaction that writes the rows.
    pub const DATABASE: SinkCapabilities = SinkCapabilities { position: PositionStore::Fenced, takes_bytes: false };

    /// True if the sink rejects the writes of a former holder.
    pub fn is_fenced(self) -> bool {
        self.position == PositionStore::Fenced
    }
}

/// Where a sink keeps the flow's position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PositionStore {
    /// In the sink's fence row, which is checked and updated in the transaction that writes the data.
    Fenced,
    /// In a checkpoint in the cluster's store, which may lag behind the data.
    Checkpoint,
    /// With the reader, which sends it when it connects. The flow runs only while a reader is connected.
    Reader,
    /// The position is not kept.
    Nowhere,
}

impl Sink {
    /// Returns how the sink behaves.
    pub fn capabilities(&self) -> SinkCapabilities {
        self.settings().capabilities()
    }

    /// Returns the database that stores the flow's fence and position, or `None` if the sink is not a database.
    pub fn database(&self) -> Option<Database> {
        self.settings().database()
    }

    /// Returns the remedy for a reason of a flow that has this sink.
    pub fn remedy(&self, code: Code) -> String {
        let (general, place) = (code.about().remedy, || self.settings().rejected_location("ID"));
        match code {
            Code::BadRecords | Code::RejectedWaiting if self.database().is_none() => {
                format!("The records and their errors are in {}. Fix the flow or its feed.", place())
            }
            Code::RejectedWaiting => format!("{general} They are in {}.", place()),
            _ => general.to_owned(),
        }
    }

    /// Returns how long rows may wait to be committed together, if the document sets that time.
    pub fn linger(&self) -> Option<Duration> {
        self.settings().linger().map(|linger| linger.0)
    }

    /// Returns the sink's table or collection. Returns `None` if it has none, or has [routes](Sink::routes) instead.
    pub fn table(&self) -> Option<Table<'_>> {
        self.settings().table().filter(|_| !self.has_routes())
    }

    /// True if the sink writes to one or more tables or collections.
    pub fn has_tables(&self) -> bool {
        self.settings().table().is_some()
    }

    /// True if each of the sink's tables has `on_conflict: skip`.
    pub fn skips_conflicts(&self) -> bool {
        let skips = |conflicts: Conflicts<'_>| conflicts.on_conflict == Some(OnConflict::Skip);
        if self.has_routes() { self.routes().all(|it| skips(it.conflicts)) } else { skips(self.settings().conflicts()) }
    }

    /// True if each of the sink's tables has `on_conflict`, so that a repeated record adds no row.
    pub fn has_keys(&self) -> bool {
        let has_key = |conflicts: Conflicts<'_>| conflicts.on_conflict.is_some();
        if self.has_routes() {
            self.routes().all(|it| has_key(it.conflicts))
        } else {
            has_key(self.settings().conflicts())
        }
    }

    /// True if one of the sink's tables has `on_conflict: skip`.
    pub fn skips_any_conflicts(&self) -> bool {
        self.skips_conflicts() || self.routes().any(|it| it.conflicts.on_conflict == Some(OnConflict::Skip))
    }

    /// True if one of the sink's tables has `newer_by`, and therefore skips the records that are older than their stored
    /// rows.
    pub fn skips_older(&self) -> bool {
        self.settings().conflicts().newer_by.is_some() || self.routes().any(|it| it.conflicts.newer_by.is_some())
    }

    /// True if each of the sink's tables has `newer_by`, so that a repeated record cannot change a row.
    pub fn keeps_newest(&self) -> bool {
        self.skips_older() && self.routes().all(|it| it.conflicts.newer_by.is_some())
    }

    /// Returns how much longer than usual a stopping flow may take to store the records that it has read.
    pub fn extra_flush_time(&self) -> Duration {
        if self.settings().writes_files() { LAST_FILE_TIMEOUT } else { Duration::ZERO }
    }

    pub(in crate::flow::spec) fn check(&self, document: &Document, problems: &mut ProblemList) {
        if self.has_routes() {
            return self.check_routes(document, problems);
        }
        if let Some(linger) = self.linger().filter(|linger| *linger > MAX_LINGER_PERIOD) {
            let message = format!("{} is too long; it must be at most {}", Span(linger), Span(MAX_LINGER_PERIOD));
            problems.add(format!("sink.{}.linger", self.kind()), message);
        }
        if let Some(table) = self.table().filter(|table| table.columns.len() > MAX_COLUMNS) {
            let message = format!("has {} columns; the limit is {MAX_COLUMNS}", table.columns.len());
            return problems.add(format!("sink.{}", self.kind()), message);
        }
        self.settings().check(document, problems);
        self.table().into_iter().for_each(|table| self.settings().conflicts().check(self, table, problems));
    }
}
