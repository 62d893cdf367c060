//! Parses one JSON value per line in a single pass, and extracts only the values that the flow uses.

use serde::de::IgnoredAny;
use tenure_document::flow::spec::{MAX_POINTER_PARTS, Values};

use super::{
    BYTE_ORDER_MARK,
    leads::{Leads, Owner},
    position::{Mark, PositionKind, mark},
    scan::{Name, Raw, Scan, end_of_number, end_of_plain_text, unquoted},
    xml,
};
use crate::record::{Cell, Rows};

/// The JSON pointers (RFC 6901) to extract from a record, arranged as a tree so that one pass over the text finds them
/// all. All other values are validated and skipped.
#[derive(Default, Debug)]
pub(super) struct PointerTree {
    /// The destinations (such as columns) of the value at this pointer.
    targets: Vec<ValueTarget>,
    /// Present if there are no children, and no other targets than these.
    usual: Option<UsualTargets>,
    /// The child pointers, sorted by name.
    children: Vec<(Box<str>, PointerTree)>,
    /// Identifies `children` in the thread's cache of keys.
    owner: Owner,
    /// Present at the root if the JSON was converted from XML.
    xml: Option<Box<Syntax>>,
}

/// The targets that most values have.
#[derive(Clone, Copy, Debug)]
struct UsualTargets {
    column: Option<u16>,
    is_position: bool,
}

impl UsualTargets {
    fn of(targets: &[ValueTarget]) -> Option<UsualTargets> {
        targets.iter().try_fold(UsualTargets { column: None, is_position: false }, |usual, target| match *target {
            ValueTarget::Position => Some(UsualTargets { is_position: true, ..usual }),
            ValueTarget::Column(column) if usual.column.is_none() => {
                Some(UsualTargets { column: Some(column.try_into().ok()?), ..usual })
            }
            _ => None,
        })
    }
}

/// How a flow's pointers and columns interpret its JSON.
#[derive(Clone, Default, Debug)]
pub(super) struct Syntax {
    pub(super) is_xml: bool,
    /// The form of each column. Further cells have the default.
    pub(super) columns: Box<[ColumnForm]>,
}

/// What a column's type says about the values that it expects.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum ColumnForm {
    /// The pointer `""` gives JSON text.
    #[default]
    Unknown,
    /// Even the pointer `""` converts a plain value.
    Plain,
    Json,
    Array,
}

impl Syntax {
    /// Returns the tree for those of `cells` that convert an entire record, if there are any.
    pub(super) fn plain_columns(&self, cells: &[Option<Box<str>>]) -> Option<Box<PointerTree>> {
        let mut tree = PointerTree::new(self);
        for (column, (pointer, form)) in cells.iter().zip(&self.columns).enumerate() {
            if pointer.as_deref() == Some("") && *form == ColumnForm::Plain {
                tree.add("", ValueTarget::Column(column));
            }
        }
        (!tree.targets.is_empty()).then(|| Box::new(tree))
    }
}

/// Iterates over the unescaped parts of a JSON pointer.
pub(super) fn pointer_parts(pointer: &str) -> impl Iterator<Item = Box<str>> {
    pointer.split('/').skip(1).map(|part| part.replace("~1", "/").replace("~0", "~").into())
}

/// The destination of an extracted value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ValueTarget {
    /// The column with the given index.
    Column(usize),
    /// The column with the given index. It receives the value as raw JSON text, whatever the value's type.
    Record(usize),
    /// The flow's position.
    Position,
    /// The array or object that contains the records. It takes the place of the position.
    Records,
    /// The feed session that the position belongs to.
    Session,
    /// The filter condition with the given index.
    Condition(usize),
}

/// Collects the values extracted from one record.
struct Found<'o, 't> {
    rows: &'o mut Rows,
    position: Option<Raw<'t>>,
    session: Option<Raw<'t>>,
    conditions: &'o [Values],
    /// A bit set of the conditions that are met.
    met: u64,
    fields: Fields,
    /// Parsing stops when the rows use more than this many bytes.
    max_weight: usize,
}

/// Whether a record has values for the fields that are mapped to columns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Fields {
    /// The record has none of the fields that are mapped to columns.
    Missing,
    /// The record has some of the fields that are mapped to columns, but all of them are `null`.
    Null,
    /// At least one of the fields that are mapped to columns has a value.
    Present,
}

