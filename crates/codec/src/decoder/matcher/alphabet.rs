//! Reduces Unicode to the few characters that one pattern can distinguish.
//!
//! The library compiles each occurrence of `\w` to hundreds of states. A few of them exceed the limit of its fastest
//! engine, and `\w{1,255}` needs many megabytes in every thread. Yet most patterns treat `ü` exactly like `é`. Such
//! characters are therefore replaced by one substitute, both in the pattern's classes and in a copy of the line. A
//! substitute has the same length in UTF-8, so the offsets of a match also apply to the original line.

use std::collections::{BTreeSet, HashMap};

use tenure_document::flow::spec::{PatternClass, PatternParts};

/// The first characters that have two, three and four bytes in UTF-8.
const FIRST_OF_LENGTH: [char; 3] = ['\u{80}', '\u{800}', '\u{10000}'];

/// The substitutes for the characters outside ASCII.
#[derive(Debug)]
pub(super) struct Alphabet {
    /// The first character of each run of characters that have the same substitute, with that substitute, in order.
    runs: Box<[(char, char)]>,
    /// All characters that can occur in a reduced text, in order.
    chars: Box<[char]>,
}

impl Alphabet {
    pub(super) fn new(classes: &[PatternClass]) -> Alphabet {
        // `\b` distinguishes the characters of `\w`, even if no class does.
        let word = PatternParts::of(r"\w").expect("the pattern is valid").classes;
        let classes: BTreeSet<_> = classes.iter().chain(&word).map(|class| class.chars.ranges()).collect();
        let ranges = classes.iter().copied().flatten();
        let edges = ranges.flat_map(|range| [Some(range.start()), (range.end()..=char::MAX).nth(1)]).flatten();
        let mut starts: Vec<char> = edges.filter(|edge| !edge.is_ascii()).chain(FIRST_OF_LENGTH).collect();
        starts.sort_unstable();
        starts.dedup();

        // All characters between two starts belong to the same classes.
        let mut memberships = vec![Vec::new(); starts.len()];
        for (number, class) in classes.iter().enumerate() {
            for range in *class {
                let (from, to) = indices_between(&starts, range.start(), range.end());
                memberships[from..to].iter_mut().for_each(|classes| classes.push(number));
            }
        }
        let mut substitutes = HashMap::new();
        let runs = (starts.into_iter().zip(memberships))
            .map(|(start, classes)| (start, *substitutes.entry((start.len_utf8(), classes)).or_insert(start)))
            .collect();
        let chars: BTreeSet<char> = ('\0'..='\x7f').chain(substitutes.into_values()).collect();
        Alphabet { runs, chars: chars.into_iter().collect() }
    }

    /// Returns the fewest ranges that match the same characters of a reduced text as the sorted `ranges` do.
    pub(super) fn reduce_class(&self, ranges: Vec<(char, char)>) -> Vec<(char, char)> {
        let mut reduced: Vec<(usize, usize)> = Vec::new();
        for (from, to) in ranges.into_iter().map(|(start, end)| indices_between(&self.chars, start, end)) {
            match reduced.last_mut() {
                Some((_, end)) if *end == from => *end = to,
                _ if from < to => reduced.push((from, to)),
                _ => (),
            }
        }
        reduced.into_iter().map(|(from, to)| (self.chars[from], self.chars[to - 1])).collect()
    }

    /// Replaces the content of `reduced` with `text`, in which each character outside ASCII becomes its substitute.
    pub(super) fn reduce_text(&self, mut text: &str, reduced: &mut String) {
        reduced.clear();
        loop {
            let (ascii, rest) = text.split_at(text.bytes().position(|byte| !byte.is_ascii()).unwrap_or(text.len()));
            reduced.push_str(ascii);
            let Some(next) = rest.chars().next() else { return };
            reduced.push(self.runs[self.runs.partition_point(|(start, _)| *start <= next) - 1].1);
            text = &rest[next.len_utf8()..];
        }
    }
}

/// Returns the half-open range of indices at which `sorted` has the characters from `first` to `last`.
fn indices_between(sorted: &[char], first: char, last: char) -> (usize, usize) {
    (sorted.partition_point(|it| *it < first), sorted.partition_point(|it| *it <= last))
}
