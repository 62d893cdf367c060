//! Builds rows from records that are flat lists of named text fields.

use std::collections::HashSet;

use memchr::memchr2_iter;
use tenure_document::flow::spec::{Codec, Values, field_name};

use super::{Content, Record};
use crate::{
    decoder::{
        ndjson::ValueTarget,
        position::{MAX_POSITION_BYTES, Mark, PositionKind},
        text_order::is_decimal,
    },
    record::{Cell, Rows},
};

/// The start of every error of a format with named fields, and of a number's conversion. Replay recognises the codec's
/// errors by it.
pub(in crate::decoder) const UNREADABLE: &str = "cannot read the record: ";

/// Number of rows that may replace a header which lacks some of the flow's fields.
const MAX_PREAMBLE_ROWS: u8 = 100;
/// Maximum number of names that each row is searched for, to find out whether it may be a header.
const MAX_SEARCHED_NAMES: usize = 4;
/// Maximum number of bytes of a name that the search compares.
const MAX_SEARCHED_NAME_BYTES: usize = 16;

/// What a flow does with the fields of a record.
#[derive(Debug)]
pub(super) struct FieldUses {
    uses: Box<[(String, ValueTarget)]>,
    /// The columns that store the entire record.
    record_columns: Box<[usize]>,
    conditions: Box<[Values]>,
    has_field_columns: bool,
    has_sessions: bool,
}

/// The fields of a feed, in the order in which they are sent.
#[derive(Clone, Debug)]
pub(in crate::decoder) struct Layout {
    pub(super) names: Box<[String]>,
    /// The index of the field for each of the flow's uses. It is `usize::MAX` if the feed has no such field.
    indices: Box<[usize]>,
    /// The key of each field in the record's JSON form, with its colon. Empty if no column stores that form.
    keys: Box<[String]>,
    /// The reason why no record can be read with this layout.
    problem: Option<String>,
    /// The number of further rows that may turn out to be the real header.
    preamble_rows: u8,
}

impl Layout {
    /// Returns a layout with which every record is rejected.
    pub(super) fn unusable(problem: String) -> Layout {
        Layout { names: [].into(), indices: [].into(), keys: [].into(), problem: Some(problem), preamble_rows: 0 }
    }

    /// Counts a row, and returns true if that row may be the real header, with this one being part of a preamble.
    #[inline]
    pub(in crate::decoder) fn may_be_replaced(&mut self) -> bool {
        let left = self.preamble_rows;
        self.preamble_rows = left.saturating_sub(1);
        left > 0
    }

    /// Returns how many of the flow's uses have a field.
    pub(super) fn found(&self) -> usize {
        self.indices.iter().filter(|at| **at != usize::MAX).count()
    }

    /// Returns the names that the flow uses, or all names if it uses only the entire record.
    fn used_names(&self) -> impl Iterator<Item = &String> {
        let all = self.names.iter().filter(move |name| self.indices.is_empty() && !name.is_empty());
        self.indices.iter().filter_map(move |at| self.names.get(*at)).chain(all)
    }

    /// A quick test that rules out nearly all rows for [`Layout::is_named_by`], without splitting them.
    #[inline]
    pub(super) fn may_be_named_by(&self, text: &str) -> bool {
        self.names.len() > 1 && self.used_names().take(MAX_SEARCHED_NAMES).all(|name| mentions(text.as_bytes(), name))
    }

    /// True if records can be read with this layout.
    pub(super) fn is_usable(&self) -> bool {
        self.problem.is_none()
    }