/// The results of parsing a record, other than its column values.
pub(super) struct Read<'t> {
    pub(super) position: Option<Raw<'t>>,
    pub(super) session: Option<Raw<'t>>,
    /// True if the record meets all of the flow's filter conditions.
    pub(super) is_wanted: bool,
    pub(super) fields: Fields,
}

impl PointerTree {
    pub(super) fn new(syntax: &Syntax) -> PointerTree {
        PointerTree { xml: syntax.is_xml.then(|| Box::new(syntax.clone())), ..PointerTree::default() }
    }

    pub(super) fn is_xml(&self) -> bool {
        self.xml.is_some()
    }

    /// Creates a tree with a single pointer.
    pub(super) fn of(pointer: &str, target: ValueTarget) -> PointerTree {
        let mut places = PointerTree::default();
        places.add(pointer, target);
        places
    }

    /// Adds a JSON pointer and the target of its value.
    pub(super) fn add(&mut self, pointer: &str, target: ValueTarget) {
        // Ignore very deep pointers, because the pointer tree is walked recursively. They could never match anyway,
        // since records that are nested so deeply are rejected.
        if pointer.matches('/').count() > MAX_POINTER_PARTS {
            return;
        }
        let mut place = self;
        for part in pointer_parts(pointer) {
            let at = place.search(&part).unwrap_or_else(|at| {
                place.owner = Owner::unique();
                // Avoid spare capacity, because each of thousands of flows may have a tree of its own.
                place.children.reserve_exact(1);
                place.children.insert(at, (part, PointerTree::default()));
                at
            });
            place.usual = None;
            place = &mut place.children[at].1;
        }
        place.targets.push(target);
        place.usual = UsualTargets::of(&place.targets).filter(|_| place.children.is_empty());
    }

    fn search(&self, name: &str) -> Result<usize, usize> {
        self.children.binary_search_by(|(place, _)| (**place).cmp(name))
    }

    /// Returns the child for an array index. RFC 6901 allows no sign and no leading zero in an index.
    fn of_index(&self, mut index: usize) -> Option<usize> {
        let (mut digits, mut start) = ([b'0'; 20], 20);
        while index > 0 || start == digits.len() {
            start -= 1;
            digits[start] += (index % 10) as u8;
            index /= 10;
        }
        self.children.binary_search_by(|(place, _)| place.as_bytes().cmp(&digits[start..])).ok()
    }

    /// Adds the pointer of a column. An empty pointer selects the entire record as JSON text.
    pub(super) fn add_column(&mut self, pointer: &str, column: usize) {
        self.add(pointer, if pointer.is_empty() { ValueTarget::Record(column) } else { ValueTarget::Column(column) });
    }

