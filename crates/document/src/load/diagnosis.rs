//! Deserialises a typed value from a tree. An error has a location and says what was expected there.

use std::{fmt, iter::Enumerate, slice::Iter};

use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Expected, IntoDeserializer, MapAccess,
    SeqAccess, Unexpected, VariantAccess, Visitor, value::StrDeserializer,
};

use super::{
    location::{LineColumn, LocatedError, most_similar, suggest_name},
    tree::{TreeKey, TreeNode, Value},
};

/// Deserialises the value in the tree, and stops at the first error.
pub fn read<T: DeserializeOwned>(node: &TreeNode) -> Result<T, LocatedError> {
    attempt(node).map_err(|failure| failure.fault)
}

/// Deserialises the value in the tree. On failure, returns the first error with its cause and its path in the tree, so
/// that the caller can repair the tree and try again.
pub(super) fn attempt<T: DeserializeOwned>(node: &TreeNode) -> Result<T, ReadFailure> {
    T::deserialize(Reader(node)).map_err(|ReadError { spot, message, path, cause }| ReadFailure {
        fault: LocatedError { spot: spot.unwrap_or(node.spot), message },
        path,
        cause,
    })
}

/// The first error in a tree.
pub(super) struct ReadFailure {
    pub(super) fault: LocatedError,
    /// The path from the root of the document tree to the value with the error. Each step is an index into a mapping or
    /// a list.
    pub(super) path: Vec<usize>,
    pub(super) cause: ErrorCause,
}

/// What is wrong with the part of the document that an error points to.
#[derive(Clone, Copy, Debug)]
pub(super) enum ErrorCause {
    /// The key is unknown. Holds the most similar valid key, if there is one.
    UnknownKey(Option<&'static str>),
    /// The value is a mapping that lacks this key.
    MissingKey(&'static str),
    InvalidValue,
}

/// A deserialisation error. Its location is set by the innermost deserialiser that it propagates through.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct ReadError {
    spot: Option<LineColumn>,
    message: String,
    path: Vec<usize>,
    cause: ErrorCause,
}

impl ReadError {
    fn new(message: impl Into<String>) -> ReadError {
        ReadError { spot: None, message: message.into(), path: Vec::new(), cause: ErrorCause::InvalidValue }
    }

    fn at(self, spot: LineColumn) -> ReadError {
        ReadError { spot: self.spot.or(Some(spot)), ..self }
    }

    /// Records that the error is in the entry or item with this index.
    fn in_child(mut self, index: usize) -> ReadError {
        self.path.insert(0, index);
        self
    }
}

impl de::Error for ReadError {
    fn custom<T: fmt::Display>(message: T) -> ReadError {
        ReadError::new(message.to_string())
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> ReadError {
        let wanted = expected.to_string();
        let quotes = wanted == "a string"
            && matches!(
                found,
                Unexpected::Bool(_) | Unexpected::Signed(_) | Unexpected::Unsigned(_) | Unexpected::Float(_)
            );
        let hint = if quotes { "; write it in quotes" } else { "" };
        let wanted = match wanted.as_str() {
            "i64" | "u64" | "u32" => "a whole number",
            text if text.starts_with("struct ") => "a mapping",
            text => text,
        };
        ReadError::new(format!("expected {wanted}, found {}{hint}", describe(&found)))
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> ReadError {
        let message = format!("unknown key `{field}`; {}", suggest_name(field, expected));
        ReadError { cause: ErrorCause::UnknownKey(most_similar(field, expected)), ..ReadError::new(message) }
    }

    fn unknown_variant(variant: &str, expected: &'static [&'static str]) -> ReadError {
        let message = format!("unknown name `{variant}`; {}", suggest_name(variant, expected));
        ReadError { cause: ErrorCause::UnknownKey(most_similar(variant, expected)), ..ReadError::new(message) }
    }

    fn missing_field(field: &'static str) -> ReadError {
        ReadError { cause: ErrorCause::MissingKey(field), ..ReadError::new(format!("the key `{field}` is missing")) }
    }
}

fn describe(found: &Unexpected<'_>) -> String {
    match found {
        Unexpected::Map => "a mapping".to_owned(),
        Unexpected::Seq => "a list".to_owned(),
        Unexpected::Unit | Unexpected::Option => "nothing".to_owned(),
        // The text may be an entire file in another format, so show only its start.
        Unexpected::Str(text) if text.len() > MAX_QUOTED_BYTES || text.contains('\n') => {
            let line = text.lines().next().unwrap_or_default();
            let end = line.floor_char_boundary(MAX_QUOTED_BYTES);
            format!("text that begins with {:?}", &line[..end])
        }
        other => other.to_string(),
    }
}

/// Maximum length of a text that an error quotes, in bytes.
const MAX_QUOTED_BYTES: usize = 60;

struct Reader<'t>(&'t TreeNode);

/// Parses a boolean in the spellings that databases and spreadsheets use.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "1" | "1.0" => Some(true),
        "false" | "f" | "no" | "n" | "0" | "0.0" => Some(false),
        _ => None,
    }
}

