//! Follows the steps of `each` from a message to its records, without building a tree.

use std::cell::Cell;

use tenure_document::flow::spec::StepRef;

use super::{
    ndjson::{PointerTree, ValueTarget, pointer_parts},
    scan::{self, Raw},
    xml,
};

/// The steps from a message to its records.
#[derive(Debug)]
pub(super) struct Steps {
    pub(super) all: Box<[Step]>,
    pub(super) is_xml: bool,
    /// The parallel arrays beside the array of the last step, with their pointers.
    parallel: Box<[(Box<str>, PointerTree)]>,
}

#[derive(Debug)]
pub(super) struct Step {
    pointer: Box<str>,
    pub(super) parts: Box<[Box<str>]>,
    tree: PointerTree,
    pub(super) is_members: bool,
}

/// The message, or an element that a step has selected.
#[derive(Clone, Copy)]
pub(super) struct Element<'t> {
    pub(super) text: &'t str,
    /// The name of an object's member, as a JSON string.
    pub(super) key: Option<&'t str>,
    pub(super) index: u32,
    /// Differs for all elements of a message.
    pub(super) id: u64,
    /// Equal for the elements that have the same text around them.
    pub(super) section: u64,
    /// The text of the enclosing element before and after this element and its siblings.
    around: [&'t str; 2],
}

/// The elements from the message down to the current one.
pub(super) struct Path<'p, 't> {
    pub(super) elements: Vec<Element<'t>>,
    last_id: &'p Cell<u64>,
    /// The indexes that the elements had before their siblings were removed.
    stored_indexes: &'p [u32],
    /// The number of steps after which a walk visits an element, even if it is not a record.
    pub(super) max_depth: usize,
    /// Whether an element has lacked the field of a step, and whether the last step has found its field.
    pub(super) has_missed: bool,
    pub(super) has_arrived: bool,
}

/// Why the rest of a message is not read.
pub(super) enum Stop {
    /// The message does not have the shape that the steps or the pointers describe.
    Shape(String),
    /// The message's rows would use too much memory.
    TooHeavy,
}

impl<'p, 't> Path<'p, 't> {
    /// Starts at a message. `last_id` must be used for no other message.
    pub(super) fn new(message: &'t str, last_id: &'p Cell<u64>, stored_indexes: &'p [u32]) -> Path<'p, 't> {
        let mut elements = Vec::with_capacity(4);
        elements.push(Element { text: message, key: None, index: 0, id: 0, section: 0, around: [""; 2] });
        Path { elements, last_id, stored_indexes, max_depth: usize::MAX, has_missed: false, has_arrived: false }
    }

    /// Returns the same path, with another text for its last element.
    pub(super) fn with_text<'s>(&self, text: &'s str) -> Path<'p, 's>
    where
        't: 's,
    {
        let mut elements: Vec<Element<'s>> = self.elements.clone();
        elements.last_mut().into_iter().for_each(|last| last.text = text);
        Path {
            elements,
            last_id: self.last_id,
            stored_indexes: self.stored_indexes,
            max_depth: self.max_depth,
            has_missed: false,
            has_arrived: false,
        }
    }

    pub(super) fn last(&self) -> &Element<'t> {
        &self.elements[self.elements.len() - 1]
    }

    /// Returns the indexes of the elements that enclose the last one, outermost first.
    pub(super) fn outer_indexes(&self) -> Box<[u32]> {
        self.elements.iter().take(self.elements.len() - 1).skip(1).map(|element| element.index).collect()
    }

    /// Returns the size of [`Path::enclosing_text`].
    pub(super) fn enclosing_bytes(&self) -> usize {
        let size = |it: &Element<'_>| it.around[0].len() + it.around[1].len() + it.key.map_or(0, |key| key.len() + 1);
        self.elements.iter().map(size).sum()
    }

    /// Returns the text before and after the last element, in a message in which no element has siblings.
    pub(super) fn enclosing_text(&self) -> [String; 2] {
        let before = |it: &Element<'t>| [it.around[0]].into_iter().chain(it.key.into_iter().flat_map(|key| [key, ":"]));
        [self.elements.iter().flat_map(before).collect(), self.elements.iter().rev().map(|it| it.around[1]).collect()]
    }

    fn next_id(&self) -> u64 {
        self.last_id.update(|id| id + 1);
        self.last_id.get()
    }
}

type Visit<'v, 't> = &'v mut dyn FnMut(&Path<'_, 't>) -> Result<(), Stop>;