    /// Returns the value at the pointer that was added with [`ValueTarget::Position`] or [`ValueTarget::Records`].
    pub(super) fn value<'t>(&self, text: &'t str) -> Result<Option<Raw<'t>>, String> {
        self.read(text, &[], &mut Rows::default(), usize::MAX).map(|read| read.position)
    }

    /// Parses a record into the last row of `rows`. Fails as soon as the rows use more than `max_weight` bytes.
    #[inline(always)]
    pub(super) fn read<'t>(
        &self,
        text: &'t str,
        conditions: &[Values],
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Read<'t>, String> {
        // Start by evaluating each condition as if the field that it tests were missing. If the parser finds the field,
        // the condition is evaluated again.
        let met =
            conditions.iter().enumerate().fold(0, |met, (at, values)| met | u64::from(values.include(None)) << at);
        let mut found =
            Found { rows, position: None, session: None, conditions, met, fields: Fields::Missing, max_weight };
        let mut scan = Scan::new(text);
        let read = match &self.xml {
            None => Leads::with(|leads| self.take(&mut scan, &mut found, leads)),
            Some(syntax) => self.read_xml(&mut scan, &mut found, syntax),
        };
        let read = read.filter(|()| scan.peek().is_none());
        let is_wanted = found.met.count_ones() as usize == conditions.len();
        let Found { position, session, fields, .. } = found;
        read.map(|()| Read { position, session, is_wanted, fields }).ok_or_else(|| parse_error(text))
    }

    #[inline(never)]
    fn read_xml<'t>(&self, scan: &mut Scan<'t>, found: &mut Found<'_, 't>, syntax: &Syntax) -> Option<()> {
        self.take_xml(&[scan.raw_value()?], found, syntax)
    }

    /// Passes all elements at this pointer to its targets. See [`xml`].
    fn take_xml<'t>(&self, values: &[Raw<'t>], found: &mut Found<'_, 't>, syntax: &Syntax) -> Option<()> {
        let Some(&first) = values.first() else { return Some(()) };
        let elements = if self.targets.is_empty() { Vec::new() } else { xml::flatten(values) };
        let not_null = |values: &[Raw<'t>]| values.iter().copied().find(|it| it.text != NULL.text).unwrap_or(first);
        for &target in &self.targets {
            let column = match target {
                ValueTarget::Column(column) => column,
                ValueTarget::Condition(at) => {
                    // It is enough that one of the elements meets the condition.
                    for element in &elements {
                        found.put(target, xml::text_of(*element))?;
                        if found.met & 1 << at != 0 {
                            break;
                        }
                    }
                    continue;
                }
                ValueTarget::Record(_) | ValueTarget::Records => {
                    found.put(target, not_null(values))?;
                    continue;
                }
                ValueTarget::Position | ValueTarget::Session => {
                    found.put(target, xml::text_of(not_null(values)))?;
                    continue;
                }
            };
            let values = if elements.len() > 1 { &elements } else { values };
            match (syntax.columns.get(column).copied().unwrap_or_default(), values) {
                (_, [only]) if only.text == NULL.text => found.put(target, first)?,
                (ColumnForm::Json, [_]) => found.put(target, first)?,
                (ColumnForm::Unknown | ColumnForm::Plain, [_]) => found.put(target, xml::text_of(first))?,
                (form, _) => {
                    found.rows.set(column, Cell::Json(&xml::list_of(values, form != ColumnForm::Json)));
                    found.fields = Fields::Present;
                    (found.rows.weight() <= found.max_weight).then_some(())?;
                }
            }
        }
        for (part, place) in &self.children {
            match &xml::children(values, part)[..] {
                // An empty element erases the fields within it, as `null` does in JSON.
                [only] if only.text == NULL.text => {
                    let fields = found.fields;
                    place.forget(found, true);
                    found.fields = fields;
                    found.put_all(&place.targets, *only)?;
                }
                children => place.take_xml(children, found, syntax)?,
            }
        }
        Some(())
    }

    /// Parses one value and passes it to its targets. Returns `None` if the value is invalid.
    fn take<'t>(&self, scan: &mut Scan<'t>, found: &mut Found<'_, 't>, leads: &mut Leads) -> Option<()> {
        let raw = scan.raw(|scan| match scan.peek()? {
            b'{' if !self.children.is_empty() => self.members(scan, found, leads),
            b'[' if !self.children.is_empty() => {
                scan.items(|at, scan| self.descend(self.of_index(at), scan, found, leads))
            }
            _ => scan.value(),
        })?;
        found.put_all(&self.targets, raw)
    }

    fn members<'t>(&self, scan: &mut Scan<'t>, found: &mut Found<'_, 't>, leads: &mut Leads) -> Option<()> {
        scan.enter()?;
        let mut nth = 0;
        loop {
            nth = self.usual_members(nth, scan, found, leads)?;
            let place = match leads.find(self.owner, nth, scan.rest()) {
                Some((length, place)) => {
                    scan.advance(length);
                    place
                }
                None => match scan.name(nth == 0)? {
                    Some(name) => self.learn(nth, &name, leads)?,
                    None => return Some(()),
                },
            };
            self.descend(place, scan, found, leads)?;
            nth += 1;
        }
    }

    /// Consumes members from the `nth` on, as long as each has a cached key, [`UsualTargets`], and a number or a string
    /// without escapes. Returns the index of the next member. In a function of its own, the loop fits into the registers.
    #[inline(never)]
    fn usual_members<'t>(
        &self,
        mut nth: usize,
        scan: &mut Scan<'t>,
        found: &mut Found<'_, 't>,
        leads: &Leads,
    ) -> Option<usize> {
        let (text, first) = scan.cursor();
        let (bytes, mut at) = (text.as_bytes(), first);
        while let Some((length, place)) = leads.find(self.owner, nth, &bytes[at..]) {
            let start = at + length;
            let is_string = bytes.get(start) == Some(&b'"');
            let end = match is_string {
                true => Some(end_of_plain_text(bytes, start + 1)).filter(|end| bytes.get(*end) == Some(&b'"')),
                false => end_of_number(bytes, start),
            };
            let Some(end) = end else { break };
            let next = end + usize::from(is_string);
            if let Some(place) = place {
                let Some(UsualTargets { column, is_position }) = self.children[place].1.usual else { break };
                if is_position {
                    found.position = Some(Raw { text: text.get(start..next)?, escaped: false });
                }
                if let Some(column) = column {
                    let value = text.get(start + usize::from(is_string)..end)?;
                    found.rows.set(column.into(), if is_string { Cell::Text(value) } else { Cell::Number(value) });
                    found.fields = Fields::Present;
                }
            }
            (at, nth) = (next, nth + 1);
        }
        scan.advance(at - first);
        // Each of these values was copied only once, so the rows cannot have grown by more than the record.
        (found.rows.weight() <= found.max_weight).then_some(nth)
    }

    /// Looks up the JSON key `name` in `children`, and caches the result as the `nth` key of the object.
    fn learn(&self, nth: usize, name: &Name<'_>, leads: &mut Leads) -> Option<Option<usize>> {
        let place = self.search(&unquoted(name.raw)?).ok();
        leads.insert(self.owner, nth, name.lead.as_bytes(), place);
        Some(place)
    }

    #[inline(always)]
    fn descend<'t>(
        &self,
        place: Option<usize>,
        scan: &mut Scan<'t>,
        found: &mut Found<'_, 't>,
        leads: &mut Leads,
    ) -> Option<()> {
        let Some(at) = place else { return scan.value() };
        let place = &self.children[at].1;
        if place.children.is_empty() {
            return found.put_all(&place.targets, scan.raw_value()?);
        }
        let fields = found.fields;
        place.forget(found, scan.peek() == Some(b'n'));
        found.fields = fields;
        place.take(scan, found, leads)
    }

    /// Clears the values that were extracted from fields nested under this pointer. This is needed when a JSON object
    /// repeats a key, because only the last occurrence counts. The fields become absent, unless their parent `is_null`.
    fn forget(&self, found: &mut Found<'_, '_>, is_null: bool) {
        for (_, place) in &self.children {
            for target in &place.targets {
                match *target {
                    ValueTarget::Column(column) if !is_null => found.rows.unset(column),
                    target => found.put(target, NULL).unwrap_or_default(),
                }
            }
            place.forget(found, is_null);
        }
    }
}