    /// True if a row with these values is a header of the same feed. It must have all names that the flow uses. Values
    /// may equal names by chance, so it also needs at least two known names, and no new name that is a number. If it has
    /// new names, it must keep more than half of the known ones.
    pub(super) fn is_named_by(&self, values: &[String]) -> bool {
        let folded = |names: &[String]| -> HashSet<String> {
            names.iter().filter(|name| !name.is_empty()).map(|name| name.to_ascii_lowercase()).collect()
        };
        let (values, known) = (folded(values), folded(&self.names));
        let kept = values.intersection(&known).count();
        self.used_names().all(|name| values.contains(&name.to_ascii_lowercase()))
            && kept > 1
            && (kept == values.len() || kept * 2 > known.len())
            && !values.difference(&known).any(|value| is_decimal(value))
    }
}

/// True if `text` has `name` as a word, in either letter case. Of a long name, only the start is compared.
fn mentions(text: &[u8], name: &str) -> bool {
    let start = &name.as_bytes()[..name.len().min(MAX_SEARCHED_NAME_BYTES)];
    let is_boundary = |byte: Option<&u8>| byte.is_none_or(|byte| !byte.is_ascii_alphanumeric());
    let is_at = |at: usize| {
        text.get(at..at + start.len()).is_some_and(|found| found.eq_ignore_ascii_case(start))
            && is_boundary(text[..at].last())
            && (start.len() < name.len() || is_boundary(text.get(at + start.len())))
    };
    let Some(first) = start.first() else { return true };
    memchr2_iter(first.to_ascii_lowercase(), first.to_ascii_uppercase(), text).any(is_at)
}

impl FieldUses {
    pub(super) fn new(codec: &Codec, columns: &[Option<Box<str>>]) -> FieldUses {
        let columns = columns.iter().enumerate().filter_map(|(column, pointer)| Some((pointer.as_deref()?, column)));
        let position = codec.position().map(|position| (position.pointer(), ValueTarget::Position));
        let session = codec.position().and_then(|position| Some((position.session()?, ValueTarget::Session)));
        let conditions =
            codec.conditions().enumerate().map(|(at, (pointer, _))| (&**pointer, ValueTarget::Condition(at)));
        let uses = columns.clone().map(|(pointer, column)| (pointer, ValueTarget::Column(column)));
        // The conditions come first, so that nothing is copied from a record that is filtered out.
        let uses = conditions.chain(position).chain(session).chain(uses);
        FieldUses {
            uses: uses.filter_map(|(pointer, target)| Some((field_name(pointer)?, target))).collect(),
            record_columns: columns.clone().filter(|(pointer, _)| pointer.is_empty()).map(|(_, at)| at).collect(),
            conditions: codec.conditions().map(|(_, values)| values.clone()).collect(),
            has_field_columns: columns.clone().any(|(pointer, _)| !pointer.is_empty()),
            has_sessions: session.is_some(),
        }
    }

    /// Finds the flow's fields among `names`. Letter case matters only if a name matches exactly.
    pub(super) fn layout(&self, names: Box<[String]>) -> Layout {
        let lower: Vec<String> = names.iter().map(|name| name.to_lowercase()).collect();
        let mut indices = Vec::with_capacity(self.uses.len());
        for (name, _) in &self.uses {
            let (among, wanted) =
                if names.contains(name) { (&*names, name.clone()) } else { (&*lower, name.to_lowercase()) };
            let mut found = (0..among.len()).filter(|at| among[*at] == wanted);
            indices.push(found.next().unwrap_or(usize::MAX));
            if found.next().is_some() {
                return Layout::unusable(format!(
                    "the header has several fields named {name:?}; name them in `fields`"
                ));
            }
        }
        let keys = if self.record_columns.is_empty() { [].into() } else { keys(&names) };
        let preamble_rows = if indices.contains(&usize::MAX) { MAX_PREAMBLE_ROWS } else { 0 };
        Layout { names, indices: indices.into(), keys, problem: None, preamble_rows }
    }

    /// True if the flow uses only the entire record.
    pub(super) fn is_empty(&self) -> bool {
        self.uses.is_empty()
    }

