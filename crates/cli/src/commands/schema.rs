//! `tenure schema`: prints the JSON Schema of documents, the OpenAPI description, or the definition of the store's
//! table.

use clap::{Args, ValueEnum};
use tenure_api::openapi;
use tenure_config::DatabaseKind;

use super::{failure::Failure, format::Format, show};

pub(super) const EXAMPLES: &str = "\
Examples:
  Save the schema of flow documents:
    tenure schema flow > flow.schema.json

  To have an editor use it, add this as the first line of a YAML file:
    # yaml-language-server: $schema=./flow.schema.json

  Create the store's table in advance, if the servers lack the privilege to create it:
    tenure schema store postgres | psql \"$DATABASE_URL\"";

/// The arguments of `tenure schema`.
#[derive(Args)]
pub(super) struct Schema {
    /// The schema to print.
    #[arg(default_value = "flow")]
    of: SchemaKind,
    /// The kind of database, for `store`.
    #[arg(default_value = "postgres")]
    database: DatabaseKind,
    /// The name of the store's table, for `store`, if it is not the default.
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum SchemaKind {
    /// The JSON Schema of a flow document.
    Flow,
    /// The JSON Schema of a catalog document.
    Catalog,
    /// The OpenAPI description of the HTTP API.
    Api,
    /// The definition of the store's table in a database, and the privileges that servers need on it.
    Store,
}

impl Schema {
    pub(super) fn run(&self) -> Result<(), Failure> {
        match self.of {
            SchemaKind::Flow => show::json(Format::Json, &openapi::flow_schema()),
            SchemaKind::Catalog => show::json(Format::Json, &openapi::catalog_schema()),
            SchemaKind::Api => show::json(Format::Json, &openapi::document()),
            SchemaKind::Store => show::line(tenure_config::schema(self.database, self.table.as_deref()).trim_end()),
        }
    }
}
