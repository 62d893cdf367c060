//! `tenure schema`: the JSON Schema of what people write, and the tables that they make.

use clap::{Args, ValueEnum};

use super::{failure::Failure, format::Format, show};
use crate::{
    api::openapi,
    config::{self, DatabaseKind},
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure schema flow > flow.schema.json
  tenure schema store postgres | psql \"$DATABASE_URL\"     makes the table of a store, if its servers may not
  # yaml-language-server: $schema=./flow.schema.json      as the first line of a YAML file, for editors";

/// Which schema.
#[derive(Args)]
pub(super) struct Schema {
    /// Of what.
    #[arg(default_value = "flow")]
    of: Of,
    /// Which database, for `store`.
    #[arg(default_value = "postgres")]
    database: DatabaseKind,
    /// The table's name, for `store`, if it is not the usual one.
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Of {
    /// A flow document.
    Flow,
    /// A catalog.
    Catalog,
    /// The HTTP API (an OpenAPI document).
    Api,
    /// The table of a store in a database: what makes it, and which rights the servers need.
    Store,
}

impl Schema {
    pub(super) fn run(&self) -> Result<(), Failure> {
        match self.of {
            Of::Flow => show::json(Format::Json, &openapi::flow_schema()),
            Of::Catalog => show::json(Format::Json, &openapi::catalog_schema()),
            Of::Api => show::json(Format::Json, &openapi::document()),
            Of::Store => show::line(config::schema(self.database, self.table.as_deref()).trim_end()),
        }
    }
}
