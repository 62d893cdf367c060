//! Lists the values of a JSON record with their pointers.

use serde_json::value::RawValue;
use tenure_document::list::{elements, members};

/// Maximum number of values that are examined in one record.
const MAX_VALUES: usize = 500;
/// Objects are split into fields down to this depth. A deeper object is one JSON value.
const MAX_DEPTH: usize = 3;
/// Maximum length of a field's JSON pointer, in bytes.
const MAX_POINTER_BYTES: usize = 200;

/// Returns the pointer and the JSON of each value in a record, in the order in which they are written. An object
/// precedes its members.
pub(super) fn values_of(record: &RawValue) -> Vec<(String, &str)> {
    fn add<'r>(pointer: String, value: &'r RawValue, depth: usize, all: &mut Vec<(String, &'r str)>) {
        if all.len() == MAX_VALUES || pointer.len() > MAX_POINTER_BYTES {
            return;
        }
        let mut children: Vec<(String, &RawValue)> = match value.get().as_bytes().first() {
            Some(b'{') if depth < MAX_DEPTH => members(value).into_iter().flatten().collect(),
            Some(b'[') if depth == 0 => {
                let items = elements(value.get(), MAX_VALUES).into_iter().flatten();
                items.enumerate().map(|(at, item)| (at.to_string(), item)).collect()
            }
            _ => Vec::new(),
        };
        if depth > 0 {
            all.push((pointer.clone(), value.get()));
        }
        // The children are slices of the record's text, so their addresses give their order.
        children.sort_by_key(|(_, child)| child.get().as_ptr());
        for (name, child) in children {
            add(format!("{pointer}/{}", escaped(&name)), child, depth + 1, all);
        }
    }
    let mut all = Vec::new();
    add(String::new(), record, 0, &mut all);
    all
}

/// Returns a name as a part of a JSON pointer.
pub(super) fn escaped(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

/// True if `pointer` leads to a part of the value at `parent`.
pub(super) fn is_within(pointer: &str, parent: &str) -> bool {
    pointer.strip_prefix(parent).is_some_and(|rest| rest.starts_with('/'))
}
