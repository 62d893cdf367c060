//! Columns with an `expr`: their values are replaced by the expression's result before any other conversion.

mod functions;
#[cfg(test)]
mod tests;

use std::{borrow::Cow, collections::HashMap, fmt, mem::discriminant};

use cel::{
    ExecutionError, IdedExpr, Value,
    objects::{Key, Map},
};
use serde_json::Value as Json;
use tenure_document::{
    flow::spec::{ComputedColumn, Sink},
    sharing::Shared,
    text::is_unprintable,
};

use super::{extra_cells::ExtraCells, format::UNREADABLE, matcher::Matcher};
use crate::record::{Cell, Rows, routing::Routing};

/// Maximum size of each value that an expression is given, and of its result, in bytes.
const MAX_COMPUTED_BYTES: usize = 64 * 1024;
/// Maximum length of the library's error, which can quote a value.
const MAX_CAUSE_CHARS: usize = 200;

/// The computed columns of a flow.
#[derive(Debug, Default)]
pub(super) struct ComputedColumns(Box<[Computation]>);

struct Computation {
    name: Box<str>,
    text: Box<str>,
    tree: IdedExpr,
    /// The name and the cell of each value. The first cell is the column's own, which gets the result.
    inputs: Box<[(Box<str>, usize)]>,
    /// The cell that shows whether a row goes to the column's table, if the sink has several.
    table_flag: Option<usize>,
    /// Keeps the compiled patterns in their pool, where the functions find them.
    _patterns: Box<[Shared<Matcher>]>,
}

/// Plans are shared if this text is equal.
impl fmt::Debug for Computation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (&self.name, &self.text, &self.inputs, self.table_flag).fmt(f)
    }
}

impl ComputedColumns {
    /// Panics if an expression is invalid. Those of a checked document are valid.
    pub(super) fn of(sink: &Sink, extra: &ExtraCells) -> ComputedColumns {
        let computation = |at: usize, name: String, column: &ComputedColumn| {
            let expression = column.expression().expect("the document has been checked");
            let routing = Routing::of(sink);
            let table = routing.iter().flat_map(|it| &it.tables).find(|table| table.columns().contains(&at));
            Computation {
                name: name.into(),
                text: column.expr.as_str().into(),
                inputs: column.variables().map(Box::from).zip(extra.with_column(at)).collect(),
                table_flag: table.map(|table| table.flag()),
                _patterns: expression.patterns.iter().filter_map(|pattern| Matcher::of(pattern)).collect(),
                tree: expression.tree,
            }
        };
        let columns = sink.columns().enumerate();
        ComputedColumns(
            columns.filter_map(|(at, it)| Some(computation(at, it.label(), it.column.computed()?))).collect(),
        )
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// True if the column at `at` has an expression, and the last row has a value for it.
    pub(super) fn has_result(&self, at: usize, rows: &Rows) -> bool {
        self.0.iter().any(|column| column.inputs[0].1 == at) && !rows.is_last_absent(at)
    }

    /// Computes the columns of the last row, which must include the extra cells.
    #[inline(never)]
    pub(super) fn rewrite(&self, rows: &mut Rows) -> Result<(), String> {
        for column in &self.0 {
            if column.table_flag.is_none_or(|flag| rows.last_cell(flag) == Cell::Bool(true)) {
                let failed = |cause| format!("{UNREADABLE}the `expr` of column {} has failed: {cause}", column.name);
                column.rewrite(rows).map_err(failed)?;
            }
        }
        Ok(())
    }
}

impl Computation {
    fn rewrite(&self, rows: &mut Rows) -> Result<(), String> {
        let given = |(name, at): &(Box<str>, usize)| value_of(name, rows.last_cell(*at));
        let values = self.inputs.iter().map(given).collect::<Result<Vec<_>, _>>()?;
        let names = self.inputs.iter().map(|(name, _)| &**name);
        let result = functions::evaluate(&self.tree, names.zip(&values)).map_err(|error| describe(&error))?;
        // A value that is returned unchanged keeps its text, and thereby the digits that a double lacks.
        let is_result = |value: &Value| discriminant(value) == discriminant(&result) && *value == result;
        let unchanged = values.iter().position(is_result).map(|input| rows.last_cell(self.inputs[input].1));
        let text: Cow<'_, str> = match (&result, unchanged) {
            (Value::String(text), _) => text.as_str().into(),
            (_, Some(Cell::Number(text) | Cell::Json(text))) => text.to_owned().into(),
            (Value::Float(number), _) if number.is_finite() => number.to_string().into(),
            (other, _) => json_of(other)?.to_string().into(),
        };
        if text.len() > MAX_COMPUTED_BYTES {
            return Err(format!("its result has more than {MAX_COMPUTED_BYTES} bytes"));
        }
        let cell = match result {
            // The field stays absent, so that a merge keeps the stored value.
            Value::Null if self.inputs.iter().all(|(_, at)| rows.is_last_absent(*at)) => return Ok(()),
            Value::Null => Cell::Null,
            Value::Bool(value) => Cell::Bool(value),
            Value::Int(_) | Value::UInt(_) | Value::Float(_) => Cell::Number(&text),
            Value::String(_) => Cell::Text(&text),
            _ => Cell::Json(&text),
        };
        rows.set(self.inputs[0].1, cell);
        Ok(())
    }
}

