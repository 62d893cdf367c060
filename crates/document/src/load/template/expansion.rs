//! Applies a catalog's `each`, which turns one row of the list into a row for each element of an array.

use std::{borrow::Cow, collections::BTreeSet};

use serde_json::value::RawValue;

use super::{
    array,
    row::{EnclosingValues, Row, in_enclosing_row},
};

const NOT_AN_OBJECT: &str = "the row is not an object with columns";

/// A catalog's `each`.
#[derive(Debug)]
pub(super) struct Each {
    pub(super) pointer: String,
    /// The columns that the catalog reads from the enclosing row, such as `^/slug`.
    enclosing_columns: BTreeSet<String>,
}

impl Each {
    /// `columns` are all the columns that the catalog refers to.
    pub(super) fn new<'c>(pointer: &str, columns: impl Iterator<Item = &'c str>) -> Each {
        let enclosing = columns.filter(|column| in_enclosing_row(column).is_some());
        Each { pointer: pointer.to_owned(), enclosing_columns: enclosing.map(str::to_owned).collect() }
    }

    /// True if the row has no column for the array, not even one that is null.
    pub(super) fn is_absent_from(&self, json: &RawValue) -> bool {
        Row::of(json).is_none_or(|row| matches!(row.find(&self.pointer), Ok(None)))
    }
}

/// The rows that one row of the list stands for. Without `each`, that is the row itself.
pub(super) struct Expansion<'r> {
    each: Option<&'r Each>,
    /// These are looked up once, because a lookup can parse the entire enclosing row.
    enclosing: EnclosingValues<'r>,
    /// If the array cannot be read, the error counts as one row.
    elements: Result<Vec<Cow<'r, RawValue>>, String>,
}

impl<'r> Expansion<'r> {
    pub(super) fn of(json: &'r RawValue, each: Option<&'r Each>) -> Expansion<'r> {
        let mut expansion =
            Expansion { each, enclosing: EnclosingValues::new(), elements: Ok(vec![Cow::Borrowed(json)]) };
        let Some(Each { pointer, enclosing_columns }) = each else { return expansion };
        let Some(row) = Row::of(json) else {
            expansion.elements = Err(NOT_AN_OBJECT.to_owned());
            return expansion;
        };
        for column in enclosing_columns {
            expansion.enclosing.extend(in_enclosing_row(column).map(|pointer| (column.as_str(), row.find(pointer))));
        }
        expansion.elements = row.find(pointer).and_then(|found| match found.filter(|json| json.get() != "null") {
            None => Ok(Vec::new()),
            Some(json) => array::parse(pointer, json)?
                .ok_or_else(|| format!("{pointer} is not an array; `each` needs an array of objects")),
        });
        expansion
    }

    pub(super) fn count(&self) -> usize {
        self.elements.as_ref().map_or(1, Vec::len)
    }

    /// Returns the row at `index`, which must be below [`Expansion::count`].
    pub(super) fn row(&self, index: usize) -> Result<Row<'_>, String> {
        let elements = self.elements.as_ref().map_err(String::clone)?;
        Ok(Row::of(&elements[index]).ok_or(NOT_AN_OBJECT)?.within(&self.enclosing))
    }

    /// Returns a row that has only the columns of the enclosing row, if there is an enclosing row.
    pub(super) fn enclosing_row(&self) -> Option<Row<'_>> {
        (!self.enclosing.is_empty()).then(|| Row::default().within(&self.enclosing))
    }

    /// Returns the total size of the values that the catalog reads from the enclosing row.
    pub(super) fn enclosing_bytes(&self) -> usize {
        self.enclosing.values().flatten().flatten().map(|json| json.get().len()).sum()
    }

    /// Names the row at `index` in errors. `number` is the number of the row in the list.
    pub(super) fn name(&self, number: usize, index: usize) -> String {
        match self.each.filter(|_| self.elements.is_ok()) {
            Some(each) => format!("row {number}, {}/{index}", each.pointer),
            None => format!("row {number}"),
        }
    }
}
