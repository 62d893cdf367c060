//! Code for the nodes and commands of another release must be deleted once that is older than the previous release.

use std::fs;

use crate::sources::{product, root, sources};

/// Precedes a release in the header of each `compat` module.
const MARKER: &str = "//! Last release that needs this: ";

type Release = [u16; 3];

/// Parses the start of a text such as `0.5.0-rc1` or `0, 5, 0))`.
fn parse_release(text: &str) -> Option<Release> {
    let mut numbers = text.split(['.', ',', '-', '+', ')', ' ']).filter(|it| !it.is_empty()).map(|it| it.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}

/// Returns the oldest release that can share a cluster with `version`. That is the first release of the preceding
/// series in the changelog.
fn oldest_peer(version: &str, changelog: &str) -> Release {
    let this = parse_release(version).expect("the version has three numbers");
    let releases = changelog.lines().filter_map(|line| parse_release(line.strip_prefix("## ")?));
    let [major, minor, _] = releases.filter(|it| it[..2] < this[..2]).max().expect("an earlier release");
    [major, minor, 0]
}

fn is_compat(path: &str) -> bool {
    path.ends_with("/compat.rs") || path.contains("/compat/")
}

/// Returns the release that follows a field's path, as in `("sink.s3", Release(0, 5, 0))`. `before` and `after` are
/// the code on both sides of `Release(`.
fn addition(before: &str, after: &str) -> Option<Release> {
    let list = before.trim_end().strip_suffix("\",").and(before.rsplit_once("&["))?.0.trim_end();
    (list.ends_with("added:") || list.ends_with("Additions =")).then(|| parse_release(after))?
}

/// Whether the line passes a fixed version to a function, or compares a version with a fixed text.
fn uses_version_text(line: &str) -> bool {
    let precedes_number = |start: &&str| line.split(*start).skip(1).any(|rest| rest.starts_with(char::is_numeric));
    let is_version =
        |rest: &str| rest.split('"').next().is_some_and(|it| it.split('.').count() == 3 && parse_release(it).is_some());
    line.split("(\"").skip(1).any(is_version)
        || line.contains("version") && ["= \"", "< \"", "> \"", "starts_with(\""].iter().any(precedes_number)
}

/// Describes each piece of a file that is overdue or in the wrong place.
fn violations(path: &str, text: &str, oldest_peer: Release) -> Vec<String> {
    if is_compat(path) {
        return match text.lines().find_map(|line| parse_release(line.strip_prefix(MARKER)?)) {
            None => vec![format!("{path}: add the line `{MARKER}X.Y.Z` to the header")],
            Some(last) if last < oldest_peer => vec![format!("{path}: this module is overdue; delete it")],
            Some(_) => Vec::new(),
        };
    }
    let lines: Vec<&str> =
        product(text).lines().map(|line| if line.trim_start().starts_with("//") { "" } else { line }).collect();
    let code = lines.join("\n");
    let misplaced = |line: usize| format!("{path}:{line}: move this use of a release number into a `compat` module");
    let mut found = Vec::new();
    for (at, name) in code.match_indices("Release(") {
        let (before, after) = (&code[..at], code[at + name.len()..].trim_start());
        let line = before.matches('\n').count() + 1;
        match addition(before, after) {
            Some(since) if since <= oldest_peer => {
                found.push(format!("{path}:{line}: this addition is overdue; delete it"));
            }
            // The product may state its oldest peer, for as long as that is right.
            None if before.ends_with("const PREVIOUS: Release = ") && parse_release(after) == Some(oldest_peer) => (),
            None if after.starts_with(char::is_numeric) => found.push(misplaced(line)),
            _ => (),
        }
    }
    found.extend((1..).zip(lines).filter(|(_, line)| uses_version_text(line)).map(|(number, _)| misplaced(number)));
    found
}

#[test]
fn code_for_mixed_clusters_is_in_compat_modules_and_is_not_overdue() {
    let changelog = fs::read_to_string(root().join("CHANGELOG.md")).unwrap();
    let oldest_peer = oldest_peer(env!("CARGO_PKG_VERSION"), &changelog);
    let is_product = |path: &str| path.starts_with("crates/") && path.contains("/src/") && !path.contains("tests");
    let files = sources().into_iter().filter(|(path, _)| is_product(path));
    let found: Vec<_> = files.flat_map(|(path, text)| violations(&path, &text, oldest_peer)).collect();
    assert!(found.is_empty(), "see \"Compatibility\" in CONTRIBUTING.md\n{}", found.join("\n"));
}

#[test]
fn the_oldest_peer_is_the_first_release_of_the_preceding_series() {
    let changelog = "# Changelog\n## 1.0.0 (unreleased)\n## 0.10.1\n### Fixed\n## 0.10.0\n## 0.9.0\n";
    let peers = ["1.0.0-rc1", "0.10.1"].map(|version| oldest_peer(version, changelog));
    assert_eq!(peers, [[0, 10, 0], [0, 9, 0]]);
}

#[test]
fn a_compat_module_is_reported_after_its_last_release_or_if_it_names_none() {
    let (path, text) = ("a/compat.rs", format!("{MARKER}0.4.0\nconst SINCE: Release = Release(0, 5, 0);"));
    assert!(violations(path, &text, [0, 4, 0]).is_empty());
    assert_eq!(violations(path, &text, [0, 5, 0]), ["a/compat.rs: this module is overdue; delete it"]);
    assert!(violations(path, "//! For release 0.4.0.", [0, 4, 0])[0].contains("add the line"));
}

#[test]
fn an_addition_is_reported_once_the_oldest_peer_can_read_it() {
    for start in ["added: &[", "const ADDED: Additions = &["] {
        let text = format!("{start}\n(\"a.[].b\", Release(0, 5, 0)),\n(\"c\", Release(0, 6, 0)),\n]");
        assert!(violations("a.rs", &text, [0, 4, 0]).is_empty(), "{start}");
        assert_eq!(violations("a.rs", &text, [0, 5, 0]), ["a.rs:2: this addition is overdue; delete it"]);
    }
}

#[test]
fn a_release_number_outside_a_compat_module_is_reported() {
    for code in [
        "if Release::of(version) < Release(0, 5, 0) {",
        "const SINCE: Release = Release(0, 5, 0);",
        "const PREVIOUS: Release = Release(0, 3, 0);",
        "check(\"a hold\", Release(0, 5, 0))",
        "if oldest < Release::of(\"0.5.0\") {",
        "failure.if_no_route_before(\"0.5.0\", \"show usage\")",
        "if node.version == \"0.4.0\" {",
        "version.starts_with(\"0.4\")",
    ] {
        assert!(matches!(&violations("a.rs", code, [0, 4, 0])[..], [it] if it.starts_with("a.rs:1: move")), "{code}");
    }
    for code in [
        "const PREVIOUS: Release = Release(0, 4, 0);",
        "Release::of(version) < needs",
        "Effect::Release(flow)",
        "connect(\"10.1.0.1\")",
        "// Release(0, 1, 0)",
    ] {
        assert!(violations("a.rs", code, [0, 4, 0]).is_empty(), "{code}");
    }
}