fn value_of(name: &str, cell: Cell<'_>) -> Result<Value, String> {
    match cell {
        Cell::Null => Ok(Value::Null),
        Cell::Bool(value) => Ok(Value::Bool(value)),
        Cell::Number(text) | Cell::Text(text) | Cell::Json(text) if text.len() > MAX_COMPUTED_BYTES => {
            Err(format!("`{name}` has more than {MAX_COMPUTED_BYTES} bytes"))
        }
        Cell::Number(text) => Ok(number_of(text)),
        Cell::Text(text) => Ok(text.into()),
        Cell::Json(text) => {
            serde_json::from_str(text).map(from_json).map_err(|error| format!("`{name}` cannot be read: {error}"))
        }
    }
}

fn number_of(text: &str) -> Value {
    let integer = text.parse().map(Value::Int).or_else(|_| text.parse().map(Value::UInt));
    // As a double, a larger integer would silently lose digits.
    let is_whole = !text.contains(['.', 'e', 'E']);
    integer.unwrap_or_else(|_| if is_whole { text.into() } else { Value::Float(text.parse().unwrap_or(f64::NAN)) })
}

fn from_json(json: Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Bool(value),
        Json::Number(number) => number_of(&number.to_string()),
        Json::String(text) => text.into(),
        Json::Array(items) => Vec::from_iter(items.into_iter().map(from_json)).into(),
        Json::Object(members) => {
            HashMap::<String, Value>::from_iter(members.into_iter().map(|(name, json)| (name, from_json(json)))).into()
        }
    }
}

fn json_of(value: &Value) -> Result<Json, String> {
    Ok(match value {
        Value::Null => Json::Null,
        Value::Bool(value) => (*value).into(),
        Value::Int(number) => (*number).into(),
        Value::UInt(number) => (*number).into(),
        Value::Float(number) if number.is_finite() => (*number).into(),
        Value::Float(number) => return Err(format!("its result is {number}, which cannot be stored")),
        Value::String(text) => text.as_str().into(),
        Value::List(items) => Json::Array(items.iter().map(json_of).collect::<Result<_, _>>()?),
        Value::Map(Map { map }) => {
            let member = |(key, value): (&Key, _)| match key {
                Key::String(name) => Ok((name.to_string(), json_of(value)?)),
                Key::Int(_) | Key::Uint(_) | Key::Bool(_) => {
                    Err("its result has a key that is not a string".to_owned())
                }
            };
            // The order of a map is random, but two nodes must compute the same row.
            let mut members = map.iter().map(member).collect::<Result<Vec<_>, String>>()?;
            members.sort_by(|one, other| one.0.cmp(&other.0));
            Json::from_iter(members)
        }
        _ => return Err("its result is not a string, a number, a boolean, a list, a map or null".to_owned()),
    })
}

fn describe(error: &ExecutionError) -> String {
    let printable = |it| if is_unprintable(it) { ' ' } else { it };
    let cause = String::from_iter(error.to_string().chars().take(MAX_CAUSE_CHARS).map(printable));
    match error {
        ExecutionError::NoSuchOverload(_) | ExecutionError::UnsupportedBinaryOperator(..) => {
            format!("{cause}; test for null, and convert values with double(), int() or string()")
        }
        _ => cause,
    }
}
