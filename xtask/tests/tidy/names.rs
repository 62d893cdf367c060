//! Rules for the names of types and files.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    rule::Rule,
    sources::{is_in_a_crate, product, sources},
};

/// Public type names that may be defined in more than one module. Each name is paired with its meaning.
const SHARED: [(&str, &str); 10] = [
    ("Effect", "an action that a state machine asks its caller to perform"),
    ("Host", "a server's name, and a machine in the tests' network"),
    ("Input", "an event passed to a state machine"),
    ("Position", "where a feed resumes: in the flow document, and in a record"),
    ("Postgres", "the sink, the store's driver, the tests' server"),
    ("Revision", "the store's type and the documents' copy of it, since neither crate depends on the other"),
    ("Settings", "the tunable settings of a component"),
    ("Setup", "the values that a component is started with"),
    ("Source", "where data comes from: in the flow document, and the opened connection"),
    ("Value", "the content of a record: in the store, and in a document"),
];

/// If `line` defines a type, returns whether the type is public, and its name.
fn defined(line: &str) -> Option<(bool, &str)> {
    let line = line.trim_start();
    let rest = ["pub ", "pub(crate) ", "pub(super) ", ""].into_iter().find_map(|it| line.strip_prefix(it))?;
    let (kind, rest) = rest.split_once(' ')?;
    let name = rest.split(|c: char| !c.is_alphanumeric()).next().filter(|name| !name.is_empty())?;
    let is_public = line.starts_with("pub ");
    // A private `type` is usually an associated type, whose name is dictated by its trait.
    (matches!(kind, "struct" | "enum" | "trait") || kind == "type" && line.starts_with("pub"))
        .then_some((is_public, name))
}

/// Finds the type names that are defined in more than one non-test source file. Returns the files for each name.
fn defined_twice(counts: impl Fn(bool, &str) -> bool) -> BTreeMap<String, BTreeSet<String>> {
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (path, text) in sources().iter().filter(|(path, _)| is_in_a_crate(path) && path.contains("/src/")) {
        for (_, name) in product(text).lines().filter_map(defined).filter(|(is_public, name)| counts(*is_public, name))
        {
            found.entry(name.to_owned()).or_default().insert(path.clone());
        }
    }
    found.retain(|_, paths| paths.len() > 1);
    found
}

#[test]
fn public_type_names_are_unique_apart_from_listed_exceptions() {
    let several = defined_twice(|is_public, _| is_public);
    let names: Vec<&str> = several.keys().map(String::as_str).collect();
    assert_eq!(names, SHARED.map(|(name, _)| name), "{several:#?}");
}

#[test]
fn a_vague_type_name_is_defined_at_most_once_even_among_private_types() {
    let vague = ["Answer", "Change", "Cluster", "Order", "Place", "Seen", "Stage"];
    let several = defined_twice(|_, name| vague.contains(&name));
    assert!(several.is_empty(), "{several:#?}: use a more specific name");
}

#[test]
fn no_type_is_named_by_a_metaphor() {
    Rule::within(&["crates/", "testing/", "sim/", "chaos/", "fuzz/"]).refuse(&[
        ("Door", "use handle, endpoint or backend"),
        ("Desk", "name the type after what it does"),
        ("Picture", "use cluster state, snapshot or image"),
    ]);
    let metaphors = [
        "Aside", "Deed", "Drive", "Duty", "Ear", "Home", "Keeper", "Life", "Look", "Motion", "News", "Pulse", "Rooms",
        "Scene", "Seat", "Sight", "Verdict", "Want", "Wish",
    ];
    for (path, text) in sources().iter().filter(|(path, _)| is_in_a_crate(path) && path.contains("/src/")) {
        let named = text.lines().filter_map(defined).find(|(_, name)| metaphors.contains(name));
        assert_eq!(named, None, "{path}: use the standard technical term");
    }
}

#[test]
fn no_file_has_a_generic_name_such_as_utils() {
    let nothing = ["utils", "util", "types", "common", "manager", "service", "helpers", "misc"];
    let bad: Vec<String> = sources()
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| path.split('/').any(|part| nothing.contains(&part.trim_end_matches(".rs"))))
        .collect();
    assert!(bad.is_empty(), "{bad:?}: name the file after what it contains");
}
