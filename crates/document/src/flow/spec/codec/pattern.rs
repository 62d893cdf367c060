//! The regular expressions in flow documents: their syntax, their limits and the meaning of their classes.
//!
//! Validation only parses a pattern. Compiling takes far longer, and is left to the nodes that run the flow.

mod class;

use std::{cell::RefCell, collections::VecDeque, ops::Range, rc::Rc};

use regex_syntax::{
    ast::{self, Ast, ClassSetItem, GroupKind, RepetitionKind, RepetitionRange, parse::Parser},
    hir::ClassUnicode,
};

use self::class::{ClassResolver, Modifiers};

/// Maximum length of a pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 4096;
/// Maximum estimated size of a compiled pattern, in bytes. In the worst case, the time to match a line is proportional
/// to the product of this size, the number of groups and the length of the line, so all three are limited.
const MAX_COMPILED_BYTES: usize = 64 * 1024;
/// Maximum number of capturing groups in a pattern.
const MAX_GROUPS: usize = 64;
/// Maximum depth of nested capturing groups, repetitions, sequences and alternatives. Compiling them is recursive.
const MAX_DEPTH: usize = 50;
/// Number of parsed patterns that a thread remembers. The flows of a catalog all have the same patterns.
const MAX_RECENT_PATTERNS: usize = 16;

// The estimated sizes of the parts of a compiled pattern. Higher ones would reject stored documents, and lower ones
// would accept documents that the nodes of the previous release cannot run.
const STATE_BYTES: usize = 32;
const RANGE_BYTES: usize = 8;
const BRANCH_BYTES: usize = 4;
const GROUP_BYTES: usize = 16;

type Parsed = Result<Rc<PatternSummary>, PatternError>;

thread_local! {
    /// The latest patterns, newest first. This cache affects only the time that validation takes.
    static RECENT: RefCell<VecDeque<(Box<str>, Parsed)>> = RefCell::default();
}

/// Why a pattern cannot be used. The message continues the path of the pattern's field.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PatternError {
    /// The pattern's text exceeds its limit.
    #[error("is longer than {MAX_PATTERN_BYTES} bytes")]
    TooLong,
    /// The pattern has a syntax error, or names an unknown Unicode class.
    #[error("is not a valid regular expression: {0}")]
    Invalid(String),
    /// The compiled pattern would exceed its limit.
    #[error("is too complex; replace large counted repetitions such as {{1,1000}} with + or *")]
    TooComplex,
    /// The pattern has too many capturing groups.
    #[error("has more than {MAX_GROUPS} groups; write (?:...) for a group that is not a field")]
    TooManyGroups,
    /// The parts of the pattern are nested too deeply.
    #[error("is nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
}

/// What validation needs to know about a valid pattern.
#[derive(Default, Debug)]
pub(crate) struct PatternSummary {
    /// The names of the groups, in their order in the pattern.
    pub(crate) names: Vec<String>,
}

impl PatternSummary {
    /// Validates a pattern.
    pub(crate) fn of(pattern: &str) -> Parsed {
        if pattern.len() > MAX_PATTERN_BYTES {
            return Err(PatternError::TooLong);
        }
        RECENT.with_borrow_mut(|recent| {
            if let Some((_, parsed)) = recent.iter().find(|(text, _)| **text == *pattern) {
                return parsed.clone();
            }
            let parsed = Walk::new(None).run(pattern).map(Rc::new);
            recent.truncate(MAX_RECENT_PATTERNS - 1);
            recent.push_front((pattern.into(), parsed.clone()));
            parsed
        })
    }
}

/// A part of a pattern that matches one character, such as `\w`, `.` or `[a-z]`.
#[derive(Debug)]
pub struct PatternClass {
    /// The part's bytes in the pattern.
    pub span: Range<usize>,
    /// The characters that the part matches, with the pattern's flags applied.
    pub chars: ClassUnicode,
}

/// The parts of a pattern that the codec rewrites before it compiles the pattern.
#[derive(Default, Debug)]
pub struct PatternParts {
    /// The parts that match one character, in their order, except for case-sensitive ASCII literals.
    pub classes: Vec<PatternClass>,
    /// The offset of each list of alternatives.
    pub alternations: Vec<usize>,
}

impl PatternParts {
    /// Finds the parts of a pattern.
    ///
    /// # Errors
    /// Fails if the pattern is invalid or exceeds a limit.
    pub fn of(pattern: &str) -> Result<PatternParts, PatternError> {
        PatternSummary::of(pattern)?;
        let mut parts = PatternParts::default();
        Walk::new(Some(&mut parts)).run(pattern)?;
        Ok(parts)
    }
}

/// One pass over the syntax tree of a pattern.
struct Walk<'c> {
    /// Receives the pattern's parts. Validation does not need them.
    parts: Option<&'c mut PatternParts>,
    modifiers: Modifiers,
    summary: PatternSummary,
    /// The highest number of a capturing group so far.
    groups: usize,
}

