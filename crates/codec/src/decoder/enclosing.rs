//! The values that a record gets from the elements that enclose it: fields, keys, indexes and parallel arrays.

use std::ops::Range;

use tenure_document::flow::spec::{Place, PlaceValue, Values};

use super::{
    ndjson::{PointerTree, Syntax, ValueTarget},
    scan,
    steps::{Path, Stop},
};
use crate::record::{Extent, Rows};

/// Stands for an element that has not been read.
const NO_ELEMENT: u64 = u64::MAX;

/// The texts from which a record gets values, other than its own and the message's. Those that change less often come
/// first.
#[derive(Debug, Default)]
pub(super) struct Origins(Vec<Origin>);

/// One text, and the values to extract from it.
#[derive(Debug)]
struct Origin {
    /// The element's place in a [`Path`].
    level: usize,
    text: OriginText,
    places: PointerTree,
    conditions: Vec<Values>,
}

#[derive(Debug)]
enum OriginText {
    Element,
    Key,
    Index,
    /// The element of the array at this pointer that has the record's index.
    Parallel(Box<str>, PointerTree),
}

/// The values for the current record of a message. Each origin is read again only when its element changes.
#[derive(Debug, Default)]
pub(super) struct EnclosingValues {
    /// The message's row, followed by one row for each origin.
    pub(super) rows: Rows,
    states: Vec<OriginState>,
}

#[derive(Debug)]
struct OriginState {
    /// The element for which the row was read.
    element: u64,
    start: Extent,
    is_wanted: bool,
    /// The element that has the parallel array, and the places of the array's values in that element.
    array: (u64, Option<Vec<Range<u32>>>),
}

