//! Recognises a flow's rows in tables that other flows may share: they have the flow's values in all parameter columns.

use tenure_document::flow::{Spec, spec::Column};

/// Returns the names, definitions and values of the parameter columns in one of the flow's tables.
pub(crate) fn param_columns<'s>(
    spec: &'s Spec,
    table: &'s str,
) -> impl Iterator<Item = (&'s str, &'s Column, &'s str)> {
    let columns = spec.sink.columns().filter(move |it| it.table.is_none_or(|name| name == table));
    let values = columns.filter_map(|it| Some((it.name, it.column, spec.params.get(it.column.param()?)?.plain()?)));
    // An empty value may be stored as NULL.
    values.filter(|(.., value)| !value.is_empty())
}

/// Returns a query that has a result if any of the flow's tables has one of its rows. The functions quote the name of a
/// table, the name of a column and a value.
pub(crate) fn exists_query(spec: &Spec, [table, column, value]: [fn(&str) -> String; 3]) -> String {
    let exists = |name| {
        let conditions =
            param_columns(spec, name).map(|(it, _, text)| format!(" AND {} = {}", column(it), value(text)));
        format!("EXISTS (SELECT 1 FROM {} WHERE 1 = 1{})", table(name), String::from_iter(conditions))
    };
    format!(
        "SELECT 1 FROM (SELECT 1 AS one) AS one WHERE {}",
        Vec::from_iter(spec.sink.table_names().map(exists)).join(" OR ")
    )
}