impl<'c> Walk<'c> {
    fn new(parts: Option<&'c mut PatternParts>) -> Walk<'c> {
        Walk { parts, modifiers: Modifiers::default(), summary: PatternSummary::default(), groups: 0 }
    }

    fn run(mut self, pattern: &str) -> Result<PatternSummary, PatternError> {
        let tree = Parser::new().parse(pattern).map_err(|error| PatternError::Invalid(error.kind().to_string()))?;
        let size = self.visit(&tree, 0)?;
        let names: usize = self.summary.names.iter().map(|name| name.len() + size_of::<u32>()).sum();
        // The entire match is a group too, and a further state ends it.
        if size + 3 * STATE_BYTES + (self.groups + 1) * GROUP_BYTES + names > MAX_COMPILED_BYTES {
            Err(PatternError::TooComplex)
        } else if self.groups > MAX_GROUPS {
            Err(PatternError::TooManyGroups)
        } else {
            Ok(self.summary)
        }
    }

    /// Returns the estimated size of `node`, in bytes.
    fn visit(&mut self, node: &Ast, depth: usize) -> Result<usize, PatternError> {
        if depth > MAX_DEPTH {
            return Err(PatternError::TooDeep);
        }
        match node {
            Ast::Empty(_) | Ast::Assertion(_) => Ok(STATE_BYTES),
            Ast::Flags(set) => {
                self.modifiers.apply(&set.flags);
                Ok(0)
            }
            Ast::Literal(literal) if literal.c.is_ascii() && !self.modifiers.ignores_case => Ok(STATE_BYTES),
            Ast::Literal(literal) => {
                let size = self.visit_item(&ClassSetItem::Literal((**literal).clone()))?;
                Ok(if literal.c.is_ascii_alphabetic() { size } else { STATE_BYTES })
            }
            Ast::Dot(span) => self.visit_class(span, |resolver| Ok(resolver.dot())),
            Ast::ClassPerl(class) => self.visit_item(&ClassSetItem::Perl((**class).clone())),
            Ast::ClassUnicode(class) => self.visit_item(&ClassSetItem::Unicode((**class).clone())),
            Ast::ClassBracketed(class) => self.visit_class(&class.span, |resolver| resolver.bracketed(class)),
            Ast::Repetition(repetition) => self.visit_repetition(repetition, depth),
            Ast::Group(group) => self.visit_group(group, depth),
            Ast::Alternation(alternation) => {
                if let Some(parts) = &mut self.parts {
                    parts.alternations.push(alternation.span.start.offset);
                }
                let branches = self.visit_all(&alternation.asts, depth + 1)?;
                Ok(2 * STATE_BYTES + alternation.asts.len() * BRANCH_BYTES + branches)
            }
            Ast::Concat(concat) => {
                let parts = concat.asts.iter().filter(|part| !matches!(part, Ast::Flags(_))).count();
                self.visit_all(&concat.asts, depth + usize::from(parts > 1))
            }
        }
    }

    fn visit_all(&mut self, nodes: &[Ast], depth: usize) -> Result<usize, PatternError> {
        nodes.iter().map(|node| self.visit(node, depth)).sum()
    }

    fn visit_item(&mut self, item: &ClassSetItem) -> Result<usize, PatternError> {
        self.visit_class(item.span(), |resolver| resolver.item(item))
    }

    fn visit_class(
        &mut self,
        span: &ast::Span,
        resolve: impl Fn(&ClassResolver) -> Result<ClassUnicode, PatternError>,
    ) -> Result<usize, PatternError> {
        if let Some(parts) = &mut self.parts {
            let chars = resolve(&ClassResolver::for_matching(self.modifiers))?;
            parts.classes.push(PatternClass { span: span.start.offset..span.end.offset, chars });
        }
        let ranges = resolve(&ClassResolver::for_size(self.modifiers))?.ranges().len();
        Ok(STATE_BYTES + ranges * RANGE_BYTES)
    }

    fn visit_group(&mut self, group: &ast::Group, depth: usize) -> Result<usize, PatternError> {
        let outer = self.modifiers;
        match &group.kind {
            GroupKind::NonCapturing(flags) => self.modifiers.apply(flags),
            GroupKind::CaptureName { name, .. } => self.summary.names.push(name.name.clone()),
            GroupKind::CaptureIndex(_) => (),
        }
        self.groups = group.capture_index().map_or(self.groups, |index| index as usize);
        let captures = usize::from(group.is_capturing());
        let size = self.visit(&group.ast, depth + captures)?;
        self.modifiers = outer;
        Ok(size.max(STATE_BYTES) + captures * 2 * STATE_BYTES)
    }

    fn visit_repetition(&mut self, repetition: &ast::Repetition, depth: usize) -> Result<usize, PatternError> {
        const CHOICE_BYTES: usize = STATE_BYTES + 2 * BRANCH_BYTES;
        let (min, max) = match repetition.op.kind {
            RepetitionKind::ZeroOrOne => (0, Some(1)),
            RepetitionKind::ZeroOrMore | RepetitionKind::OneOrMore => (1, None),
            RepetitionKind::Range(RepetitionRange::Exactly(count)) => (count as usize, Some(count as usize)),
            RepetitionKind::Range(RepetitionRange::AtLeast(min)) => (min as usize, None),
            RepetitionKind::Range(RepetitionRange::Bounded(min, max)) => (min as usize, Some(max as usize)),
        };
        let before = (self.summary.names.len(), self.groups);
        let once = self.visit(&repetition.ast, depth + usize::from((min, max) != (1, Some(1))))?;
        let size = match max {
            // The compiler drops such a part together with its groups.
            Some(0) => {
                self.summary.names.truncate(before.0);
                self.groups = before.1;
                STATE_BYTES
            }
            Some(max) if max == min => once * max,
            Some(1) => once + CHOICE_BYTES + STATE_BYTES,
            Some(max) => (once * min).max(STATE_BYTES) + (once + CHOICE_BYTES) * (max - min) + STATE_BYTES,
            None => once * min.max(1) + CHOICE_BYTES,
        };
        // A larger size is rejected just the same, and could overflow in an enclosing repetition.
        Ok(size.min(MAX_COMPILED_BYTES))
    }
}
