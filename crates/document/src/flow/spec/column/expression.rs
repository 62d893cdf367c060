//! Parses the expression of a column, and admits only what runs in a time that is linear in the size of its values.

use cel::{
    IdedExpr,
    common::ast::{CallExpr, EntryExpr, Expr, LiteralValue},
    parser::Parser,
};

use crate::flow::spec::codec::PatternSummary;

/// Maximum length of an expression, in bytes.
const MAX_EXPRESSION_BYTES: usize = 1024;
/// Maximum depth of brackets, and length of a chain of operators. The parser and the interpreter are recursive.
const MAX_EXPRESSION_DEPTH: u16 = 16;
/// Maximum number of times that an expression uses its values. This limits the size of its intermediate results.
const MAX_VALUE_USES: usize = 32;
/// The functions of the library that are left out can produce far more text than they are given.
const FUNCTIONS: [&str; 23] = [
    "bool",
    "charAt",
    "contains",
    "double",
    "dyn",
    "endsWith",
    "extract",
    "hmac",
    "int",
    "lowerAscii",
    "matches",
    "parseHex",
    "replace",
    "reverse",
    "round",
    "size",
    "split",
    "startsWith",
    "string",
    "substring",
    "trim",
    "type",
    "upperAscii",
];
/// The names of types, which are needed to use the result of `type`.
const TYPES: [&str; 8] = ["bool", "double", "int", "list", "map", "null_type", "string", "uint"];

/// A valid expression.
#[derive(Debug)]
pub struct Expression {
    /// The syntax tree.
    pub tree: IdedExpr,
    /// The regular expressions that it contains.
    pub patterns: Vec<String>,
}

impl Expression {
    pub(super) fn parse(text: &str, variables: &[&str]) -> Result<Expression, String> {
        let (tree, mut patterns) = (syntax_tree(text)?, Vec::new());
        let (mut unchecked, mut uses) = (vec![&tree], 0);
        while let Some(node) = unchecked.pop() {
            match &node.expr {
                Expr::Literal(_) => (),
                Expr::Ident(name) if TYPES.contains(&&**name) => (),
                Expr::Ident(name) if variables.contains(&&**name) => uses += 1,
                Expr::Ident(name) => {
                    let fix = "an expression sees only `value` and the names in its column's `with`";
                    return Err(format!("uses the unknown name {name:?}; {fix}"));
                }
                Expr::Select(select) => unchecked.push(&select.operand),
                Expr::List(list) => unchecked.extend(&list.elements),
                Expr::Map(map) => unchecked.extend(map.entries.iter().flat_map(|entry| match &entry.expr {
                    EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
                    EntryExpr::StructField(field) => vec![&field.value],
                })),
                Expr::Call(call) => {
                    patterns.extend(check_call(call)?.map(str::to_owned));
                    unchecked.extend(call.target.as_deref().into_iter().chain(&call.args));
                }
                Expr::Comprehension(_) => {
                    let fix = "to store the elements of an array, use `each`";
                    return Err(format!(
                        "has a loop (`map`, `filter`, `all` or `exists`), which is not allowed; {fix}"
                    ));
                }
                Expr::Struct(_) | Expr::Unspecified => {
                    return Err("builds a Protobuf message, which is not supported; write a map instead".to_owned());
                }
            }
        }
        if uses > MAX_VALUE_USES {
            return Err(format!("uses its values more than {MAX_VALUE_USES} times"));
        }
        Ok(Expression { tree, patterns })
    }

    pub(super) fn is_variable_name(name: &str) -> bool {
        name.starts_with(|first: char| first.is_ascii_alphabetic())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
            && !TYPES.contains(&name)
            && syntax_tree(name).is_ok_and(|tree| matches!(tree.expr, Expr::Ident(_)))
    }
}

fn syntax_tree(text: &str) -> Result<IdedExpr, String> {
    if text.len() > MAX_EXPRESSION_BYTES {
        return Err(format!("is longer than {MAX_EXPRESSION_BYTES} bytes"));
    }
    Parser::new().max_recursion_depth(MAX_EXPRESSION_DEPTH).parse(text).map_err(|failure| {
        let Some(error) = failure.errors.first() else { return "is not a valid expression".to_owned() };
        if error.msg.contains("Recursion limit") {
            return format!(
                "has more than {MAX_EXPRESSION_DEPTH} levels of brackets, or that many operators in a chain"
            );
        }
        // The rest of the message lists the parser's names of all tokens.
        let cause = error.msg.split(" expecting ").next().unwrap_or_default();
        let cause = String::from_iter(cause.chars().map(|it| if crate::text::is_unprintable(it) { ' ' } else { it }));
        format!("is not a valid expression at line {}, column {}: {cause}", error.pos.0, error.pos.1)
    })
}

/// Returns the regular expression of a call, if it has one.
fn check_call(call: &CallExpr) -> Result<Option<&str>, String> {
    let arguments = Vec::from_iter(call.target.as_deref().into_iter().chain(&call.args).map(|it| match &it.expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner()),
        _ => None,
    }));
    match (&*call.func_name, &arguments[..]) {
        (name @ ("extract" | "matches"), [_, Some(pattern)]) => match PatternSummary::of(pattern) {
            Ok(_) => Ok(Some(pattern)),
            Err(error) => Err(format!("the pattern of `{name}`: {error}")),
        },
        (name @ ("extract" | "matches"), _) => {
            Err(format!("`{name}` needs a quoted pattern, as in value.{name}('^a+')"))
        }
        ("replace", [_, Some(old), Some(new)]) if new.len() <= old.len() => Ok(None),
        ("replace", _) => {
            Err("`replace` needs two quoted texts, of which the second is not longer, as in value.replace(',', '')"
                .into())
        }
        // Operators have names such as `_+_` and `@in`.
        (name, _) if FUNCTIONS.contains(&name) || name.contains(|it| "+-*/%<>=!&|?[@".contains(it)) => Ok(None),
        (name, _) => Err(format!("calls the unknown function {name:?}; the functions are {}", FUNCTIONS.join(", "))),
    }
}
