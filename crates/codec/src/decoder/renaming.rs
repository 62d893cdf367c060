//! Detects records that a later step of `each` misses, because the upstream has renamed their field.
//!
//! An element without the field of a step is normal, and often has other arrays. A GTFS alert has no stop times, for
//! example, and an order book's update may have only asks. Another field therefore counts only if the document does not
//! use it, it stands in place of one name of the step's pointer, and its elements have most of the expected fields.
//!
//! A *sibling* does not count while the step's field keeps returning. That is a similar field which has had other records
//! beside the step's field, as asks do beside bids. A field with the same records is not a sibling, even in another
//! order or format, because an API may send both names before it drops one.

use std::cmp::Ordering::Equal;

use super::{
    message::Message,
    ndjson::pointer_parts,
    number_order,
    plan::Plan,
    scan::{self, Raw},
    steps::{Path, Step},
    xml,
};
use crate::record::identity::stable_hash;

/// Maximum number of an array's elements that are compared with the expected fields.
const MAX_COMPARED_ELEMENTS: usize = 8;
/// Maximum number of candidates in one message that `where` may rule out. Each test parses the outer elements.
const MAX_TESTED_CANDIDATES: u8 = 8;
/// Number of messages in which siblings are looked for, at the start and after each suspicion.
const MAX_SIBLING_SEARCHES: u8 = 8;
/// The siblings are forgotten after this many messages in a row in which a step has missed its field.
const MAX_MISSES: u8 = 32;
/// Longer values are not compared, because each is compared with many others.
const MAX_COMPARED_BYTES: usize = 64;

/// The siblings that a flow's earlier messages have had.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Siblings {
    /// Hashes of the latest names.
    names: [u32; 4],
    searches: u8,
    misses: u8,
}

impl Siblings {
    /// Returns the evidence with which the next message starts.
    pub(super) fn next_evidence(self) -> StepEvidence {
        let seeks_sibling = self.searches < MAX_SIBLING_SEARCHES;
        StepEvidence { siblings: self.names, seeks_sibling, ..StepEvidence::default() }
    }

    pub(super) fn learn(&mut self, evidence: StepEvidence) {
        let StepEvidence { found, missed, siblings: names, .. } = evidence;
        let searches = if evidence.renamed() == 0 { self.searches.saturating_add(u8::from(found != 0)) } else { 0 };
        let misses = if missed & !found == 0 { 0 } else { self.misses + 1 };
        *self = if misses < MAX_MISSES { Siblings { names, searches, misses } } else { Siblings::default() };
    }
}

/// What one message shows about each `each` of a flow. Bit 0 stands for the codec's, and the next bits for the tables'.
#[derive(Clone, Copy, Default)]
pub(super) struct StepEvidence {
    /// The last step has found its field.
    pub(super) found: u64,
    /// An element lacks the field of a step.
    missed: u64,
    /// An element seems to have its records in another field.
    suspected: u64,
    tested_candidates: u8,
    siblings: [u32; 4],
    seeks_sibling: bool,
}

impl StepEvidence {
    /// Notes a walk that has started and ended at `path`. `branch` is the index of the table whose steps `each` has.
    pub(super) fn note(&mut self, plan: &Plan, (each, branch): (&Message, Option<usize>), path: &Path<'_, '_>) {
        let bit = 1 << branch.map_or(0, |at| at + 1);
        let (is_branch, siblings) = (branch.is_some(), self.siblings);
        let search = Search { plan, each, is_branch, siblings, seeks_sibling: path.has_arrived };
        if path.has_arrived {
            let is_first = self.found & bit == 0;
            self.found |= bit;
            if let Some(name) = (self.seeks_sibling && is_first).then(|| search.find_field(path, &mut 0)).flatten() {
                self.siblings.rotate_right(1);
                self.siblings[0] = name;
            }
        } else if path.has_missed && (self.found | self.suspected) & bit == 0 {
            self.missed |= bit;
            self.suspected |= search.find_field(path, &mut self.tested_candidates).map_or(0, |_| bit);
        }
    }

    /// Returns the bits of those that have found their field in no element, and seem to have missed records.
    pub(super) fn renamed(self) -> u64 {
        self.suspected & !self.found
    }
}

struct Search<'p> {
    plan: &'p Plan,
    each: &'p Message,
    is_branch: bool,
    siblings: [u32; 4],
    /// Whether to look for a new sibling, instead of a renamed field.
    seeks_sibling: bool,
}

