//! Detects records that a later step of `each` misses, because the upstream has renamed their field.
//!
//! An element without the field of a step is normal, and often has other arrays. A GTFS alert has no stop times, for
//! example, and an order book's update may have only asks. Another field therefore counts only if the document does not
//! use it, it stands in place of one name of the step's pointer, and its elements have most of the expected fields.

use super::{
    message::Message,
    ndjson::pointer_parts,
    plan::Plan,
    scan::{self, Raw},
    steps::{Path, Step},
    xml,
};

/// Maximum number of an array's elements that are compared with the expected fields.
const MAX_COMPARED_ELEMENTS: usize = 8;
/// Maximum number of candidates in one message that `where` may rule out. Each test parses the outer elements.
const MAX_TESTED_CANDIDATES: u8 = 8;

/// What one message shows about each `each` of a flow. Bit 0 stands for the codec's, and the next bits for the tables'.
#[derive(Clone, Copy, Default)]
pub(super) struct StepEvidence {
    /// The last step has found its field.
    pub(super) found: u64,
    /// An element seems to have its records in another field.
    suspected: u64,
    tested_candidates: u8,
}

impl StepEvidence {
    /// Notes a walk that has started and ended at `path`. `branch` is the index of the table whose steps `each` has.
    pub(super) fn note(&mut self, plan: &Plan, (each, branch): (&Message, Option<usize>), path: &Path<'_, '_>) {
        let bit = 1 << branch.map_or(0, |at| at + 1);
        if path.has_arrived {
            self.found |= bit;
        } else if path.has_missed && (self.found | self.suspected) & bit == 0 {
            let search = Search { plan, each, is_branch: branch.is_some() };
            self.suspected |= if search.finds_renamed_field(path, &mut self.tested_candidates) { bit } else { 0 };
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
}

impl Search<'_> {
    fn finds_renamed_field(&self, start: &Path<'_, '_>, tested: &mut u8) -> bool {
        let (each, mut is_found) = (self.each, false);
        let first = if self.is_branch { start.elements.len() - 1 } else { 1 };
        for (depth, step) in each.steps.all.iter().enumerate().skip(first) {
            let next = each.steps.all.get(depth + 1);
            let expected = next.map_or(&each.fields[..], |next| next.parts.get(..1).unwrap_or_default());
            let mut path = start.with_text(start.last().text);
            path.max_depth = depth;
            // The complete walk has already succeeded.
            let _error = each.steps.walk(&mut path, &mut |path| {
                if !is_found && *tested < MAX_TESTED_CANDIDATES && self.is_renamed_in(path.last().text, step, expected)
                {
                    is_found = each.origins.admits(path, each.width);
                    *tested += u8::from(!is_found);
                }
                Ok(())
            });
        }
        is_found
    }

    fn is_renamed_in(&self, element: &str, step: &Step, expected: &[Box<str>]) -> bool {
        let (parts, mut is_found) = (&step.parts, false);
        for at in 0..parts.len() {
            for parent in xml::find(element, &parts[..at]) {
                scan::members_while(parent.text, |name, value| {
                    // The member has either replaced this part of the pointer, or now encloses it.
                    let mut values = [at + 1, at].into_iter().flat_map(|rest| xml::find(value.text, &parts[rest..]));
                    is_found = is_found
                        || value.text.starts_with(['{', '['])
                            && scan::unquoted(name).is_some_and(|name| !self.is_used(&name))
                            && values.any(|value| self.has_records(value, step, expected));
                    !is_found
                });
            }
        }
        is_found && !has_value(element, parts)
    }

    fn has_records(&self, value: Raw<'_>, step: &Step, expected: &[Box<str>]) -> bool {
        let (mut is_found, mut count) = (false, 0);
        let mut compare = |element: &str| {
            let present = expected.chunks(1).filter(|field| has_value(element, field)).count();
            // Without expected fields, the only other evidence is that the codec finds no records at all.
            is_found = element.starts_with(['{', '['])
                && (present * 2 > expected.len() || expected.is_empty() && !self.is_branch);
            count += 1;
            !is_found && count < MAX_COMPARED_ELEMENTS
        };
        if step.is_members {
            scan::members_while(value.text, |_, member| compare(member.text));
        } else if value.text.starts_with('[') || self.each.steps.is_xml && !expected.is_empty() {
            scan::elements_while(value, compare);
        }
        is_found
    }

    /// True if a step or a column has this name in its pointer.
    fn is_used(&self, name: &str) -> bool {
        let is_same = |part: &str| part == name || xml::matches_without_prefix(name, part);
        let all = self.plan.each.iter().chain(self.plan.branches.iter().map(|branch| &branch.each));
        all.flat_map(|each| &each.steps.all).flat_map(|step| &step.parts).any(|part| is_same(part))
            || self.plan.columns.iter().flatten().any(|pointer| pointer_parts(pointer).any(|part| is_same(&part)))
    }
}

/// Uses the pointers of XML for JSON too, because they accept more shapes.
fn has_value(text: &str, parts: &[Box<str>]) -> bool {
    xml::find(text, parts).iter().any(|value| value.text != "null")
}