impl Origins {
    /// Adds a pointer that refers to the element at `level`. `target` is a column's index, or a condition.
    pub(super) fn add(&mut self, level: usize, place: Place<'_>, target: Result<usize, &Values>, syntax: &Syntax) {
        let (text, pointer) = match place.value {
            PlaceValue::At(pointer) => (OriginText::Element, pointer),
            PlaceValue::Key => (OriginText::Key, ""),
            PlaceValue::Index => (OriginText::Index, ""),
            PlaceValue::Parallel { array, rest } => {
                (OriginText::Parallel(array.into(), array_tree(array, syntax)), rest)
            }
        };
        let new = Origin { level, text, places: PointerTree::new(syntax), conditions: Vec::new() };
        let at = self.0.binary_search_by(|known| known.order().cmp(&new.order())).unwrap_or_else(|at| {
            self.0.insert(at, new);
            at
        });
        let origin = &mut self.0[at];
        match target {
            Ok(column) if matches!(origin.text, OriginText::Element) => origin.places.add_column(pointer, column),
            Ok(column) => origin.places.add(pointer, ValueTarget::Column(column)),
            Err(values) => {
                origin.places.add(pointer, ValueTarget::Condition(origin.conditions.len()));
                origin.conditions.push(values.clone());
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_parallel_array(&self) -> bool {
        self.0.iter().any(|origin| matches!(origin.text, OriginText::Parallel(..)))
    }

    /// Returns the pointer of each parallel array in the element at `level`, and the tree that finds it.
    pub(super) fn parallel_arrays(&self, level: usize, syntax: &Syntax) -> Box<[(Box<str>, PointerTree)]> {
        let array = |origin: &Origin| match &origin.text {
            OriginText::Parallel(pointer, _) => Some((pointer.clone(), array_tree(pointer, syntax))),
            OriginText::Element | OriginText::Key | OriginText::Index => None,
        };
        self.0.iter().filter(|origin| origin.level == level).filter_map(array).collect()
    }

    /// True unless the fields or the key of an element of `path` fail a condition. `path` may end before a record.
    pub(super) fn admits(&self, path: &Path<'_, '_>, width: usize) -> bool {
        self.0.iter().filter(|origin| !origin.conditions.is_empty()).all(|origin| {
            let text = path.elements.get(origin.level).and_then(|element| match origin.text {
                OriginText::Element => Some(element.text),
                OriginText::Key => element.key,
                OriginText::Index | OriginText::Parallel(..) => None,
            });
            text.is_none_or(|text| {
                let mut rows = Rows::default();
                rows.add(width);
                origin.places.read(text, &origin.conditions, &mut rows, usize::MAX).is_ok_and(|read| read.is_wanted)
            })
        })
    }

    /// Brings `values` up to date for the record at the end of `path`. Returns true if they may have changed. `width` is
    /// the number of cells in a row.
    pub(super) fn update(
        &self,
        values: &mut EnclosingValues,
        path: &Path<'_, '_>,
        width: usize,
        max_weight: usize,
    ) -> Result<bool, Stop> {
        let EnclosingValues { rows, states } = values;
        let is_stale =
            |at: &usize| states.get(*at).is_none_or(|state| state.element != self.0[*at].element_of_row(path));
        let Some(first) = (0..self.0.len()).find(is_stale) else { return Ok(false) };
        states.get(first).into_iter().for_each(|state| rows.truncate(state.start));
        states.resize_with(self.0.len(), || OriginState {
            element: NO_ELEMENT,
            start: Extent::default(),
            is_wanted: true,
            array: (NO_ELEMENT, None),
        });
        for (origin, state) in self.0.iter().zip(states).skip(first) {
            (state.element, state.start) = (origin.element_of_row(path), rows.extent());
            let (element, index) = (&path.elements[origin.level], path.elements[origin.level].index.to_string());
            let text = match &origin.text {
                OriginText::Element => Some(element.text),
                OriginText::Key => element.key,
                OriginText::Index => Some(&*index),
                OriginText::Parallel(pointer, array) => state.parallel_value(pointer, array, origin.level, path)?,
            };
            rows.add(width);
            let Some(text) = text else {
                state.is_wanted = origin.conditions.iter().all(|values| values.include(None));
                continue;
            };
            state.is_wanted = match origin.places.read(text, &origin.conditions, rows, max_weight) {
                Ok(read) => read.is_wanted,
                Err(_) if rows.weight() > max_weight => return Err(Stop::TooHeavy),
                Err(error) => return Err(Stop::Shape(error)),
            };
        }
        Ok(true)
    }
}

fn array_tree(pointer: &str, syntax: &Syntax) -> PointerTree {
    let mut tree = PointerTree::new(syntax);
    tree.add(pointer, ValueTarget::Records);
    tree
}

impl Origin {
    fn order(&self) -> (Option<&str>, usize, u8) {
        match &self.text {
            OriginText::Element => (None, self.level, 0),
            OriginText::Key => (None, self.level, 1),
            OriginText::Index => (None, self.level, 2),
            OriginText::Parallel(pointer, _) => (Some(pointer), self.level, 0),
        }
    }

    /// Returns the ID of the element with which this origin's values change.
    fn element_of_row(&self, path: &Path<'_, '_>) -> u64 {
        if matches!(self.text, OriginText::Parallel(..)) { path.last().id } else { path.elements[self.level].id }
    }
}

impl OriginState {
    /// Returns the value for the current record, or `None` if the entire array is missing.
    fn parallel_value<'t>(
        &mut self,
        pointer: &str,
        array: &PointerTree,
        level: usize,
        path: &Path<'_, 't>,
    ) -> Result<Option<&'t str>, Stop> {
        let (owner, index) = (&path.elements[level], path.last().index);
        if self.array.0 != owner.id {
            let found = array.value(owner.text).map_err(Stop::Shape)?.filter(|array| array.text != "null");
            let places = found.map(|array| {
                let mut places = Vec::new();
                scan::elements(array, |value| {
                    let start = (value.as_ptr().addr() - owner.text.as_ptr().addr()) as u32;
                    places.push(start..start + value.len() as u32);
                });
                places
            });
            self.array = (owner.id, places);
        }
        let Some(places) = &self.array.1 else { return Ok(None) };
        let too_short =
            || Stop::Shape(format!("the array at {pointer:?} has no value for the record with the index {index}"));
        let place = places.get(index as usize).ok_or_else(too_short)?;
        Ok(Some(&owner.text[place.start as usize..place.end as usize]))
    }
}

impl EnclosingValues {
    /// Forgets everything about the previous message, except for `rows`.
    pub(super) fn reset(&mut self) {
        self.states.clear();
    }

    /// True if the values meet all conditions that refer to an origin.
    pub(super) fn is_wanted(&self) -> bool {
        self.states.iter().all(|state| state.is_wanted)
    }
}
