//! The `each` setting, which splits a message into records, and the pointers that reach beyond a record.

use std::fmt;

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{
        self, MapAccess, SeqAccess, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};

use crate::flow::spec::{ProblemList, check::check_pointer};

/// Maximum number of steps in one `each`.
pub const MAX_EACH_STEPS: usize = 8;

/// Selects the records of a message.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Each {
    /// A JSON pointer to an array, such as `/items`.
    Pointer(String),
    /// At most 8 steps, such as `[/data, /gps]`. Each step starts at an element that the previous step has selected.
    Steps(Box<[EachStep]>),
}

/// One step of `each`.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum EachStep {
    /// A JSON pointer to an array. The step selects its elements.
    Elements(String),
    /// The step selects the values of an object's members.
    Members(MembersStep),
}

/// A step that walks an object.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MembersStep {
    /// A JSON pointer to the object. The pointer `{key}` gives the name of the current member.
    pub members: String,
}

/// A step, in whichever form the document has it.
#[derive(Clone, Copy, Debug)]
pub struct StepRef<'e> {
    /// The JSON pointer to the array or the object.
    pub pointer: &'e str,
    /// Whether the step walks an object.
    pub is_members: bool,
}

impl Each {
    /// Iterates over the steps, starting at the message.
    pub fn steps(&self) -> impl Iterator<Item = StepRef<'_>> + Clone {
        let (single, list) = match self {
            Each::Pointer(pointer) => (Some(StepRef { pointer, is_members: false }), &[][..]),
            Each::Steps(steps) => (None, &steps[..]),
        };
        single.into_iter().chain(list.iter().map(|step| match step {
            EachStep::Elements(pointer) => StepRef { pointer, is_members: false },
            EachStep::Members(step) => StepRef { pointer: &step.members, is_members: true },
        }))
    }

    /// Returns the steps of `outer`, followed by these.
    pub(super) fn within(&self, outer: Option<&Each>) -> Each {
        let step = |StepRef { pointer, is_members }| match is_members {
            true => EachStep::Members(MembersStep { members: pointer.to_owned() }),
            false => EachStep::Elements(pointer.to_owned()),
        };
        Each::Steps(outer.into_iter().chain([self]).flat_map(Each::steps).map(step).collect())
    }

    pub(in crate::flow::spec) fn check(&self, path: &str, problems: &mut ProblemList) {
        match self.steps().count() {
            0 => problems.add(path, "is an empty list; add a step such as /items, or remove `each`"),
            1..=MAX_EACH_STEPS => self.steps().for_each(|step| check_pointer(path, step.pointer, problems)),
            count => problems.add(path, format!("has {count} steps; the limit is {MAX_EACH_STEPS}")),
        }
    }
}

/// A pointer of a column or a condition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place<'p> {
    /// The number of steps to go back from the record, or `None` for the message.
    pub up: Option<usize>,
    /// What the pointer selects there.
    pub value: PlaceValue<'p>,
}

/// What a [`Place`] selects in an element.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlaceValue<'p> {
    /// The value at this JSON pointer.
    At(&'p str),
    /// The element's name in its object.
    Key,
    /// The element's index in its array or object.
    Index,
    /// A value of an array that has one element for each record.
    Parallel {
        /// The JSON pointer to that array.
        array: &'p str,
        /// The JSON pointer within the array's element.
        rest: &'p str,
    },
}

impl<'p> Place<'p> {
    /// Splits a pointer, without validating its parts.
    pub fn parse(place: &'p str) -> Place<'p> {
        let is_boundary = |rest: &&str| rest.is_empty() || rest.starts_with('/');
        let (mut up, mut rest) = (Some(0), place);
        if let Some(pointer) = place.strip_prefix('^') {
            (up, rest) = (None, pointer);
        } else if let Some(pointer) = place.strip_prefix("..").filter(is_boundary) {
            (up, rest) = (Some(1), pointer);
            while let Some(pointer) = rest.strip_prefix("/..").filter(is_boundary) {
                (up, rest) = (up.map(|steps| steps + 1), pointer);
            }
        }
        let value = match (up, rest) {
            (Some(0), "{key}") | (Some(1..), "/{key}") => PlaceValue::Key,
            (Some(0), "{index}") | (Some(1..), "/{index}") => PlaceValue::Index,
            (Some(0), _) => PlaceValue::At(rest),
            _ => match rest.split_once("/{index}").filter(|(_, rest)| is_boundary(rest)) {
                Some((array, rest)) => PlaceValue::Parallel { array, rest },
                None => PlaceValue::At(rest),
            },
        };
        Place { up, value }
    }

    /// True if the record's own text has the value.
    pub fn is_in_record(self) -> bool {
        matches!(self, Place { up: Some(0), value: PlaceValue::At(_) })
    }

    /// True if the value is in the record or in the message, whatever the steps between them are.
    pub fn is_independent_of_steps(self) -> bool {
        matches!(self, Place { up: Some(0) | None, value: PlaceValue::At(_) })
    }

    /// Returns the reason why a codec with this `each` cannot resolve the pointer, and the fix.
    pub(super) fn problem(self, each: Option<&Each>) -> Option<&'static str> {
        let Some(each) = each else {
            return match self.value {
                _ if self.is_in_record() => None,
                PlaceValue::Key | PlaceValue::Index => Some("refers to a step, which requires `each` in codec.ndjson"),
                _ => Some("points into the message that contains the record, which requires `each` in codec.ndjson"),
            };
        };
        let has_members = each.steps().any(|step| step.is_members);
        if has_members && matches!(self.value, PlaceValue::At(pointer) if pointer.split('/').any(|it| it == "{key}")) {
            return Some("has `{key}` inside a pointer, where only `{index}` is supported");
        }
        let Some(level) = each.steps().count().checked_sub(self.up?) else {
            return Some("goes back more steps than `each` has; use `^` for the message");
        };
        match (self.value, level.checked_sub(1).and_then(|step| each.steps().nth(step))) {
            (PlaceValue::Key | PlaceValue::Index, None) => Some("refers to the message, which has no key or index"),
            (PlaceValue::Key, Some(step)) if !step.is_members => {
                Some("requires a step such as `{ members: /prices }`; an array's elements only have an `{index}`")
            }
            (_, None) if matches!(each, Each::Pointer(_)) => Some("refers to the message; write `^` in place of `..`"),
            _ => None,
        }
    }
}

