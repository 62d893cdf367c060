//! The fields and the behaviour that the settings of all SQL sinks share.
//!
//! They are macros, because a shared struct would need `#[serde(flatten)]`. That attribute loses the location of an
//! error and the list of valid names, and serde does not support it together with `deny_unknown_fields`.

/// Declares the settings of a SQL sink. The caller gives the field with the database's address, the descriptions that
/// depend on the database, and any further fields.
macro_rules! sql_sink {
    (
        $(#[$sink:meta])*
        pub struct $name:ident {
            $(#[$about_address:meta])* pub $address:ident: $address_type:ty,
            $(#[$table:meta])* table,
            $(#[$columns:meta])* columns,
            $(#[$empty_as_null:meta])* empty_as_null,
            $(#[$linger:meta])* linger,
            $($further:tt)*
        }
    ) => {
        $(#[$sink])*
        #[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields)]
        pub struct $name {
            $(#[$about_address])*
            pub $address: $address_type,
            $(#[$table])*
            #[serde(default, skip_serializing_if = "String::is_empty")]
            pub table: String,
            /// Several tables, in place of `table`. A record is stored in each table whose `where` it matches, and is filtered
            /// out if it matches none. All tables are written in one transaction. At most 32 tables.
            #[serde(default, skip_serializing_if = "is_default")]
            pub tables: Box<[ListedTable]>,
            $(#[$columns])*
            #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
            pub columns: Shared<IndexMap<String, Column>>,
            /// Whether to add the `columns` that an existing table lacks. They are added as nullable columns, and never as
            /// keys. Default: `false`, which makes the flow wait until the table has all of its columns.
            #[serde(default, skip_serializing_if = "is_default")]
            pub add_columns: bool,
            /// How to handle a row whose key already exists in the table. Default: the record is rejected and kept in
            /// `tenure_rejected`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub on_conflict: Option<OnConflict>,
            /// The columns that identify a row, such as `[customer, symbol]`. They are the primary key if Tenure creates the
            /// table. An existing table needs a primary key or a unique index on exactly these columns.
            #[serde(default, skip_serializing_if = "is_default")]
            pub key: Box<[String]>,
            /// A column with a number or a time. With `on_conflict: update` or `merge`, a record is skipped if its value is lower
            /// than that of the stored row. Default: the record that arrives last wins.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub newer_by: Option<Box<str>>,
            $(#[$empty_as_null])*
            #[serde(default, skip_serializing_if = "is_default")]
            pub empty_as_null: bool,
            $(#[$linger])*
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub linger: Option<Span>,
            $($further)*
        }
    };
}

/// Implements the methods of `SinkSettings` that read the shared fields. The arguments are the sink's variant of `Sink`,
/// and the field with its address.
macro_rules! sql_sink_methods {
    ($variant:ident, $address:ident) => {
        fn capabilities(&self) -> SinkCapabilities {
            SinkCapabilities::DATABASE
        }

        fn table(&self) -> Option<Table<'_>> {
            Some(Table { name: &self.table, columns: &self.columns, empty_as_null: self.empty_as_null })
        }

        fn route(&self, index: usize) -> Option<TableRoute<'_>> {
            Some(self.tables.get(index)?.route(self.empty_as_null))
        }

        fn routed_sink(&self, index: usize) -> Option<Sink> {
            let listed = self.tables.get(index)?.clone();
            Some(Sink::$variant(Self {
                $address: self.$address.clone(),
                table: listed.table,
                tables: Box::default(),
                columns: listed.columns,
                add_columns: listed.add_columns || self.add_columns,
                on_conflict: listed.on_conflict,
                key: listed.key,
                newer_by: listed.newer_by,
                empty_as_null: listed.empty_as_null || self.empty_as_null,
                ..*self
            }))
        }

        fn routed_columns_mut(&mut self, index: usize) -> Option<&mut Shared<IndexMap<String, Column>>> {
            Some(&mut self.tables.get_mut(index)?.columns)
        }

        fn routed_selection_mut(&mut self, index: usize) -> Option<RouteSelection<'_>> {
            let entry = self.tables.get_mut(index)?;
            Some((&mut entry.each, &mut entry.only))
        }

        fn conflicts(&self) -> Conflicts<'_> {
            Conflicts { on_conflict: self.on_conflict, key: &self.key, newer_by: self.newer_by.as_deref() }
        }

        fn adds_columns(&self) -> bool {
            self.add_columns
        }

        fn columns_mut(&mut self) -> Option<&mut Shared<IndexMap<String, Column>>> {
            Some(&mut self.columns)
        }

        fn linger(&self) -> Option<Span> {
            self.linger
        }

        fn clear_linger(&mut self) {
            self.linger = None;
        }

        fn fencing_reason(&self) -> &'static str {
            FENCE_ROW_REASON
        }
    };
}

pub(super) use {sql_sink, sql_sink_methods};