    /// Fails if the flow uses fields, and a header has none of them.
    pub(super) fn check_header(&self, header: &Layout) -> Result<(), String> {
        let has_none = header.problem.is_none() && header.found() == 0;
        let Some((name, _)) = self.uses.last().filter(|_| has_none) else { return Ok(()) };
        Err(format!(
            "{UNREADABLE}expected a header row with fields such as {name:?}; check the codec's `delimiter` and the pointers"
        ))
    }

    /// Fills the last row. `field` returns the text of the field at an index, or "" if the record has no such field.
    #[inline]
    pub(super) fn read<'t>(
        &self,
        layout: &Layout,
        field: impl Fn(usize) -> &'t str,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Record<'t>, String> {
        if let Some(problem) = &layout.problem {
            return Err(format!("{UNREADABLE}{problem}"));
        }
        let (mut position, mut session, mut is_wanted, mut has_value) = (None, None, true, false);
        for ((_, target), index) in self.uses.iter().zip(&layout.indices) {
            let value = Some(field(*index)).filter(|value| !value.is_empty());
            match (*target, value) {
                (ValueTarget::Condition(at), _) => is_wanted &= self.conditions[at].include(value),
                (ValueTarget::Position, _) => position = value,
                (ValueTarget::Session, _) => session = value,
                (ValueTarget::Column(column), Some(value)) if is_wanted && rows.weight() <= max_weight => {
                    rows.set(column, Cell::Text(value));
                    has_value = true;
                }
                _ => (),
            }
        }
        let mark = position.map(|position| self.mark(session, position)).transpose();
        if !is_wanted {
            return Ok(Record { mark: mark.unwrap_or_default(), content: Content::Filtered });
        }
        if !self.record_columns.is_empty() {
            let object = object(&layout.keys, field);
            for column in &self.record_columns {
                if rows.weight() <= max_weight {
                    rows.set(*column, Cell::Json(&object));
                }
            }
        }
        Ok(Record {
            mark: mark?,
            content: if has_value || !self.has_field_columns { Content::Row } else { Content::NullRow },
        })
    }

    fn mark<'t>(&self, session: Option<&str>, position: &'t str) -> Result<Mark<'t>, String> {
        let is_valid = |text: &str| text.len() <= MAX_POSITION_BYTES && !text.contains('\0');
        if !is_valid(position) || !session.is_none_or(is_valid) {
            return Err(format!(
                "{UNREADABLE}its position is longer than {MAX_POSITION_BYTES} bytes or contains a NUL character"
            ));
        }
        Ok(if self.has_sessions {
            Mark { kind: PositionKind::FieldPair, text: serde_json::json!([session, position]).to_string().into() }
        } else {
            Mark { kind: PositionKind::Field, text: position.into() }
        })
    }
}

/// Returns the JSON keys for the names. An empty or repeated name gets the number of its field, as in `price_7`.
fn keys(names: &[String]) -> Box<[String]> {
    let (all, mut seen): (HashSet<&String>, _) = (names.iter().collect(), HashSet::new());
    let key = |(at, name): (usize, &String)| {
        let mut key = name.clone();
        if name.is_empty() || !seen.insert(name.clone()) {
            while key.is_empty() || all.contains(&key) {
                key = format!("{key}_{}", at + 1);
            }
        }
        format!("{}:", serde_json::Value::String(key))
    };
    names.iter().enumerate().map(key).collect()
}

fn object<'t>(keys: &[String], field: impl Fn(usize) -> &'t str) -> String {
    let mut json = vec![b'{'];
    for (at, key) in keys.iter().enumerate() {
        json.extend_from_slice(if at == 0 { b"" } else { b"," });
        json.extend_from_slice(key.as_bytes());
        let value = Some(field(at)).filter(|value| !value.is_empty());
        serde_json::to_writer(&mut json, &value).expect("writing a string to memory cannot fail");
    }
    json.push(b'}');
    String::from_utf8(json).expect("JSON is UTF-8")
}