/// Reads both types. A derived untagged enum would not report which step is wrong.
struct EachVisitor;

impl<'de> Visitor<'de> for EachVisitor {
    type Value = Each;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON pointer such as /items, or a list of steps such as [/data, { members: /prices }]")
    }

    fn visit_str<E: de::Error>(self, pointer: &str) -> Result<Each, E> {
        Ok(Each::Pointer(pointer.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, steps: A) -> Result<Each, A::Error> {
        Deserialize::deserialize(SeqAccessDeserializer::new(steps)).map(Each::Steps)
    }

    fn visit_map<A: MapAccess<'de>>(self, step: A) -> Result<Each, A::Error> {
        StepVisitor.visit_map(step).map(|step| Each::Steps([step].into()))
    }
}

struct StepVisitor;

impl<'de> Visitor<'de> for StepVisitor {
    type Value = EachStep;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON pointer such as /items, or a mapping such as { members: /prices }")
    }

    fn visit_str<E: de::Error>(self, pointer: &str) -> Result<EachStep, E> {
        Ok(EachStep::Elements(pointer.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, step: A) -> Result<EachStep, A::Error> {
        MembersStep::deserialize(MapAccessDeserializer::new(step)).map(EachStep::Members)
    }
}

impl<'de> Deserialize<'de> for Each {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Each, D::Error> {
        deserializer.deserialize_any(EachVisitor)
    }
}

impl<'de> Deserialize<'de> for EachStep {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<EachStep, D::Error> {
        deserializer.deserialize_any(StepVisitor)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{PlaceValue::*, *};
    use crate::flow::Document;

    fn document(each: &Value, pointer: &str) -> Document {
        let (source, codec) = (json!({ "tcp": { "address": "h:1" } }), json!({ "ndjson": { "each": each } }));
        let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "c": pointer } } });
        serde_json::from_value(json!({ "id": "f", "source": source, "codec": codec, "sink": sink })).unwrap()
    }

    #[test]
    fn a_pointer_names_its_element_and_a_value_there() {
        for (place, up, value) in [
            ("/../{index}", Some(0), At("/../{index}")),
            ("{key}", Some(0), Key),
            ("..", Some(1), At("")),
            ("../..a", Some(1), At("/..a")),
            ("../../{index}", Some(2), Index),
            ("../t/{index}/v", Some(1), Parallel { array: "/t", rest: "/v" }),
            ("^/{index}", None, Parallel { array: "", rest: "" }),
            ("^/{index}s", None, At("/{index}s")),
        ] {
            assert_eq!(Place::parse(place), Place { up, value }, "{place}");
        }
    }

    #[test]
    fn a_pointer_that_the_steps_cannot_resolve_is_refused() {
        let nested = json!([{ "members": "/a" }, "/b"]);
        for (each, pointer, problem) in [
            (&nested, "../{key}", None),
            (&nested, "../../id", None),
            (&nested, "{key}", Some("requires a step such as")),
            (&nested, "../../{index}", Some("has no key or index")),
            (&nested, "../../../id", Some("goes back more steps")),
            (&nested, "^a/{index}", Some("is not a JSON pointer")),
            (&json!("/a"), "../id", Some("write `^`")),
            (&json!([]), "/id", Some("is an empty list")),
            (&json!(["/a", "b"]), "/id", Some("is not a JSON pointer")),
            (&json!(vec!["/a"; 9]), "/id", Some("the limit is 8")),
            (&Value::Null, "{index}", Some("requires `each`")),
        ] {
            match (document(each, pointer).check().map_err(|problems| format!("{problems:?}")), problem) {
                (Err(found), Some(expected)) => assert!(found.contains(expected), "{pointer}: {found}"),
                (found, expected) => assert_eq!(found.err().as_deref(), expected, "{pointer}"),
            }
        }
    }
}
