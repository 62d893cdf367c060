//! An error that one crate passes to another must be a type, so that the signature says what can fail, and so that the
//! error cannot be confused with other text.
//!
//! The lint `unreachable_pub` ensures that an item with a plain `pub` is part of its crate's interface.

use crate::{
    cycles::tokens,
    sources::{product, sources},
};

/// Returns the tokens before the first of `ends` that is outside any brackets.
fn until<'t, 'a>(tokens: &'t [&'a str], ends: &[&str]) -> &'t [&'a str] {
    let mut depth = 0;
    for (at, token) in tokens.iter().enumerate() {
        let is_arrow = *token == ">" && tokens[..at].ends_with(&["-"]);
        match *token {
            _ if is_arrow => (),
            _ if depth == 0 && ends.contains(token) => return &tokens[..at],
            "(" | "[" | "{" | "<" => depth += 1,
            ")" | "]" | "}" | ">" => depth -= 1,
            _ => (),
        }
    }
    tokens
}

/// Whether `tokens` contain `Result<_, String>`.
fn has_string_error(tokens: &[&str]) -> bool {
    (0..tokens.len()).filter_map(|at| tokens[at..].strip_prefix(&["Result", "<"])).any(|arguments| {
        let error = arguments[until(arguments, &[",", ">"]).len()..].strip_prefix(&[","]).unwrap_or_default();
        matches!(until(error, &[",", ">"]), ["String"] | [.., "::", "String"])
    })
}

/// Returns the contents of the first pair of braces.
fn body<'t, 'a>(tokens: &'t [&'a str]) -> &'t [&'a str] {
    let (start, mut depth) = (until(tokens, &["{"]).len(), 0);
    let closes = |token: &&str| {
        depth += i32::from(*token == "{") - i32::from(*token == "}");
        depth == 0
    };
    &tokens[start + 1..start + tokens[start..].iter().position(closes).unwrap()]
}

/// Returns the names of the public items and fields in `code` that use `String` as an error. A `type` without any
/// visibility counts too, because an associated type is as public as its trait.
fn string_errors(code: &str) -> Vec<&str> {
    let tokens = tokens(code);
    let in_signature = |item: &[&str]| has_string_error(until(item, &["{", ";"]));
    let in_method = |items: &[&str]| (0..items.len()).any(|at| items[at] == "fn" && in_signature(&items[at..]));
    let offender = |at: usize| match &tokens[at..] {
        ["type", ..] if tokens[..at].ends_with(&[")"]) => None,
        ["type", name @ ("Err" | "Error"), "=", "String", ";", ..] => Some(*name),
        ["type", name, rest @ ..] => in_signature(rest).then_some(*name),
        ["pub", "(" | "use" | "mod" | "struct" | "type", ..] => None,
        ["pub", "enum", name, rest @ ..] => has_string_error(body(rest)).then_some(*name),
        ["pub", "trait", name, rest @ ..] => (in_signature(rest) || in_method(body(rest))).then_some(*name),
        ["pub", "fn", name, rest @ ..] | ["pub", "async" | "const" | "unsafe", "fn", name, rest @ ..] => {
            in_signature(rest).then_some(*name)
        }
        // A field, a constant or a static.
        ["pub", rest @ ..] => has_string_error(until(rest, &[",", ")", "}", "="])).then(|| rest[0]),
        _ => None,
    };
    (0..tokens.len()).filter_map(offender).collect()
}

#[test]
fn no_public_interface_of_a_product_crate_has_a_string_as_its_error() {
    let is_product = |path: &str| path.starts_with("crates/") && path.contains("/src/") && !path.contains("tests");
    let mut found = Vec::new();
    for (path, text) in sources().iter().filter(|(path, _)| is_product(path)) {
        found.extend(string_errors(product(text)).into_iter().map(|name| format!("{path}: {name}")));
    }
    assert!(found.is_empty(), "use an error type instead of `String`, or make the item `pub(crate)`: {found:#?}");
}

#[test]
fn a_string_error_is_detected_in_every_kind_of_public_item() {
    for code in [
        "pub fn f() -> Result<(), String> {}",
        "pub async fn f(\n    a: [u8; 4],\n) -> Result<\n    Map<A, (B, C)>,\n    std::string::String,\n> {}",
        "pub fn f(each: impl Fn(A) -> Result<fn() -> B, String>) {}",
        "pub fn f<A, F>(a: A) where A: Send, F: Future<Output = Result<A, String>> {}",
        "pub trait f { fn a() { if 1 < 2 {} } fn b(&self) -> BoxFuture<'_, Result<A, String>>; }",
        "pub enum f { A { a: u8 }, B(Option<Result<A, String>>) }",
        "pub struct S { pub a: u8, pub f: fn(A, B) -> Result<A, String> }",
        "pub type f = Result<Result<A, String>, E>;",
        "type f<T> = Result<T, String>;",
    ] {
        assert_eq!(string_errors(code), ["f"], "{code}");
    }
    assert_eq!(string_errors("impl FromStr for A { type Err = String; }"), ["Err"]);
    assert_eq!(string_errors("impl TryFrom<B> for A { type Error = String; }"), ["Error"]);
    assert_eq!(string_errors("pub struct S(pub Result<A, String>);"), ["Result"]);
}

#[test]
fn private_items_and_other_uses_of_string_are_accepted() {
    for code in [
        "pub(crate) fn f() -> Result<(), String> {}",
        "pub(super) type A = Result<(), String>;",
        "pub fn f() -> Result<String, E> { let a: Result<(), String> = g(); }",
        "pub fn f() -> Result<Map<A, String>, Vec<String>> {}",
        "pub fn f(a: io::Result<(A, String)>, b: Map<io::Result<A>, String>) {}",
        "pub struct S { pub a: u8, b: Result<(), String> }",
        "pub trait T { fn f() { let a: Result<(), String> = g(); } } fn g() -> Result<(), String> {}",
        "/// pub fn f() -> Result<(), String>\nconst A: &str = \"pub fn f() -> Result<(), String>\";",
    ] {
        assert!(string_errors(code).is_empty(), "{code}");
    }
}
