//! `tenure schema`: prints the JSON Schema of documents, the OpenAPI description, or the definition of Tenure's own
//! tables.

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
    tenure schema store postgres | psql \"$DATABASE_URL\"

  Create Tenure's tables in a sink, for a role that lacks the privilege to create them:
    tenure schema sink postgres --role tenure | psql \"$DATABASE_URL\"";

/// The arguments of `tenure schema`.
#[derive(Args)]
pub(super) struct Schema {
    /// The schema to print.
    #[arg(default_value = "flow")]
    of: SchemaKind,
    /// The kind of database, for `store` and `sink`.
    #[arg(default_value = "postgres")]
    database: DatabaseKind,
    /// The name of the store's table, for `store`, if it is not the default.
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// The role in the sink's URL, for `sink`.
    #[arg(long, value_name = "NAME", default_value = "tenure")]
    role: String,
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
    /// The definitions of Tenure's own tables in a sink, and the privileges that flows need on them.
    Sink,
}

impl Schema {
    pub(super) fn run(&self) -> Result<(), Failure> {
        match self.of {
            SchemaKind::Flow => show::json(Format::Json, &openapi::flow_schema()),
            SchemaKind::Catalog => show::json(Format::Json, &openapi::catalog_schema()),
            SchemaKind::Api => show::json(Format::Json, &openapi::document()),
            SchemaKind::Store => show::line(tenure_config::schema(self.database, self.table.as_deref()).trim_end()),
            SchemaKind::Sink if self.database == DatabaseKind::Postgres => {
                show::line(tenure_sinks::postgres::schema(&self.role).trim_end())
            }
            SchemaKind::Sink => Err(Failure::Usage("DynamoDB is not a sink; use `tenure schema sink postgres`".into())),
        }
    }
}
