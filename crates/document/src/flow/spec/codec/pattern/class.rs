//! Determines which characters a class in a pattern matches.
//!
//! The meanings are those of the `regex` crate, with two exceptions:
//!
//! - `\d` and `\s` match only ASCII. No column converts other digits to a number, and a no-break space is usually part
//!   of a value, as in `1 000`.
//! - `(?-u)` limits `\w` and `(?i)` to ASCII, but a class still matches characters rather than bytes.

use std::sync::LazyLock;

use regex_syntax::{
    ast::{self, Ast, ClassAsciiKind, ClassPerlKind, ClassSet, ClassSetBinaryOpKind, ClassSetItem, Flag},
    hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind, translate::Translator},
};

use super::PatternError;

static WORD_CHARS: LazyLock<ClassUnicode> = LazyLock::new(|| built_in(r"\w"));
/// The characters that have another letter case.
static CASED_CHARS: LazyLock<ClassUnicode> = LazyLock::new(|| built_in(r"\p{Changes_When_Casemapped}"));

/// The flags that affect classes.
#[derive(Clone, Copy, Default)]
pub(super) struct Modifiers {
    pub(super) ignores_case: bool,
    is_ascii: bool,
    dot_matches_all: bool,
    dot_excludes_cr: bool,
}

impl Modifiers {
    pub(super) fn apply(&mut self, flags: &ast::Flags) {
        self.ignores_case = flags.flag_state(Flag::CaseInsensitive).unwrap_or(self.ignores_case);
        self.is_ascii = !flags.flag_state(Flag::Unicode).unwrap_or(!self.is_ascii);
        self.dot_matches_all = flags.flag_state(Flag::DotMatchesNewLine).unwrap_or(self.dot_matches_all);
        self.dot_excludes_cr = flags.flag_state(Flag::CRLF).unwrap_or(self.dot_excludes_cr);
    }
}

/// Converts the syntax of one class to a set of characters.
pub(super) struct ClassResolver {
    modifiers: Modifiers,
    /// Whether a class such as `\p{L}` is only validated, and counts as empty.
    skips_properties: bool,
}

impl ClassResolver {
    pub(super) fn for_matching(modifiers: Modifiers) -> ClassResolver {
        ClassResolver { modifiers, skips_properties: false }
    }

    /// Leaves out the tables of Unicode, which the codec reduces to a few characters before it compiles a pattern.
    pub(super) fn for_size(modifiers: Modifiers) -> ClassResolver {
        let modifiers = Modifiers { is_ascii: true, ..modifiers };
        ClassResolver { modifiers, skips_properties: true }
    }

    pub(super) fn dot(&self) -> ClassUnicode {
        let mut class = match self.modifiers {
            Modifiers { dot_matches_all: true, .. } => ClassUnicode::empty(),
            Modifiers { dot_excludes_cr: true, .. } => ranges(&[('\n', '\n'), ('\r', '\r')]),
            Modifiers { .. } => ranges(&[('\n', '\n')]),
        };
        class.negate();
        class
    }

    pub(super) fn bracketed(&self, class: &ast::ClassBracketed) -> Result<ClassUnicode, PatternError> {
        Ok(negated_if(class.negated, self.set(&class.kind)?))
    }

    fn set(&self, set: &ClassSet) -> Result<ClassUnicode, PatternError> {
        let operation = match set {
            ClassSet::Item(item) => return self.item(item),
            ClassSet::BinaryOp(operation) => operation,
        };
        let (mut left, right) = (self.set(&operation.lhs)?, self.set(&operation.rhs)?);
        match operation.kind {
            ClassSetBinaryOpKind::Intersection => left.intersect(&right),
            ClassSetBinaryOpKind::Difference => left.difference(&right),
            ClassSetBinaryOpKind::SymmetricDifference => left.symmetric_difference(&right),
        }
        Ok(left)
    }

