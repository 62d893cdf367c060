//! One column of a flow's table, as the server describes it.

use tenure_codec::record::Cell;

use super::{
    kind::{JsonNumbers, Kind},
    session::MySqlRow,
    value,
};

#[derive(Clone)]
pub(super) struct StoredColumn {
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) is_auto_increment: bool,
    /// Whether the server makes up a value if a row has none, by `AUTO_INCREMENT` or by a default that is not constant.
    pub(super) is_generated: bool,
    /// Whether the column has a default other than NULL.
    pub(super) has_default: bool,
    /// Whether the server rejects NULL in this column.
    pub(super) is_required: bool,
    /// Whether the server may store the next ID or the current time in place of NULL.
    replaces_null: bool,
}

impl StoredColumn {
    /// Reads a row of `SHOW FULL COLUMNS`. `definition` is that of the table.
    pub(super) fn read(row: &MySqlRow, definition: &str, json_numbers: JsonNumbers) -> StoredColumn {
        let [name, sql_type, collation, nullable, default, extra] =
            [0, 1, 2, 3, 5, 6].map(|at| row.text(at).unwrap_or_default());
        let kind = match Kind::parse(&sql_type) {
            // This is how MariaDB defines a `json` column.
            _ if sql_type == "longtext" && definition.contains(&format!("(json_valid(`{name}`))")) => {
                Kind::Json(JsonNumbers::Text)
            }
            Kind::Json(_) => Kind::Json(json_numbers),
            Kind::Members { members, is_set, .. } => Kind::Members {
                members,
                is_set,
                distinguishes_emoji: ["_bin", "_0900_", "_520_", "_uca1400_"].iter().any(|it| collation.contains(it)),
            },
            kind => kind,
        };
        let is_auto_increment = extra.contains("auto_increment");
        let replaces_null = is_auto_increment || nullable == "NO" && sql_type.starts_with("timestamp");
        // MySQL marks a default that is an expression, whereas MariaDB only shows it, as in `uuid()`.
        let is_generated = is_auto_increment || extra.contains("DEFAULT_GENERATED") || default.contains('(');
        let is_required = nullable == "NO" && !replaces_null;
        let has_default = row.text(5).is_some();
        StoredColumn { name, kind, is_auto_increment, is_generated, has_default, is_required, replaces_null }
    }

    /// Appends `cell` as a value, or returns why the column cannot store it unchanged.
    pub(super) fn encode(&self, cell: Cell<'_>, empty_as_null: bool, out: &mut String) -> Result<(), String> {
        let start = out.len();
        value::encode(cell, &self.kind, empty_as_null, out)?;
        if self.replaces_null && &out[start..] == "NULL" {
            return Err(
                "the value must not be NULL; to let the server fill the column, remove it from `columns`".to_owned()
            );
        }
        Ok(())
    }
}