impl<'t> Found<'_, 't> {
    /// This uses a loop because the compiler does not inline `try_for_each` here, which costs a call for each value.
    #[inline(always)]
    fn put_all(&mut self, targets: &[ValueTarget], raw: Raw<'t>) -> Option<()> {
        for target in targets {
            self.put(*target, raw)?;
        }
        Some(())
    }

    #[inline(always)]
    fn put(&mut self, target: ValueTarget, raw: Raw<'t>) -> Option<()> {
        let cell = match (target, raw.text.as_bytes().first()?) {
            (ValueTarget::Position | ValueTarget::Records, _) => {
                self.position = Some(raw);
                return Some(());
            }
            (ValueTarget::Session, _) => {
                self.session = Some(raw);
                return Some(());
            }
            (ValueTarget::Condition(at), first) => {
                let text = if *first == b'"' { unquoted(raw)? } else { raw.text.into() };
                let holds = self.conditions[at].include((*first != b'n').then_some(&*text));
                self.met = self.met & !(1 << at) | u64::from(holds) << at;
                return Some(());
            }
            (ValueTarget::Record(_), _) | (_, b'{' | b'[') => Cell::Json(raw.text),
            (_, b'"') => Cell::Text(&unquoted(raw)?),
            (_, b'n') => Cell::Null,
            (_, b't') => Cell::Bool(true),
            (_, b'f') => Cell::Bool(false),
            _ => Cell::Number(raw.text),
        };
        if let ValueTarget::Column(column) | ValueTarget::Record(column) = target {
            self.rows.set(column, cell);
        }
        if let ValueTarget::Column(_) = target {
            self.fields = self.fields.max(if matches!(cell, Cell::Null) { Fields::Null } else { Fields::Present });
        }
        (self.rows.weight() <= self.max_weight).then_some(())
    }
}

