//! Code must decide on the type or the code of an error, because its text may be reworded and may quote a user's value.

use std::{collections::BTreeSet, fs};

use crate::sources::{product, root, sources};

/// The usual ends of an expression for the text of an error.
const TEXTS: &[&str] = &["error", "err", "why", "reason", "detail", "cause", "message", "e.to_string()"];
const METHODS: &[&str] = &[
    "contains(",
    "starts_with(",
    "ends_with(",
    "strip_",
    "split",
    "rsplit",
    "find(",
    "replacen(",
    "includes(",
    "startsWith(",
    "endsWith(",
    "match(",
];

/// The functions that may inspect text, by file.
const ALLOWED: &[(&str, &[&str])] = &[
    // The text is part of a format that earlier releases store, send or read.
    ("codec/src/stored_error.rs", &["parse_stored_error", "stored_form"]),
    ("flow-rules/src/gap/backfill.rs", &["stored_detail", "with_stored_progress"]),
    ("flow-rules/src/vitals.rs", &["parse_legacy_silence"]),
    // The library or the server offers no code.
    ("document/src/load/diagnosis.rs", &["explain_untagged"]),
    ("sinks/src/mongodb/error.rs", &["error_message", "is_incompatible", "no_primary"]),
    ("sources/src/nats/connection.rs", &["is_login_error"]),
    ("system/src/stderr.rs", &["is_driver_cancellation"]),
    // A plain SQL statement cannot raise an error code of its own, so the server's error quotes a marker.
    ("sinks/src/mysql/writer.rs", &["row_error"]),
    ("sinks/src/postgres/advance.rs", &["is_fenced"]),
    ("sinks/src/postgres/shape.rs", &["changed"]),
    // This hides the values that any message quotes.
    ("document/src/load/template/credential_columns.rs", &["without_credentials"]),
    // These look for a name, not for a phrase, and only to avoid redundant output.
    ("cli/src/commands/failure.rs", &["about"]),
    ("document/src/load/recovery.rs", &["may_explain"]),
    ("store-embedded/src/discovery.rs", &["format_errors"]),
    ("store-embedded/src/remote.rs", &["try_each_server"]),
];

fn inspects_text(line: &str) -> bool {
    line.match_indices('.').any(|(at, _)| {
        let (receiver, call) = (&line[..at], &line[at + 1..]);
        let is_text = |conversion: &&str| {
            receiver.strip_suffix(conversion).is_some_and(|it| TEXTS.iter().any(|text| it.ends_with(text)))
        };
        METHODS.iter().any(|method| call.starts_with(method))
            && ["", "()", ".to_string()", ".as_str()"].iter().any(is_text)
    })
}

/// Returns the names of the functions in `code` that inspect the text of an error.
fn inspecting_functions(code: &str) -> Vec<&str> {
    let (mut function, mut found) = ("", Vec::new());
    for line in code.lines().filter(|line| !line.trim_start().starts_with('/')) {
        if let Some((_, rest)) = line.split_once("fn ").or_else(|| line.split_once("function ")) {
            function = rest.split(['(', '<']).next().unwrap();
        }
        if inspects_text(line) {
            found.push(function);
        }
    }
    found
}

#[test]
fn product_code_does_not_inspect_the_text_of_errors() {
    let mut files = sources();
    for entry in fs::read_dir(root().join("crates/api/src/dashboard")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "js") {
            files.push((path.strip_prefix(root()).unwrap().display().to_string(), fs::read_to_string(&path).unwrap()));
        }
    }
    let is_exempt = |path: &str| ["tests", "properties", "transcripts"].iter().any(|it| path.contains(it));
    let mut found = BTreeSet::new();
    for (path, text) in files.iter().filter(|(path, _)| path.contains("/src/") && !is_exempt(path)) {
        let Some(path) = path.strip_prefix("crates/") else { continue };
        found.extend(inspecting_functions(product(text)).into_iter().map(|function| (path, function)));
    }
    let allowed: BTreeSet<_> =
        ALLOWED.iter().flat_map(|(path, functions)| functions.iter().map(|it| (*path, *it))).collect();
    let (new, unused) = (&found - &allowed, &allowed - &found);
    assert!(new.is_empty(), "match on a type or a code instead of the text of an error: {new:?}");
    assert!(unused.is_empty(), "remove these entries from ALLOWED: {unused:?}");
}

#[test]
fn the_lint_detects_common_ways_of_inspecting_error_text() {
    for code in ["why.contains(A)", "e.to_string().ends_with(A)", "it.why().split_once(A)", "error.message.includes(A)"]
    {
        assert_eq!(inspecting_functions(&format!("fn f() {{\n{code}\n}}")), ["f"], "{code}");
    }
    for code in ["url.contains(A)", "error.contains_label(A)", "// why.contains(A)"] {
        assert!(inspecting_functions(code).is_empty(), "{code}");
    }
}