impl Steps {
    pub(super) fn new<'e>(
        steps: impl Iterator<Item = StepRef<'e>>,
        is_xml: bool,
        parallel: Box<[(Box<str>, PointerTree)]>,
    ) -> Steps {
        let step = |StepRef { pointer, is_members }| Step {
            pointer: pointer.into(),
            parts: pointer_parts(pointer).collect(),
            tree: PointerTree::of(pointer, ValueTarget::Records),
            is_members,
        };
        Steps { all: steps.map(step).collect(), is_xml, parallel }
    }

    /// Calls `visit` for each record within the last element of `path`. The elements must be valid JSON.
    pub(super) fn walk<'t>(&self, path: &mut Path<'_, 't>, visit: Visit<'_, 't>) -> Result<(), Stop> {
        self.walk_from(None, path, visit)
    }

    /// Like [`Steps::walk`]. `known` is the value at the next step's pointer, if the caller has already found it.
    pub(super) fn walk_from<'t>(
        &self,
        known: Option<Raw<'t>>,
        path: &mut Path<'_, 't>,
        visit: Visit<'_, 't>,
    ) -> Result<(), Stop> {
        let (depth, text) = (path.elements.len() - 1, path.last().text);
        let Some(step) = self.all.get(depth).filter(|_| depth < path.max_depth) else { return visit(path) };
        let (single, several) = match known {
            _ if self.is_xml => (None, xml::find(text, &step.parts)),
            Some(known) => (Some(known), Vec::new()),
            None => (step.tree.value(text).map_err(Stop::Shape)?, Vec::new()),
        };
        let (mut count, mut is_found) = (0, false);
        for value in single.into_iter().chain(several).filter(|value| value.text != "null") {
            is_found = true;
            self.enter(step, value, &mut count, path, visit)?;
        }
        if !is_found && let Some(error) = self.hidden_records(depth, text) {
            return Err(Stop::Shape(error));
        }
        let has_arrived = is_found && depth + 1 == self.all.len();
        // A stored record has lost its siblings, whereas its parallel arrays are complete.
        if has_arrived && depth >= path.stored_indexes.len() {
            self.check_parallel_arrays(text, count)?;
        }
        path.has_missed |= !is_found;
        path.has_arrived |= has_arrived;
        Ok(())
    }

    /// Fails if a parallel array in `text` has values that none of the `records` gets.
    fn check_parallel_arrays(&self, text: &str, records: u32) -> Result<(), Stop> {
        for (pointer, tree) in &self.parallel {
            let mut values = 0_u32;
            if let Some(array) = tree.value(text).map_err(Stop::Shape)? {
                scan::elements(array, |_| values += 1);
            }
            if values > records {
                let error = format!("the array at {pointer:?} has {values} values, but `each` selects only {records}");
                return Err(Stop::Shape(error));
            }
        }
        Ok(())
    }

    /// Walks the elements of a value that `step` has found. `count` is the number of the step's earlier elements.
    fn enter<'t>(
        &self,
        step: &Step,
        value: Raw<'t>,
        count: &mut u32,
        path: &mut Path<'_, 't>,
        visit: Visit<'_, 't>,
    ) -> Result<(), Stop> {
        let (depth, text) = (path.elements.len() - 1, path.last().text);
        let is_collection = value.text.starts_with(if step.is_members { '{' } else { '[' });
        let (start, bracket) = (value.text.as_ptr().addr() - text.as_ptr().addr(), usize::from(is_collection));
        let around = [&text[..start + bracket], &text[start + value.text.len() - bracket..]];
        let (shared_section, mut result) = (path.next_id(), Ok(()));
        let mut select = |key: Option<&'t str>, text: &'t str| {
            let (id, index) = (path.next_id(), path.stored_indexes.get(depth).copied().unwrap_or(*count));
            let section = if key.is_some() { id } else { shared_section };
            *count = count.saturating_add(1);
            path.elements.push(Element { text, key, index, id, section, around });
            result = self.walk(path, visit);
            path.elements.pop();
            result.is_ok()
        };
        if !step.is_members {
            scan::elements_while(value, |element| select(None, element));
        } else if is_collection {
            scan::members_while(value.text, |key, member| select(Some(key.text), member.text));
        } else if value.text.strip_prefix('[').is_none_or(|rest| rest.trim_ascii() != "]") {
            // PHP writes an empty object as an empty array, so only that is not an error.
            return Err(Stop::Shape(format!("`each` needs an object at {:?}, but found another value", step.pointer)));
        }
        result
    }

    /// Returns an error if the step at `depth` has found nothing in `text` only because `text` has another shape.
    pub(super) fn hidden_records(&self, depth: usize, text: &str) -> Option<String> {
        let Step { pointer, parts, .. } = self.all.get(depth).filter(|_| !self.is_xml)?;
        if depth > 0 && !text.starts_with(['{', '[', 'n']) {
            return Some(format!("`each` needs an object that contains {pointer:?}, but found a plain value"));
        }
        is_behind_collection(text, parts, false).then(|| {
            format!(
                "the `each` pointer {pointer:?} meets an array or object whose elements contain the records; give it a \
                 step of its own, as in `each: [/data, /gps]`"
            )
        })
    }
}

/// True if `parts` would lead to a value if they applied to each element of an array, or if `*` meant any element.
fn is_behind_collection(text: &str, parts: &[Box<str>], has_crossed: bool) -> bool {
    let Some((part, rest)) = parts.split_first() else { return has_crossed && text != "null" };
    let (is_wildcard, mut is_found) = (&**part == "*", false);
    if text.starts_with('[') {
        let (wanted, mut indexes) = (part.parse::<usize>().ok(), 0..);
        scan::elements_while(Raw { text, escaped: true }, |element| {
            is_found = match wanted {
                Some(_) => wanted == indexes.next() && is_behind_collection(element, rest, has_crossed),
                None => is_behind_collection(element, if is_wildcard { rest } else { parts }, true),
            };
            !is_found
        });
    } else {
        scan::members_while(text, |key, member| {
            is_found = (is_wildcard || scan::unquoted(key).is_some_and(|key| *key == **part))
                && is_behind_collection(member.text, rest, has_crossed || is_wildcard);
            !is_found
        });
    }
    is_found
}
