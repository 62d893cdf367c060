//! Columns whose value is the result of an expression.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{EpochUnit, Expression};
use crate::{
    flow::spec::{Document, ProblemList, is_default},
    parse_error::ParseError,
};

/// The name under which an expression sees the value at its column's `at`.
const VALUE_VARIABLE: &str = "value";
/// Maximum number of entries in a column's `with`.
const MAX_FURTHER_VALUES: usize = 8;

/// A column that stores the result of an expression.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ComputedColumn {
    /// A JSON pointer to the value that the expression sees as `value`.
    pub at: String,
    /// An expression in the Common Expression Language (CEL), such as `value == 'unavailable' ? null : value`. A record
    /// for which the expression fails is rejected.
    pub expr: String,
    /// Further values for the expression, as names with JSON pointers, such as `{ quantity: /qty }`. At most 8.
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub with: BTreeMap<String, String>,
    /// The column's type if Tenure creates the table or adds the column. Default: as for a column without `expr`.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
    /// Converts the result from a Unix time in this unit to a timestamp. Default: the result is stored as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<EpochUnit>,
    /// Whether to round a value that is more precise than the column, instead of rejecting the record. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub round: bool,
}

impl ComputedColumn {
    /// Returns the names of the values that the expression sees, in the order of the column's pointers.
    pub fn variables(&self) -> impl Iterator<Item = &str> {
        std::iter::once(VALUE_VARIABLE).chain(self.with.keys().map(String::as_str))
    }

    /// Parses the expression.
    ///
    /// # Errors
    /// Says what is wrong with the expression.
    pub fn expression(&self) -> Result<Expression, ParseError> {
        Expression::parse(&self.expr, &Vec::from_iter(self.variables())).map_err(ParseError)
    }

    pub(super) fn check(&self, document: &Document, path: &str, problems: &mut ProblemList) {
        if self.with.len() > MAX_FURTHER_VALUES {
            return problems.add(format!("{path}.with"), format!("has more than {MAX_FURTHER_VALUES} entries"));
        }
        for (name, place) in &self.with {
            if name == VALUE_VARIABLE || !Expression::is_variable_name(name) {
                let rule = "use letters, digits and '_', start with a letter, and avoid `value` and the words of CEL";
                problems.add(format!("{path}.with"), format!("{name:?} cannot be the name of a value: {rule}"));
            } else {
                document.codec.check_place(&format!("{path}.with.{name}"), place, problems);
            }
        }
        if let Err(problem) = self.expression() {
            problems.add(format!("{path}.expr"), problem.0);
        }
    }
}
