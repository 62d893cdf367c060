//! Finds all errors in a document, although serde stops at the first.
//!
//! After each error, a copy of the tree is repaired and read again: a misspelt key is corrected, an invalid value is
//! removed, and a missing key gets a placeholder. The repaired document is used only to look for further errors.

use std::{borrow::Cow, sync::LazyLock};

use serde::de::DeserializeOwned;

use super::{
    diagnosis::{self, ErrorCause, ReadFailure},
    location::LocatedError,
    split::Piece,
    tree::{self, TreeKey, TreeNode, Value},
};
use crate::flow::spec::SpecProblem;

/// Maximum number of attempts to deserialise one document while looking for further errors.
const MAX_ATTEMPTS: usize = 200;
/// Maximum number of tree nodes to visit, summed over all attempts to deserialise one document. The limit ensures that
/// a very large invalid document is rejected quickly.
const MAX_VISITED_NODES: usize = 500_000;

/// The values that are tried for a missing key. Each required field of a flow or a catalog accepts one of them.
static PLACEHOLDERS: LazyLock<TreeNode> = LazyLock::new(|| {
    let text = "[x, 1s, {}, { env: X }, { at: /x }, { ndjson: {} }, { stdout: {} }, { file: { path: x } }, standby, 1]";
    tree::parse(&Piece { text, line: 1, column: 1, json: false }).expect("the placeholders are valid YAML")
});

/// How much work to spend on a document that cannot be deserialised.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Search {
    /// Stop at the first error. The API uses this, because it must reject an invalid request cheaply.
    FirstError,
    /// Look for all errors.
    AllErrors,
}

/// The result of reading a tree that may contain errors.
pub(super) struct Recovered<'t, T> {
    /// The deserialised value, or `None` if the tree could not be repaired. Unless `faults` is empty, the value
    /// includes repairs and differs from what the author wrote.
    pub(super) value: Option<T>,
    pub(super) faults: Vec<LocatedError>,
    pub(super) repairs: Repairs<'t>,
}

/// A document tree, and the repairs that were made to it to get past errors.
pub(super) struct Repairs<'t> {
    pub(super) tree: Cow<'t, TreeNode>,
    /// The key paths of the values that were removed or invented.
    changed: Vec<Vec<String>>,
    /// The error for each unknown key, and the path of that key.
    pub(super) unknown_keys: Vec<(LocatedError, Vec<String>)>,
    /// The path of the latest placeholder, and its index in [`PLACEHOLDERS`].
    placeholder: Option<(Vec<usize>, usize)>,
    /// The path of the mapping or list that the latest removal left empty.
    emptied: Option<Vec<usize>>,
}

/// Reads the value in the tree, and collects all errors on the way.
pub(super) fn read<T: DeserializeOwned>(node: &TreeNode, search: Search) -> Recovered<'_, T> {
    let mut repairs = Repairs {
        tree: Cow::Borrowed(node),
        changed: Vec::new(),
        unknown_keys: Vec::new(),
        placeholder: None,
        emptied: None,
    };
    let (mut faults, mut attempts) = (Vec::new(), 0);
    let value = loop {
        let failure = match diagnosis::attempt(&repairs.tree) {
            Ok(value) => break Some(value),
            Err(failure) => failure,
        };
        if !repairs.caused(&failure) {
            faults.push(failure.fault.clone());
        }
        attempts += 1;
        if search == Search::FirstError {
            break None;
        }
        if attempts == MAX_ATTEMPTS || attempts * size(node) > MAX_VISITED_NODES {
            let message = "stopped checking this document here; fix the errors above, and check it again".to_owned();
            faults.push(LocatedError { message, ..faults.last().cloned().unwrap_or(failure.fault) });
            break None;
        }
        if repairs.repair(&failure).is_none() {
            break None;
        }
    };
    Recovered { value, faults, repairs }
}

