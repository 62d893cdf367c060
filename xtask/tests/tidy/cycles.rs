//! Checks that the top-level modules of a crate do not depend on each other in a cycle.
//!
//! A module depends on another if its code, or the code of a submodule, contains a path into the other module.
//! Re-exports count too. Code under `#[cfg(test)]` is exempt.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::sources::{is_in_a_crate, sources};

/// The name that stands for the items of `lib.rs` in the graph.
const ROOT: &str = "lib";

/// A path from the root of a crate.
type ItemPath<'a> = Vec<&'a str>;
/// For each module, the modules that it depends on, each with an example.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, String>>;

/// Splits Rust code into words and punctuation, and drops comments and the contents of literals.
pub(crate) fn tokens(mut code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = code.chars().next() {
        let end_of = |from: usize, end: &str| code[from..].find(end).map_or(code.len(), |at| from + at + end.len());
        let word = code.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(code.len());
        let hashes = code[word..].bytes().take_while(|byte| *byte == b'#').count();
        let (length, is_kept) = match first {
            '/' if code.starts_with("//") => (end_of(2, "\n"), false),
            '/' if code.starts_with("/*") => (end_of(2, "*/"), false),
            'r' | 'b' if matches!(&code[..word], "r" | "br") && code[word + hashes..].starts_with('"') => {
                (end_of(word + hashes + 1, &format!("\"{}", "#".repeat(hashes))), false)
            }
            '"' => (string_length(code), false),
            '\'' if code.starts_with("'\\") => (end_of(3, "'"), false),
            '\'' if code.chars().nth(2) == Some('\'') => (end_of(1, "'"), false),
            ':' if code.starts_with("::") => (2, true),
            _ => (word.max(first.len_utf8()), !first.is_whitespace()),
        };
        tokens.extend(is_kept.then_some(&code[..length]));
        code = &code[length..];
    }
    tokens
}

fn string_length(code: &str) -> usize {
    let mut at = 1;
    while code.as_bytes()[at] != b'"' {
        at += if code.as_bytes()[at] == b'\\' { 2 } else { 1 };
    }
    at + 1
}

/// Removes a path from the start of `tokens`, and expands its groups. Returns each path with the name that it binds.
fn take_paths<'a>(tokens: &mut &[&'a str], mut path: ItemPath<'a>) -> Vec<(ItemPath<'a>, &'a str)> {
    loop {
        let segment = *tokens.split_off_first().unwrap();
        match segment {
            "{" => {
                let mut paths = Vec::new();
                while tokens[0] != "}" {
                    paths.extend(take_paths(tokens, path.clone()));
                    *tokens = tokens.strip_prefix(&[","]).unwrap_or(tokens);
                }
                *tokens = &tokens[1..];
                return paths;
            }
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" => (),
            _ => path.push(segment),
        }
        match *tokens {
            ["::", rest @ ..] => *tokens = rest,
            ["as", name, rest @ ..] => {
                *tokens = rest;
                return vec![(path, name)];
            }
            _ => return vec![(path, segment)],
        }
    }
}

/// Removes an item, a field or a statement from the start of `tokens`, and returns it.
fn take_item<'t, 'a>(tokens: &mut &'t [&'a str]) -> &'t [&'a str] {
    let (mut depth, mut has_keyword) = (0, false);
    let is_last = |token: &&str| {
        has_keyword |= matches!(*token, "fn" | "impl" | "struct" | "enum" | "type" | "const" | "static" | "let");
        depth += i32::from(matches!(*token, "{" | "(" | "[")) - i32::from(matches!(*token, "}" | ")" | "]"));
        depth == 0 && (matches!(*token, "}" | ";") || *token == "," && !has_keyword)
    };
    let last = tokens.iter().position(is_last).unwrap();
    tokens.split_off(..=last).unwrap()
}

/// The paths that occur in the files of one crate.
#[derive(Default)]
struct Paths<'a> {
    /// Each file, its module, and a path that occurs in it.
    used: Vec<(&'a str, ItemPath<'a>, ItemPath<'a>)>,
    /// The names that `lib.rs` imports or re-exports, each with the module that it comes from.
    root_names: Vec<(&'a str, &'a str)>,
    test_modules: Vec<ItemPath<'a>>,
}