/// Returns the error message for a text that could not be parsed.
fn parse_error(text: &str) -> String {
    match serde_json::from_str::<IgnoredAny>(text) {
        Err(error) => format!("not JSON: {error}"),
        Ok(_) => "unsupported JSON: it is nested too deeply, or contains an unpaired surrogate escape".to_owned(),
    }
}

/// The ASCII record separator, which some feeds put before or after each record (RFC 7464, SignalR).
pub(super) const SEPARATOR: u8 = 0x1e;

/// Strips leading and trailing white space and record separators.
pub(super) fn trimmed(mut text: &[u8]) -> &[u8] {
    loop {
        text = text.trim_ascii();
        match text {
            [SEPARATOR, rest @ ..] | [rest @ .., SEPARATOR] => text = rest,
            _ => return text,
        }
    }
}

/// True if `text` is a complete JSON object or array, so that any bytes after it belong to another record.
pub(super) fn is_complete(text: &[u8]) -> bool {
    let text = trimmed(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text));
    matches!(text.first(), Some(b'{' | b'['))
        && std::str::from_utf8(text).is_ok_and(|text| Scan::new(text).parses_as_one_value())
}

const NULL: Raw<'_> = Raw { text: "null", escaped: false };

/// Combines a feed session and the position found at `pointer` into the JSON array `[session, position]`, which serves
/// as the flow's position. Both values are validated as in the function `mark`.
pub(super) fn mark_in_session<'t>(
    session: Option<Raw<'t>>,
    raw: Raw<'t>,
    pointer: &str,
) -> Result<Option<Mark<'t>>, String> {
    let session = session.unwrap_or(NULL);
    mark(session, "the session")?;
    let text = format!("[{},{}]", session.text, raw.text);
    Ok(mark(raw, pointer)?.map(|_| Mark { kind: PositionKind::Pair, text: text.into() }))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::decoder) fn position<'t>(text: &'t str, pointer: &str) -> Result<Option<Mark<'t>>, String> {
        let places = PointerTree::of(pointer, ValueTarget::Position);
        places.value(text)?.map_or(Ok(None), |raw| mark(raw, pointer))
    }

    fn at(text: &str, pointer: &str) -> Option<String> {
        position(text, pointer).unwrap().map(|mark| mark.text.into())
    }

    #[test]
    fn a_position_keeps_the_exact_text_of_its_json_string_or_number() {
        assert_eq!(at(r#"{"seq":1.50}"#, "/seq").as_deref(), Some("1.50"));
        assert_eq!(
            at(r#"{"seq":123456789012345678901234567890}"#, "/seq").as_deref(),
            Some("123456789012345678901234567890")
        );
        assert_eq!(at(r#"{"seq":"a\"b"}"#, "/seq").as_deref(), Some("a\"b"));
        assert_eq!(at(r#"{"a":[{"b":1},{"b" : -2e3 }]}"#, "/a/1/b").as_deref(), Some("-2e3"));
        assert_eq!(at(r#"{"a/b":{"~":7}}"#, "/a~1b/~0").as_deref(), Some("7"));
        assert_eq!(at(r#"{"\u0061":1, "a":2}"#, "/a").as_deref(), Some("2"));
        assert_eq!(at(r#"{"a":{"b":1}, "a":{}}"#, "/a/b"), None);
        assert_eq!(at("17", "").as_deref(), Some("17"));
    }

    #[test]
    fn a_record_may_come_without_a_position() {
        for text in
            ["{}", r#"{"seq":null}"#, r#"{"seq":{"x":1}}"#, "[1,2]", "7", "\"seq\"", "true", "null", "1.5", "-1"]
        {
            assert_eq!(at(text, "/seq/y"), None, "{text}");
        }
        assert_eq!(at(r#"{"seq":null}"#, "/seq"), None);
        assert_eq!(at("[[0]]", "/00"), None);
        assert_eq!(at("[[0]]", "/5"), None);
    }

    #[test]
    fn an_invalid_position_value_gives_an_error_that_names_the_pointer() {
        for text in [r#"{"seq":{}}"#, r#"{"seq":[1]}"#, r#"{"seq":true}"#, r#"{"seq":"a\u0000b"}"#] {
            assert!(position(text, "/seq").unwrap_err().contains("\"/seq\""), "{text}");
        }
    }
}
