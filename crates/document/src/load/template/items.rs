//! Converts a row's value to the items of a parameter that is a list.

use std::borrow::Cow;

use serde_json::value::RawValue;

use super::{array, row::Cell};
use crate::flow::spec::ParamItem;

/// Returns the items for the value of `column`. A value that is not an array is one item.
pub(super) fn parse(column: &str, json: &RawValue, is_lowered: bool) -> Result<Vec<ParamItem>, String> {
    let item = |json: &Cow<'_, RawValue>| {
        if json.get().starts_with(['{', '[', 'n']) {
            return Err(format!("{column} must be an array of strings or numbers"));
        }
        let text = Cell::of(column, json)?.map(|cell| cell.text).unwrap_or_default();
        match text.parse().ok().filter(|_| !json.get().starts_with('"')) {
            Some(number) => Ok(ParamItem::Integer(number)),
            None => Ok(ParamItem::text(&if is_lowered { text.to_lowercase() } else { text })?),
        }
    };
    array::parse(column, json)?.unwrap_or_else(|| vec![Cow::Borrowed(json)]).iter().map(item).collect()
}