impl<'a> Paths<'a> {
    fn read(&mut self, file: &'a str, code: &'a str, modules: &BTreeSet<&str>) {
        let tokens = tokens(code);
        let (mut rest, mut module) = (&tokens[..], module_of(file));
        // For each open brace, whether it begins an inline module.
        let mut braces = Vec::new();
        // `use` or `pub use` inside such a statement, and otherwise empty.
        let mut keyword = "";
        while let Some(token) = rest.first().copied() {
            match rest {
                ["#", "[", "cfg", "(", "test", ")", "]", ..] | ["#", "[", "cfg", "(", "all", "(", "test", ",", ..] => {
                    if let [.., "mod", name, ";"] = take_item(&mut rest) {
                        self.test_modules.push([&module[..], &[*name]].concat());
                    }
                    continue;
                }
                [first, "::", ..]
                    if matches!(*first, "crate" | "super" | "self") || module.is_empty() && modules.contains(first) =>
                {
                    for (path, name) in take_paths(&mut rest, module.clone()) {
                        if let ([], "use" | "pub use", Some(from)) = (&module[..], keyword, path.first()) {
                            self.root_names.push((name, from));
                        }
                        // The root's re-exports only give other names to the items of its modules.
                        if !(module.is_empty() && keyword == "pub use") {
                            self.used.push((file, module.clone(), path));
                        }
                    }
                    continue;
                }
                ["mod", name, "{", ..] => {
                    module.push(name);
                    braces.push(true);
                    rest = &rest[2..];
                }
                ["pub", "use", ..] => (keyword, rest) = ("pub use", &rest[1..]),
                ["use", ..] => keyword = token,
                [";", ..] => keyword = "",
                // The segments of a path that starts in another crate are not our modules.
                ["::", next, ..] if *next != "{" => rest = &rest[1..],
                ["{", ..] => braces.push(false),
                ["}", ..] if braces.pop() == Some(true) => drop(module.pop()),
                _ => (),
            }
            rest = &rest[1..];
        }
    }
}

/// Returns the module of a file, whose path is relative to the crate's `src/`.
fn module_of(file: &str) -> ItemPath<'_> {
    let module = file.trim_end_matches(".rs").trim_end_matches("/mod");
    if module == ROOT { Vec::new() } else { module.split('/').collect() }
}

fn graph<'a>(files: &[(&'a str, &'a str)]) -> Graph<'a> {
    let modules: BTreeSet<&str> = files.iter().filter_map(|(file, _)| module_of(file).first().copied()).collect();
    let mut paths = Paths::default();
    files.iter().for_each(|(file, code)| paths.read(file, code, &modules));
    let named = |wanted: &str| -> Vec<&str> {
        paths.root_names.iter().filter(|(name, _)| *name == wanted).map(|(_, module)| *module).collect()
    };
    let mut graph = Graph::new();
    for (file, module, path) in &paths.used {
        if paths.test_modules.iter().any(|test_module| module.starts_with(test_module)) {
            continue;
        }
        let targets = match path.first().copied() {
            // A glob of the root, or an alias for it, gives access to every module.
            None | Some("*") => modules.iter().copied().collect(),
            Some(name) if modules.contains(name) => vec![name],
            Some(name) if !named(name).is_empty() => named(name),
            Some(_) => [vec![ROOT], named("*")].concat(),
        };
        let from = module.first().copied().unwrap_or(ROOT);
        for to in targets.into_iter().filter(|to| *to != from) {
            let example = || format!("{file} uses crate::{}", path.join("::"));
            graph.entry(from).or_default().entry(to).or_insert_with(example);
        }
    }
    graph
}

/// Returns the shortest cycle through `start`, as a list of modules that begins with `start`.
fn shortest_cycle<'a>(graph: &Graph<'a>, start: &'a str) -> Option<Vec<&'a str>> {
    let (mut routes, mut seen) = (VecDeque::from([vec![start]]), BTreeSet::new());
    while let Some(route) = routes.pop_front() {
        for next in graph.get(route[route.len() - 1]).into_iter().flat_map(BTreeMap::keys) {
            if *next == start {
                return Some(route);
            } else if seen.insert(next) {
                routes.push_back([&route[..], &[*next]].concat());
            }
        }
    }
    None
}

