//! A document as a tree in which every key and value has its location. The YAML parser also reads JSON, which is a
//! subset of YAML.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{Location, Spanned};

use super::{
    location::{LineColumn, LocatedError},
    split::{Piece, without_location},
};
use crate::list::{SyntaxCause, cause_of_yaml_error};

/// A value and its location in the text.
#[derive(Clone, PartialEq, Debug)]
pub struct TreeNode {
    /// Where the value starts.
    pub spot: LineColumn,
    /// The value.
    pub value: Value,
}

/// A value in a document.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    /// An explicit or implied null.
    Null,
    /// A boolean.
    Bool(bool),
    /// A signed integer.
    Int(i64),
    /// An unsigned integer.
    Uint(u64),
    /// Any other number.
    Float(f64),
    /// A string.
    Text(String),
    /// A value from a catalog row. It is text, unless its field requires a number or a boolean.
    Untyped(String),
    /// A number that is not valid in JSON, such as `007`. It is read as the original text, unless its field requires a
    /// number.
    Spelled(String, Box<TreeNode>),
    /// A sequence.
    List(Vec<TreeNode>),
    /// A mapping, with its entries in the order of the document.
    Map(Vec<(TreeKey, TreeNode)>),
}

/// A key of a mapping.
#[derive(Clone, PartialEq, Debug)]
pub struct TreeKey {
    /// The text of the key.
    pub name: String,
    /// Where the key starts.
    pub spot: LineColumn,
}

impl TreeNode {
    /// Returns the documents in this tree: the items of a top-level list, or else the node itself.
    pub(crate) fn documents(&self) -> &[TreeNode] {
        match &self.value {
            Value::List(nodes) => nodes,
            _ => std::slice::from_ref(self),
        }
    }

    /// Returns the location for a path such as `sink.postgres.columns.seq`. For a scalar this is the location of the
    /// value, and for a mapping or list it is the location of the key. If the path does not exist, its longest existing
    /// prefix is used.
    pub(crate) fn find(&self, path: &str) -> LineColumn {
        let mut node = self;
        let mut spot = self.spot;
        let mut rest = path;
        while let Value::Map(entries) = &node.value {
            // A key may itself contain dots, so match complete keys instead of splitting the path.
            let fits = |key: &str| rest == key || rest.strip_prefix(key).is_some_and(|r| r.starts_with('.'));
            let Some((key, value)) = entries.iter().find(|(key, _)| fits(&key.name)) else { break };
            rest = rest[key.name.len()..].trim_start_matches('.');
            spot = if matches!(value.value, Value::Map(_) | Value::List(_)) { key.spot } else { value.spot };
            node = value;
        }
        spot
    }
}

/// The base limit on the number of nodes (keys, values and collections) after alias expansion. The limit grows with the
/// length of the text, up to [`MAX_NODES`].
const MIN_NODES: usize = 250_000;
/// Maximum number of nodes in one text, which is enough for a list of about 60,000 flows.
const MAX_NODES: usize = 2_000_000;

/// Parses the text of one document into a tree.
pub(crate) fn parse(piece: &Piece<'_>) -> Result<TreeNode, LocatedError> {
    // Limit alias expansion, so that a short text cannot exhaust the memory.
    let most = (MIN_NODES + piece.text.len() * 4).min(MAX_NODES);
    let budget = serde_saphyr::budget! {
        max_nodes: most, max_events: 2 * most, max_aliases: most, max_anchors: most, max_merge_keys: most,
        enforce_alias_anchor_ratio: false,
    };
    let alias_limits = serde_saphyr::alias_limits! { max_total_replayed_events: 2 * most };
    let options = serde_saphyr::options! {
        strict_booleans: true, reject_unsupported_tags: true, with_snippet: false, budget: budget, alias_limits: alias_limits,
    };
    match serde_saphyr::from_str_with_options::<Spanned<Raw>>(piece.text, options) {
        Ok(raw) => Ok(Shift(piece).node(raw)),
        Err(error) => {
            let error = error.without_snippet();
            let spot = error.location().map_or_else(|| Shift(piece).start(), |at| Shift(piece).spot(&at, 1));
            let cause = cause_of_yaml_error(piece.text, spot.line + 1 - piece.line);
            Err(LocatedError { spot, message: plain_words(error, cause) })
        }
    }
}