impl Repairs<'_> {
    /// Returns whether a validation problem may have been caused by an automatic repair rather than by the document's
    /// author.
    ///
    /// This is true in two cases:
    ///
    /// - The problem concerns a repaired value, or a value that contains it or is nested in it.
    /// - The problem's message names a repaired value's field or top-level section.
    pub(super) fn may_explain(&self, problem: &SpecProblem) -> bool {
        // Braces count as part of a word, because `{position}` is a placeholder and not the field `position`.
        let words = || problem.message.split(|c: char| !c.is_alphanumeric() && !"_{}".contains(c));
        let is_named = |keys: &[String]| match keys {
            // For labels and params, look only for the section's name in the error message. Their keys are chosen by
            // the user, and could appear in any message by coincidence.
            [section, ..] if section == "labels" || section == "params" => words().any(|word| word == section),
            _ => words().any(|word| keys.first().into_iter().chain(keys.last()).any(|key| key == word)),
        };
        // Ignore error messages that name an unknown key. No field depends on such a key, so repairing it cannot cause
        // an error in another field.
        let is_unknown = |keys: &Vec<String>| self.unknown_keys.iter().any(|(_, unknown)| unknown == keys);
        self.changed
            .iter()
            .any(|keys| are_nested(&keys.join("."), &problem.path) || !is_unknown(keys) && is_named(keys))
    }

    /// Returns whether this error was caused by an earlier repair rather than by the document's author.
    fn caused(&self, failure: &ReadFailure) -> bool {
        let was_removed = |key| self.changed.contains(&[self.keys(&failure.path), vec![key]].concat());
        let is_in_placeholder = self.placeholder.as_ref().is_some_and(|(path, _)| failure.path.starts_with(path));
        is_in_placeholder
            || match failure.cause {
                ErrorCause::MissingKey(key) => was_removed(key.to_owned()),
                ErrorCause::InvalidValue => self.emptied.as_ref() == Some(&failure.path),
                ErrorCause::UnknownKey(_) => false,
            }
    }

    /// Changes the tree so that the next attempt gets past this error. Returns `None` if that is impossible.
    fn repair(&mut self, failure: &ReadFailure) -> Option<()> {
        if let Some((path, index)) = self.placeholder.take().filter(|(path, _)| failure.path.starts_with(path)) {
            return self.try_placeholder(path, index + 1);
        }
        let path = failure.path.as_slice();
        if matches!(failure.cause, ErrorCause::UnknownKey(_)) {
            self.unknown_keys.push((failure.fault.clone(), self.keys(path)));
        }
        match failure.cause {
            ErrorCause::MissingKey(key) => self.insert(path, key),
            ErrorCause::UnknownKey(Some(similar)) => self.rename(path, similar),
            ErrorCause::UnknownKey(None) | ErrorCause::InvalidValue => None,
        }
        .or_else(|| self.remove(path))
    }

    fn insert(&mut self, mapping: &[usize], name: &str) -> Option<()> {
        let spot = self.tree.spot;
        let entries = self.entries_without(mapping, name)?;
        entries.push((TreeKey { name: name.to_owned(), spot }, TreeNode { spot, value: Value::Null }));
        let path = [mapping, &[entries.len() - 1]].concat();
        self.changed.push(self.keys(&path));
        self.try_placeholder(path, 0)
    }

    /// Sets the missing key at `path` to the value at position `index` in `PLACEHOLDERS`. If all placeholders have been
    /// tried, removes the mapping that lacks the key.
    fn try_placeholder(&mut self, path: Vec<usize>, index: usize) -> Option<()> {
        let Some(placeholder) = PLACEHOLDERS.documents().get(index) else { return self.remove(path.split_last()?.1) };
        *self.node(&path)? = placeholder.clone();
        self.placeholder = Some((path, index));
        Some(())
    }

    fn rename(&mut self, path: &[usize], name: &str) -> Option<()> {
        let (index, mapping) = path.split_last()?;
        name.clone_into(&mut self.entries_without(mapping, name)?.get_mut(*index)?.0.name);
        Some(())
    }

    fn remove(&mut self, path: &[usize]) -> Option<()> {
        let (index, parent) = path.split_last()?;
        self.changed.push(self.keys(path));
        let container = self.node(parent)?;
        match &mut container.value {
            Value::Map(entries) if *index < entries.len() => drop(entries.remove(*index)),
            Value::List(items) if *index < items.len() => drop(items.remove(*index)),
            _ => return None,
        }
        self.emptied = (size(container) == 1).then(|| parent.to_vec());
        Some(())
    }

    /// Returns the entries of the mapping at `path`, unless it already has the key `name`.
    fn entries_without(&mut self, path: &[usize], name: &str) -> Option<&mut Vec<(TreeKey, TreeNode)>> {
        let Value::Map(entries) = &mut self.node(path)?.value else { return None };
        entries.iter().all(|(key, _)| key.name != name).then_some(entries)
    }

    fn node(&mut self, path: &[usize]) -> Option<&mut TreeNode> {
        path.iter().try_fold(self.tree.to_mut(), |node, index| match &mut node.value {
            Value::Map(entries) => entries.get_mut(*index).map(|(_, value)| value),
            Value::List(items) => items.get_mut(*index),
            _ => None,
        })
    }

    /// Converts a path of indices to a path of keys. The result stops at the first list, because removing an item
    /// changes the indices of the items after it.
    fn keys(&self, path: &[usize]) -> Vec<String> {
        let mut node = &*self.tree;
        let key = |index: &usize| {
            let Value::Map(entries) = &node.value else { return None };
            let (key, value) = entries.get(*index)?;
            node = value;
            Some(key.name.clone())
        };
        path.iter().map_while(key).collect()
    }
}

/// Returns whether two dotted paths are equal, or one is a prefix of the other. An empty path does not count as a
/// prefix.
pub(super) fn are_nested(one: &str, other: &str) -> bool {
    one.split('.').zip(other.split('.')).all(|(a, b)| a == b)
}

/// Counts the nodes of a tree.
fn size(node: &TreeNode) -> usize {
    1 + match &node.value {
        Value::Map(entries) => entries.iter().map(|(_, value)| size(value)).sum(),
        Value::List(items) => items.iter().map(size).sum(),
        _ => 0,
    }
}
