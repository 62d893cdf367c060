//! Supports a repetition that directly follows a flag, as in `a(?i)*`.
//!
//! Release 0.3.0 repeats the part before the flag. The `regex` crate rejects this syntax, so such a pattern is rewritten.

use std::{borrow::Cow, mem};

use regex_syntax::ast::{self, Ast, ErrorKind, Flag, GroupKind, parse::Parser};

use super::PatternError;

/// Lets a repetition be parsed until its real operand is known.
const PLACEHOLDER: &str = "(?:)";

/// Parses a pattern. Returns the text that the tree's spans refer to, which has the syntax of the `regex` crate.
pub(super) fn parse(pattern: &str) -> Result<(Cow<'_, str>, Ast), PatternError> {
    let invalid = |kind: &ErrorKind| PatternError::Invalid(kind.to_string());
    let (mut text, mut placeholders) = (Cow::Borrowed(pattern), Vec::new());
    let mut tree = loop {
        match Parser::new().parse(&text) {
            Ok(tree) => break tree,
            Err(error) if *error.kind() == ErrorKind::RepetitionMissing && pattern.contains("(?") => {
                let offset = error.span().start.offset;
                text.to_mut().insert_str(offset, PLACEHOLDER);
                placeholders.push(offset);
            }
            Err(error) => return Err(invalid(error.kind())),
        }
    };
    if !placeholders.is_empty() {
        find_operands(&mut tree, &placeholders, &mut false).ok_or_else(|| invalid(&ErrorKind::RepetitionMissing))?;
        text = tree.to_string().into();
        tree = Parser::new().parse(&text).map_err(|error| invalid(error.kind()))?;
    }
    Ok((text, tree))
}

/// Replaces each placeholder with the part before its flags. Returns `None` if there is no such part. `is_lazy` follows
/// the flag `U`.
fn find_operands(node: &mut Ast, placeholders: &[usize], is_lazy: &mut bool) -> Option<()> {
    let after = |flags: &ast::Flags, before| flags.flag_state(Flag::SwapGreed).unwrap_or(before);
    match node {
        Ast::Flags(set) => *is_lazy = after(&set.flags, *is_lazy),
        Ast::Group(group) if placeholders.contains(&group.span.start.offset) => return None,
        Ast::Group(group) => {
            let mut is_lazy = group.flags().map_or(*is_lazy, |flags| after(flags, *is_lazy));
            find_operands(&mut group.ast, placeholders, &mut is_lazy)?;
        }
        Ast::Repetition(repetition) => {
            find_operands(&mut repetition.ast, placeholders, is_lazy)?;
            separate(&mut repetition.ast);
        }
        Ast::Alternation(all) => all.asts.iter_mut().try_for_each(|it| find_operands(it, placeholders, is_lazy))?,
        Ast::Concat(concat) => {
            // The index of the last part that is not a flag, and the value of `is_lazy` there.
            let mut operand = None;
            for mut part in mem::take(&mut concat.asts) {
                if placeholders.contains(&part.span().start.offset) {
                    let (index, was_lazy): (usize, bool) = operand?;
                    mem::swap(&mut concat.asts[index], &mut part);
                    repeat(&mut concat.asts[index], part, was_lazy != *is_lazy);
                    continue;
                }
                find_operands(&mut part, placeholders, is_lazy)?;
                if !matches!(part, Ast::Flags(_)) {
                    operand = Some((concat.asts.len(), *is_lazy));
                }
                concat.asts.push(part);
            }
        }
        Ast::Empty(_)
        | Ast::Literal(_)
        | Ast::Dot(_)
        | Ast::Assertion(_)
        | Ast::ClassUnicode(_)
        | Ast::ClassPerl(_)
        | Ast::ClassBracketed(_) => (),
    }
    Some(())
}

/// Makes `operand` the operand of the innermost repetition in `node`.
fn repeat(node: &mut Ast, operand: Ast, swaps_greed: bool) {
    if let Ast::Repetition(repetition) = node {
        repetition.greedy ^= swaps_greed;
        repeat(&mut repetition.ast, operand, swaps_greed);
        separate(&mut repetition.ast);
    } else {
        *node = operand;
    }
}

/// Puts a repeated repetition into a group. Otherwise `*` followed by `?` would be printed as the lazy `*?`.
fn separate(operand: &mut Ast) {
    if let Ast::Repetition(repetition) = operand {
        let span = repetition.span;
        let kind = GroupKind::NonCapturing(ast::Flags { span, items: Vec::new() });
        *operand = Ast::group(ast::Group { span, kind, ast: Box::new(mem::replace(operand, Ast::empty(span))) });
    }
}