/// Rewrites the parser's message for users. Removes the hints that are meant for programmers, and the location, which
/// is reported separately.
fn plain_words(error: &serde_saphyr::Error, cause: Option<SyntaxCause>) -> String {
    use serde_saphyr::{Error, budget::BudgetBreach};

    let malformed = || {
        format!(
            "malformed document: {}{}",
            without_location(error),
            cause.map_or(String::new(), |cause| format!("; {cause}"))
        )
    };
    match error {
        Error::AliasError { error, .. } => plain_words(error, cause),
        Error::DuplicateMappingKey { key: Some(key), .. } => format!("the key `{key}` is given twice"),
        Error::Budget { breach: BudgetBreach::Depth { .. }, .. } => malformed(),
        Error::Budget { .. } | Error::AliasReplayLimitExceeded { .. } => {
            "the document is too large, or its aliases expand to too much data; separate the flows of a long \
             list with `---`"
                .to_owned()
        }
        _ => malformed(),
    }
}

/// Converts locations within one document to locations within its file.
struct Shift<'p>(&'p Piece<'p>);

impl Shift<'_> {
    fn start(&self) -> LineColumn {
        LineColumn { line: self.0.line, column: self.0.column, width: 1 }
    }

    fn spot(&self, at: &Location, width: usize) -> LineColumn {
        let (line, column) = (at.line().max(1) as usize, at.column().max(1) as usize);
        let column = if line == 1 { column + self.0.column - 1 } else { column };
        LineColumn { line: line + self.0.line - 1, column, width }
    }

    fn node(&self, raw: Spanned<Raw>) -> TreeNode {
        let width = usize::try_from(raw.referenced.span().len()).unwrap_or(1);
        let spot = self.spot(&raw.referenced, width);
        let value = match raw.value {
            Raw::Single(value @ (Value::Int(_) | Value::Uint(_) | Value::Float(_))) => {
                match self.spelling(&raw.defined) {
                    Some(text) => Value::Spelled(text.to_owned(), Box::new(TreeNode { spot, value })),
                    None => value,
                }
            }
            Raw::Single(value) => value,
            Raw::List(items) => Value::List(items.into_iter().map(|item| self.node(item)).collect()),
            Raw::Map(entries) => Value::Map(entries.into_iter().map(|(k, v)| (self.key(k), self.node(v))).collect()),
        };
        TreeNode { spot, value }
    }

    /// Returns the original text of the number at this location, if parsing would lose its spelling, as with `007`.
    fn spelling(&self, at: &Location) -> Option<&str> {
        let start = usize::try_from(at.span().byte_offset()?).ok()?;
        let text = self.0.text.get(start..start + usize::try_from(at.span().byte_len()?).ok()?)?;
        let is_whole = text.bytes().all(|b| b.is_ascii_digit());
        let survives =
            serde_json::from_str::<serde_json::Number>(text).is_ok_and(|number| !(is_whole && number.is_f64()));
        // Preserve the spelling only of a bare number. A number that starts with a YAML tag or a quote was explicitly
        // marked as a number, so it stays a number.
        (!survives && text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))).then_some(text)
    }

    fn key(&self, key: Spanned<String>) -> TreeKey {
        TreeKey { spot: self.spot(&key.referenced, key.value.chars().count()), name: key.value }
    }
}

/// The tree as the parser returns it, before locations are converted.
enum Raw {
    Single(Value),
    List(Vec<Spanned<Raw>>),
    Map(Vec<(Spanned<String>, Spanned<Raw>)>),
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Raw, D::Error> {
        deserializer.deserialize_any(Gather)
    }
}

struct Gather;

impl<'de> Visitor<'de> for Gather {
    type Value = Raw;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E: Error>(self) -> Result<Raw, E> {
        Ok(Raw::Single(Value::Null))
    }

    fn visit_none<E: Error>(self) -> Result<Raw, E> {
        self.visit_unit()
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Raw, E> {
        Ok(Raw::Single(Value::Bool(value)))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Raw, E> {
        Ok(Raw::Single(Value::Int(value)))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Raw, E> {
        Ok(Raw::Single(Value::Uint(value)))
    }

    // The text of a number that does not survive this conversion is restored from the document.
    fn visit_i128<E: Error>(self, value: i128) -> Result<Raw, E> {
        self.visit_f64(value as f64)
    }

    fn visit_u128<E: Error>(self, value: u128) -> Result<Raw, E> {
        self.visit_f64(value as f64)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Raw, E> {
        Ok(Raw::Single(Value::Float(value)))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Raw, E> {
        Ok(Raw::Single(Value::Text(value.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Raw, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Raw::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Raw, A::Error> {
        let mut map = Vec::new();
        while let Some(key) = entries.next_key()? {
            map.push((key, entries.next_value()?));
        }
        Ok(Raw::Map(map))
    }
}