/// Describes the cycles among `files`, which are pairs of a path relative to `src/` and the code.
fn cycles(files: &[(&str, &str)]) -> BTreeSet<String> {
    let graph = graph(files);
    let describe = |mut cycle: Vec<&str>| {
        let first = (0..cycle.len()).min_by_key(|at| cycle[*at]).unwrap();
        cycle.rotate_left(first);
        cycle.push(cycle[0]);
        let examples: Vec<&str> = cycle.windows(2).map(|pair| graph[pair[0]][pair[1]].as_str()).collect();
        format!("{} ({})", cycle.join(" -> "), examples.join("; "))
    };
    graph.keys().filter_map(|module| shortest_cycle(&graph, module)).map(describe).collect()
}

#[test]
fn no_crate_has_an_import_cycle_between_its_modules() {
    let sources = sources();
    let mut crates: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
    for (path, code) in sources.iter().filter(|(path, _)| is_in_a_crate(path)) {
        if let Some((name, file)) = path.split_once("/src/").filter(|(_, file)| *file != "main.rs") {
            crates.entry(name).or_default().push((file, code));
        }
    }
    assert!(graph(&crates["crates/node"])["builder"].contains_key("runtime"), "the check misses a known import");
    let found: Vec<String> = crates
        .iter()
        .flat_map(|(name, files)| cycles(files).into_iter().map(move |cycle| format!("{name}: {cycle}")))
        .collect();
    assert!(
        found.is_empty(),
        "\n{}\nMove the shared items into the lower module, or into a new module below both.",
        found.join("\n")
    );
}

/// Returns whether `code` in `file` closes a cycle, in a crate whose module `b` depends on its module `a`.
fn closes_a_cycle(file: &str, code: &str) -> bool {
    let root = "mod a; mod b; pub use b::Exported; pub use crate::b::{Item as Renamed}; pub struct InRoot;";
    let a = "#[cfg(test)]\nmod checks;";
    !cycles(&[("lib.rs", root), ("a/mod.rs", a), ("b.rs", "use crate::a::A;"), (file, code)]).is_empty()
}

#[test]
fn an_import_cycle_is_detected_with_any_path_syntax() {
    for (file, code) in [
        ("a.rs", "use crate::b::B;"),
        ("a.rs", "use crate::{\n    a::{x, y}, // a comment; with a semicolon\n    b::{self},\n};"),
        ("a.rs", "pub use crate::b as other;"),
        ("a.rs", "fn f<'a>(x: &'a str) { g('\"', '\\'', \"\\\"//\", crate::b::f::<u8>()) }"),
        ("a.rs", "use super::b::B;"),
        ("a.rs", "use super::*;"),
        ("a.rs", "mod inner { use super::super::b::B; }"),
        ("a.rs", "use crate::Exported;"),
        ("a.rs", "fn f(x: crate::Renamed) {}"),
        ("a.rs", "#[cfg(test)]\nmod tests { fn f() {} }\nuse crate::b::B;"),
        ("a.rs", "struct S { #[cfg(test)] x: u8, y: crate::b::B }"),
        ("a/deep/mod.rs", "use super::{super::b, x};"),
        ("a/deep/er.rs", "fn f() { super::super::super::b::f() }"),
    ] {
        assert!(closes_a_cycle(file, code), "{file}: {code}");
    }
}

#[test]
fn paths_in_tests_comments_and_strings_do_not_count_as_imports() {
    for (file, code) in [
        ("a.rs", "/// See [`crate::b`].\nfn f() { g(\"crate::b\", r#\"\" crate::b\"#) } /* crate::b */"),
        ("a.rs", "#[cfg(test)]\nmod tests { use crate::b::B; }"),
        ("a.rs", "#[cfg(test)]\nfn f<X, Y>(x: [u8; 1]) { crate::b::f() }"),
        ("a.rs", "use crate::{InRoot, a::b}; use other::b::B; pub(crate) mod inner { use super::b; }"),
        ("a/checks.rs", "use crate::b::B;"),
        ("a/deep.rs", "use super::b::B;"),
    ] {
        assert!(!closes_a_cycle(file, code), "{file}: {code}");
    }
}

#[test]
fn a_cycle_of_three_modules_is_reported_only_once() {
    let files = [("a.rs", "use crate::b::B;"), ("b/x.rs", "use crate::c::C;"), ("c.rs", "use crate::{a::A, d};")];
    let expected = "a -> b -> c -> a (a.rs uses crate::b::B; b/x.rs uses crate::c::C; c.rs uses crate::a::A)";
    assert_eq!(cycles(&files), BTreeSet::from([expected.to_owned()]));
    assert_eq!(cycles(&[("lib.rs", "mod a; pub struct R(a::A);"), ("a.rs", "use crate::R;")]).len(), 1);
}
