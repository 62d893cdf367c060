//! The `redact` setting.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BinaryFormat, Codec, Each, Place, PlaceValue};
use crate::flow::spec::{Document, ProblemList, Secret, check::check_pointer};

/// The name of the secret in `redact.key`, among the secrets of a flow's source.
pub const REDACTION_KEY: &str = "redact.key";
/// Maximum number of pointers in `remove` and `hash` together.
const MAX_REDACTED_POINTERS: usize = 64;

/// The fields that are removed or hashed as soon as a message arrives.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Redaction {
    /// Pointers to the fields to remove, such as `[/phone, /card/number]`. A pointer matches at any depth, unless it
    /// starts with `^`. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<String>,
    /// Pointers to the fields whose values are replaced by their HMAC-SHA-256, in hexadecimal. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hash: Vec<String>,
    /// The key for `hash`, given as a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Secret>,
}

impl Redaction {
    pub(super) fn check(&self, document: &Document, problems: &mut ProblemList) {
        let path = "codec.ndjson.redact";
        match self.remove.len() + self.hash.len() {
            0 => problems.add(path, "names no field; set `remove` or `hash`"),
            1..=MAX_REDACTED_POINTERS => (),
            _ => return problems.add(path, format!("has more than {MAX_REDACTED_POINTERS} pointers")),
        }
        match (self.hash.is_empty(), &self.key) {
            (false, None) => problems.add(path, "`hash` requires a secret `key`, such as `key: { env: HASH_KEY }`"),
            (true, Some(_)) => problems.add(format!("{path}.key"), "has no effect without `hash`"),
            _ => (),
        }
        let (used, is_xml) = (used_values(document), document.codec.binary_format() == Some(&BinaryFormat::Xml));
        for (setting, places) in [("remove", &self.remove), ("hash", &self.hash)] {
            let path = format!("{path}.{setting}");
            for place in places {
                let pointer = place.strip_prefix('^').unwrap_or(place);
                let (first, is_index) = (pointer.split('/').nth(1), |part: &str| part.parse::<usize>().is_ok());
                let mut affected = used.iter().filter(|(used, _)| used.contains(&format!("{place}/")));
                let harm = affected.find_map(|(_, user)| match user {
                    ValueUser::Position => Some("change the codec's `position`".to_owned()),
                    ValueUser::Condition => Some("change a value that `where` tests".to_owned()),
                    ValueUser::Column(name) if setting == "remove" => {
                        Some(format!("remove a value that the column {name} needs"))
                    }
                    ValueUser::Column(_) => None,
                });
                let problem = if !pointer.starts_with('/') {
                    "is not a pointer to a field; write one such as /email".to_owned()
                } else if is_xml && pointer.split('/').any(|part| ["#text", "*"].contains(&part) || is_index(part)) {
                    "would match only in some XML messages; use only the names of elements and attributes".to_owned()
                } else if pointer == place && first.is_some_and(|part| part == "*" || is_index(part)) {
                    "would match in every array; start it with ^ or with a name".to_owned()
                } else if let Some(harm) = harm {
                    format!("would {harm}")
                } else {
                    check_pointer(&path, pointer, problems);
                    continue;
                };
                problems.add(&path, format!("{place:?} {problem}"));
            }
        }
    }
}

/// A setting that reads a value of a message.
enum ValueUser {
    Position,
    Condition,
    Column(String),
}

/// Returns the values that a document reads, as paths from the top of the message such as `^/data/id/`.
fn used_values(document: &Document) -> Vec<(String, ValueUser)> {
    let mut used = Vec::new();
    let mut add = |codec: &Codec, place: &str, user| {
        let Place { up, value: PlaceValue::At(pointer) | PlaceValue::Parallel { array: pointer, .. } } =
            Place::parse(place)
        else {
            return;
        };
        let steps = Vec::from_iter(codec.each().into_iter().flat_map(Each::steps));
        let steps = steps.iter().take(up.map_or(0, |up| steps.len().saturating_sub(up)));
        let outer = String::from_iter(steps.flat_map(|step| [step.pointer, if step.is_members { "/*" } else { "" }]));
        used.push((format!("^{outer}{pointer}/"), user));
    };
    let (codec, sink) = (&document.codec, &document.sink);
    let position = codec.position().into_iter().flat_map(|it| it.session().into_iter().chain([it.pointer()]));
    position.for_each(|place| add(codec, place, ValueUser::Position));
    codec.conditions().for_each(|(place, _)| add(codec, place, ValueUser::Condition));
    let routes = Vec::from_iter(sink.routes().map(|route| (route, route.codec(codec))));
    for (route, own) in &routes {
        route.conditions.keys().for_each(|place| add(own.as_ref().unwrap_or(codec), place, ValueUser::Condition));
    }
    for found in sink.columns() {
        let own = routes.iter().find(|(route, _)| found.table == Some(route.table.name)).and_then(|it| it.1.as_ref());
        for place in found.column.pointer().into_iter().chain(found.column.further_pointers()) {
            add(own.unwrap_or(codec), place, ValueUser::Column(found.label()));
        }
    }
    used
}

impl Codec {
    /// Returns the `redact` setting, if the codec has one.
    pub fn redaction(&self) -> Option<&Redaction> {
        if let Codec::Ndjson(codec) = self { codec.redact.as_deref() } else { None }
    }

    /// Returns the secret in `redact.key`.
    pub fn redaction_key(&self) -> Option<&Secret> {
        self.redaction()?.key.as_ref()
    }

    pub(in crate::flow::spec) fn redaction_key_mut(&mut self) -> Option<&mut Secret> {
        if let Codec::Ndjson(codec) = self { codec.redact.as_mut()?.key.as_mut() } else { None }
    }
}