    pub(super) fn item(&self, item: &ClassSetItem) -> Result<ClassUnicode, PatternError> {
        Ok(match item {
            ClassSetItem::Empty(_) => ClassUnicode::empty(),
            ClassSetItem::Literal(literal) => self.with_cases(ranges(&[(literal.c, literal.c)])),
            ClassSetItem::Range(range) => self.with_cases(ranges(&[(range.start.c, range.end.c)])),
            ClassSetItem::Ascii(class) => negated_if(class.negated, self.with_cases(posix(&class.kind, class.span)?)),
            ClassSetItem::Perl(class) => {
                let chars = match class.kind {
                    ClassPerlKind::Digit => posix(&ClassAsciiKind::Digit, class.span)?,
                    ClassPerlKind::Space => posix(&ClassAsciiKind::Space, class.span)?,
                    ClassPerlKind::Word if self.modifiers.is_ascii => posix(&ClassAsciiKind::Word, class.span)?,
                    ClassPerlKind::Word => WORD_CHARS.clone(),
                };
                negated_if(class.negated, chars)
            }
            ClassSetItem::Unicode(class) => {
                let chars = translate(&Ast::class_unicode(class.clone()))?;
                if self.skips_properties {
                    return Ok(ClassUnicode::empty());
                }
                // `(?i)\P{Lu}` excludes both cases of a letter, as `(?i)[^A-Z]` does.
                negated_if(class.is_negated(), self.with_cases(negated_if(class.is_negated(), chars)))
            }
            ClassSetItem::Bracketed(class) => self.bracketed(class)?,
            ClassSetItem::Union(union) => {
                let parts: Vec<_> = union.items.iter().map(|item| self.item(item)).collect::<Result<_, _>>()?;
                ClassUnicode::new(parts.iter().flat_map(ClassUnicode::ranges).copied())
            }
        })
    }

    /// Adds the other cases of the letters in `class`, if the flag `i` is set.
    fn with_cases(&self, mut class: ClassUnicode) -> ClassUnicode {
        if self.modifiers.ignores_case {
            let is_ascii = self.modifiers.is_ascii;
            let letters = if is_ascii { &ranges(&[('A', 'Z'), ('a', 'z')]) } else { &*CASED_CHARS };
            // The library visits every character of the class, and there can be a million.
            let mut cases = class.clone();
            cases.intersect(letters);
            cases.case_fold_simple();
            if is_ascii {
                cases.intersect(letters);
            }
            class.union(&cases);
        }
        class
    }
}

fn ranges(ranges: &[(char, char)]) -> ClassUnicode {
    ClassUnicode::new(ranges.iter().map(|(start, end)| ClassUnicodeRange::new(*start, *end)))
}

fn negated_if(is_negated: bool, mut class: ClassUnicode) -> ClassUnicode {
    if is_negated {
        class.negate();
    }
    class
}

/// Returns the characters of a class such as `[[:alpha:]]`.
fn posix(kind: &ClassAsciiKind, span: ast::Span) -> Result<ClassUnicode, PatternError> {
    let item = ClassSetItem::Ascii(ast::ClassAscii { span, kind: kind.clone(), negated: false });
    translate(&Ast::class_bracketed(ast::ClassBracketed { span, negated: false, kind: ClassSet::Item(item) }))
}

fn built_in(class: &str) -> ClassUnicode {
    chars_of(regex_syntax::parse(class).expect("the library's Unicode tables are enabled"))
}

fn translate(class: &Ast) -> Result<ClassUnicode, PatternError> {
    Translator::new()
        .translate("", class)
        .map(chars_of)
        .map_err(|error| PatternError::Invalid(error.kind().to_string()))
}

/// The library turns a class of one character into a literal, and an empty class into a class of bytes.
fn chars_of(class: Hir) -> ClassUnicode {
    match class.into_kind() {
        HirKind::Class(Class::Unicode(class)) => class,
        HirKind::Literal(literal) => {
            ClassUnicode::new(String::from_utf8_lossy(&literal.0).chars().map(|it| ClassUnicodeRange::new(it, it)))
        }
        _ => ClassUnicode::empty(),
    }
}