impl<'t> Reader<'t> {
    fn untyped(&self) -> Option<&'t str> {
        if let Value::Untyped(text) = &self.0.value { Some(text) } else { None }
    }

    fn any<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        match &self.0.value {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(*value),
            Value::Int(value) => visitor.visit_i64(*value),
            Value::Uint(value) => visitor.visit_u64(*value),
            Value::Float(value) => visitor.visit_f64(*value),
            Value::Text(value) | Value::Untyped(value) | Value::Spelled(value, _) => visitor.visit_str(value),
            Value::List(items) => visitor.visit_seq(Items(items.iter().enumerate())),
            Value::Map(entries) => visitor.visit_map(Entries { entries: entries.iter().enumerate(), value: None }),
        }
    }

    /// Improves the error for a `Position`, which can be written as a JSON pointer or as a mapping. Serde's error for an
    /// untagged enum does not say which variant failed or why.
    fn explain_untagged(&self, error: ReadError) -> ReadError {
        if !error.message.ends_with("untagged enum Position") {
            return error;
        }
        let known = &["at", "order", "session"];
        let Value::Map(entries) = &self.0.value else {
            let message =
                format!("expected a JSON pointer such as /seq, or a mapping with {}", known[..2].join(" and "));
            return ReadError::new(message);
        };
        if let Some(error) = unknown_key(entries, known) {
            return error;
        }
        let wrong = entries.iter().find(|(_, value)| !matches!(value.value, Value::Text(_) | Value::Untyped(_)));
        match (wrong, entries.iter().find(|(key, _)| key.name == "order")) {
            (Some((key, value)), _) => ReadError::new(format!("expected a string for `{}`", key.name)).at(value.spot),
            (None, Some((_, order))) if entries.iter().any(|(key, _)| key.name == "at") => {
                ReadError::new("expected opaque, increasing or consecutive").at(order.spot)
            }
            (None, _) => ReadError::new("the key `at` is missing"),
        }
    }
}

/// Returns the error for the first key that is not in `known`.
fn unknown_key(entries: &[(TreeKey, TreeNode)], known: &'static [&'static str]) -> Option<ReadError> {
    let (index, (key, _)) = entries.iter().enumerate().find(|(_, (key, _))| !known.contains(&key.name.as_str()))?;
    Some(<ReadError as de::Error>::unknown_field(&key.name, known).at(key.spot).in_child(index))
}