impl Search<'_> {
    /// Returns the hash of the field's name.
    fn find_field(&self, start: &Path<'_, '_>, tested: &mut u8) -> Option<u32> {
        let (each, mut found) = (self.each, None);
        let first = if self.is_branch { start.elements.len() - 1 } else { 1 };
        for (depth, step) in each.steps.all.iter().enumerate().skip(first) {
            let next = each.steps.all.get(depth + 1);
            let expected = next.map_or(&each.fields[..], |next| next.parts.get(..1).unwrap_or_default());
            let mut path = start.with_text(start.last().text);
            path.max_depth = depth;
            // The complete walk has already succeeded.
            let _error = each.steps.walk(&mut path, &mut |path| {
                if found.is_none()
                    && *tested < MAX_TESTED_CANDIDATES
                    && let Some(name) = self.find_in(path.last().text, step, expected)
                {
                    found = each.origins.admits(path, each.width).then_some(name);
                    *tested += u8::from(found.is_none());
                }
                Ok(())
            });
        }
        found
    }

    fn find_in(&self, element: &str, step: &Step, expected: &[Box<str>]) -> Option<u32> {
        let (parts, mut found) = (&step.parts, None);
        let is_similar = |record: &str| self.is_similar(record, expected);
        let first_record = |value| self.find_element(value, (step, expected), MAX_COMPARED_ELEMENTS, is_similar);
        let own = match (value_at(element, parts), self.seeks_sibling) {
            (Some(value), true) => Some(Vec::from_iter(short_values(first_record(value)?, expected))),
            (None, false) => None,
            _ => return None,
        };
        let lacks_copy = |value, own: &[_]| {
            self.find_element(value, (step, expected), usize::MAX, |other| may_be_copy(own, other, expected)).is_none()
        };
        let is_candidate =
            |value| first_record(value).is_some() && own.as_ref().is_none_or(|own| lacks_copy(value, own));
        for at in 0..parts.len() {
            for parent in xml::find(element, &parts[..at]) {
                scan::members_while(parent.text, |name, value| {
                    // The member has either replaced this part of the pointer, or now encloses it.
                    let mut values = [at + 1, at].into_iter().flat_map(|rest| xml::find(value.text, &parts[rest..]));
                    found = found.or_else(|| {
                        let name = scan::unquoted(name).filter(|_| value.text.starts_with(['{', '[']))?;
                        let hash = stable_hash(&name) as u32;
                        let is_known = self.is_used(&name) || self.siblings.contains(&hash);
                        (!is_known && values.any(is_candidate)).then_some(hash)
                    });
                    found.is_none()
                });
            }
        }
        found
    }

    fn is_similar(&self, element: &str, expected: &[Box<str>]) -> bool {
        let present = expected.chunks(1).filter_map(|field| value_at(element, field)).count();
        // Without expected fields, the only other evidence is that the codec finds no records at all.
        element.starts_with(['{', '[']) && (present * 2 > expected.len() || expected.is_empty() && !self.is_branch)
    }

    /// Searches the first `limit` elements that the step would select in `value`.
    fn find_element<'t>(
        &self,
        value: Raw<'t>,
        (step, expected): (&Step, &[Box<str>]),
        limit: usize,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Option<&'t str> {
        let (mut found, mut count) = (None, 0);
        let mut compare = |element: &'t str| {
            (found, count) = (is_wanted(element).then_some(element), count + 1);
            found.is_none() && count < limit
        };
        if step.is_members {
            scan::members_while(value.text, |_, member| compare(member.text));
        } else if value.text.starts_with('[') || self.each.steps.is_xml && !expected.is_empty() {
            scan::elements_while(value, compare);
        }
        found
    }

    /// True if a step or a column has this name in its pointer.
    fn is_used(&self, name: &str) -> bool {
        let is_same = |part: &str| part == name || xml::matches_without_prefix(name, part);
        let all = self.plan.each.iter().chain(self.plan.branches.iter().map(|branch| &branch.each));
        all.flat_map(|each| &each.steps.all).flat_map(|step| &step.parts).any(|part| is_same(part))
            || self.plan.columns.iter().flatten().any(|pointer| pointer_parts(pointer).any(|part| is_same(&part)))
    }
}

/// Returns the values of a record's fields, without quotes.
fn short_values<'t>(record: &'t str, fields: &[Box<str>]) -> impl Iterator<Item = Option<&'t str>> {
    let values = fields.chunks(1).map(move |field| value_at(record, field));
    values.map(|value| Some(value?.text).filter(|it| it.len() <= MAX_COMPARED_BYTES).map(|it| it.trim_matches('"')))
}

/// True unless most of the fields that both records have are different.
fn may_be_copy(values: &[Option<&str>], other: &str, fields: &[Box<str>]) -> bool {
    let pairs = values.iter().zip(short_values(other, fields)).filter_map(|(own, other)| own.zip(other));
    let is_same = |(own, other): (&str, &str)| own == other || number_order::compare(own, other) == Some(Equal);
    pairs.map(|pair| if is_same(pair) { 1 } else { -1 }).sum::<i32>() >= 0
}

/// Uses the pointers of XML for JSON too, because they accept more shapes.
fn value_at<'t>(text: &'t str, parts: &[Box<str>]) -> Option<Raw<'t>> {
    xml::find(text, parts).into_iter().find(|value| value.text != "null")
}
