//! Checks for the codecs whose records are flat lists of named fields.

use super::{Codec, Position};
use crate::flow::spec::ProblemList;

/// Maximum number of field names that an error message lists.
const MAX_LISTED_FIELDS: usize = 30;

/// Returns the field that a pointer of the form `/NAME` selects.
pub fn field_name(pointer: &str) -> Option<String> {
    let name = pointer.strip_prefix('/').filter(|name| !name.contains('/'))?;
    Some(name.replace("~1", "/").replace("~0", "~"))
}

/// Explains why `pointer` selects none of the fields. `names` is empty if the names are not known in advance.
pub(super) fn missing_field(pointer: &str, names: &[String]) -> Option<String> {
    let Some(name) = field_name(pointer) else {
        return Some(
            "the fields of this codec are not nested; write /NAME, with ~1 for a slash in the name".to_owned(),
        );
    };
    (!names.is_empty() && !names.contains(&name)).then(|| {
        let listed: Vec<String> = names.iter().take(MAX_LISTED_FIELDS).map(|name| format!("{name:?}")).collect();
        let more = if names.len() > listed.len() { " and more" } else { "" };
        format!("the codec has no such field; its fields are {}{more}", listed.join(", "))
    })
}

/// Refuses the entire record where a single field is required.
pub(super) fn check_single_fields(codec: &Codec, problems: &mut ProblemList) {
    let position = codec.position();
    let pointers =
        [("position", position.map(Position::pointer)), ("position.session", position.and_then(Position::session))];
    let conditions = codec.conditions().map(|(pointer, _)| ("where", Some(pointer.as_str())));
    for (setting, _) in pointers.into_iter().chain(conditions).filter(|(_, pointer)| *pointer == Some("")) {
        problems.add(format!("codec.{}.{setting}", codec.kind()), "\"\" is the whole record; name a field, as in /seq");
    }
}