impl<'de> Deserializer<'de> for Reader<'_> {
    type Error = ReadError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        let spot = self.0.spot;
        self.any(visitor).map_err(|error| error.at(spot))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        match self.untyped().and_then(parse_bool) {
            Some(parse_bool) => visitor.visit_bool(parse_bool),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        if let Value::Spelled(_, number) = &self.0.value {
            return Reader(number).deserialize_any(visitor);
        }
        let whole = |text: &str| {
            text.split_once('.')
                .filter(|(_, zeros)| zeros.bytes().all(|b| b == b'0'))
                .map_or(text, |(it, _)| it)
                .parse()
                .ok()
        };
        match self.untyped().and_then(whole) {
            Some(number) => visitor.visit_i64(number),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        self.deserialize_i64(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        let node = self.0;
        match node.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self).map_err(|error| Reader(node).explain_untagged(error).at(node.spot)),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, ReadError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ReadError> {
        let spot = self.0.spot;
        let one_of = || ReadError::new(format!("expected a mapping with exactly one of {}", variants.join(", ")));
        match &self.0.value {
            Value::Text(_) if name == "Secret" => {
                Err(ReadError::new("a secret is given as { env: NAME }, { file: PATH } or { value: SECRET }"))
            }
            Value::Text(text) | Value::Untyped(text) => visitor
                .visit_enum(Choice { name: text, spot, value: None })
                // A variant's name can be a key (`{ ndjson: {} }`) or a value (`skip`). Error recovery corrects
                // misspelt keys. This name is a value, so report it as an invalid value instead.
                .map_err(|error| ReadError { cause: ErrorCause::InvalidValue, ..error }),
            Value::Map(entries) => match entries.as_slice() {
                [(key, value)] => visitor
                    .visit_enum(Choice { name: &key.name, spot: key.spot, value: Some(value) })
                    .map_err(|error| error.in_child(0)),
                [] => Err(one_of()),
                // An unknown key is a more helpful error than "too many keys".
                [_, (second, _), ..] => Err(unknown_key(entries, variants).unwrap_or_else(|| one_of().at(second.spot))),
            },
            _ => Err(one_of()),
        }
        .map_err(|error| error.at(spot))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ReadError> {
        let mode = match &self.0.value {
            Value::Map(_) | Value::List(_) => None,
            Value::Text(text) if text == "standby" => Some("standby"),
            _ => Some("overlap"),
        };
        match mode.filter(|_| name == "ContinuitySettings") {
            Some(mode) => Err(ReadError::new(format!("expected a mapping such as {{ mode: {mode} }}")).at(self.0.spot)),
            None => self.deserialize_any(visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i128 u8 u16 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map identifier ignored_any
    }
}

struct Items<'t>(Enumerate<Iter<'t, TreeNode>>);

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = ReadError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, ReadError> {
        self.0
            .next()
            .map(|(index, node)| seed.deserialize(Reader(node)).map_err(|t| t.at(node.spot).in_child(index)))
            .transpose()
    }
}

struct Entries<'t> {
    entries: Enumerate<Iter<'t, (TreeKey, TreeNode)>>,
    value: Option<(usize, &'t TreeNode)>,
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = ReadError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, ReadError> {
        let Some((index, (key, value))) = self.entries.next() else { return Ok(None) };
        self.value = Some((index, value));
        let name: StrDeserializer<'_, ReadError> = key.name.as_str().into_deserializer();
        seed.deserialize(name).map(Some).map_err(|error| error.at(key.spot).in_child(index))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, ReadError> {
        let (index, node) = self.value.take().ok_or_else(|| ReadError::new("a value without a key"))?;
        let read = seed.deserialize(Reader(node));
        read.map_err(|error| Reader(node).explain_untagged(error).at(node.spot).in_child(index))
    }
}

/// An enum variant as written in the document: its name and its options, if any.
struct Choice<'t> {
    name: &'t str,
    spot: LineColumn,
    value: Option<&'t TreeNode>,
}

impl<'de, 't> EnumAccess<'de> for Choice<'t> {
    type Error = ReadError;
    type Variant = Choice<'t>;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Choice<'t>), ReadError> {
        let name: StrDeserializer<'_, ReadError> = self.name.into_deserializer();
        let variant = seed.deserialize(name).map_err(|error| error.at(self.spot))?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for Choice<'_> {
    type Error = ReadError;

    fn unit_variant(self) -> Result<(), ReadError> {
        match self.value {
            None => Ok(()),
            Some(node) => {
                Err(ReadError::new(format!("`{}` takes no options; write the name alone", self.name)).at(node.spot))
            }
        }
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, ReadError> {
        let bare = || ReadError::new(format!("`{0}` takes options; write {{ {0}: {{}} }}", self.name)).at(self.spot);
        let node = self.value.ok_or_else(bare)?;
        seed.deserialize(Reader(node)).map_err(|error| error.at(node.spot))
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, _: V) -> Result<V::Value, ReadError> {
        Err(ReadError::new("a list of options is not allowed here").at(self.spot))
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &'static [&'static str], visitor: V) -> Result<V::Value, ReadError> {
        let node = self.value.ok_or_else(|| ReadError::new("options are missing").at(self.spot))?;
        Reader(node).deserialize_any(visitor)
    }
}
