//! Convention as a test, each rule with its reason. Run by `cargo test -p xtask`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Every Rust file of ours, as (path from the root, text).
fn sources() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for top in ["crates", "sim", "chaos", "fuzz", "xtask"] {
        walk(&root().join(top), &mut found);
    }
    let name = |path: &Path| path.strip_prefix(root()).unwrap().to_string_lossy().into_owned();
    found.sort();
    found.iter().map(|path| (name(path), fs::read_to_string(path).unwrap())).collect()
}

fn walk(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && path.file_name().is_none_or(|name| name != "target") {
            walk(&path, found);
        } else if path.extension().is_some_and(|ext| ext == "rs") {
            found.push(path);
        }
    }
}

/// The part of a file above its unit tests. A test module in a file of its own may be declared anywhere.
fn product(text: &str) -> &str {
    let opens_a_module = |at: &usize| text[*at..].lines().nth(1).is_some_and(|line| line.ends_with("mod tests {"));
    text.match_indices("#[cfg(test)]").map(|(at, _)| at).find(opens_a_module).map_or(text, |at| &text[..at])
}

#[test]
fn code_below_the_declaration_of_a_test_module_is_looked_at() {
    let code = "#[cfg(test)]\nmod tests;\nfn f() {}\n";
    assert_eq!(product(&format!("{code}#[cfg(test)]\nmod tests {{\n}}")), code);
}

fn refuse(within: impl Fn(&str) -> bool, words: &[(&str, &str)]) {
    let mut complaints = Vec::new();
    for (path, text) in sources().iter().filter(|(path, _)| within(path) && !path.ends_with("tests.rs")) {
        for (number, line) in product(text).lines().enumerate() {
            let code = line.trim_start();
            if code.starts_with("//") {
                continue;
            }
            for (word, instead) in words.iter().filter(|(word, _)| code.contains(word)) {
                complaints.push(format!("{path}:{}: `{word}`: {instead}", number + 1));
            }
        }
    }
    assert!(complaints.is_empty(), "\n{}", complaints.join("\n"));
}

fn dependencies(of: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(root().join(of).join("Cargo.toml")).unwrap();
    let manifest: toml::Table = text.parse().unwrap();
    manifest["dependencies"].as_table().unwrap().keys().cloned().collect()
}

#[test]
fn the_arrows_between_crates_are_the_ones_of_the_architecture() {
    let ours = |of: &str| -> Vec<String> { dependencies(of).into_iter().filter(|d| d.starts_with("tenure")).collect() };
    assert_eq!(ours("crates/core"), [""; 0], "core knows nothing of ours");
    assert_eq!(ours("crates/store"), [""; 0], "the store can be judged alone");
    assert_eq!(ours("crates/store-embedded"), ["tenure-store"], "no engine leans on another");
    assert_eq!(ours("crates/aws"), [""; 0], "sources and the store both build on it, and may not meet there");
    assert_eq!(ours("crates/store-journal"), ["tenure-aws", "tenure-store"], "no engine leans on another");
    assert_eq!(ours("crates/connect"), ["tenure-aws", "tenure-core"], "a connector cannot write cluster state");
    assert_eq!(ours("crates/fleet"), ["tenure-connect", "tenure-core"], "it knows nodes as processes only");
}

#[test]
fn core_has_no_runtime_clock_socket_or_dice_in_its_manifest() {
    let allowed: BTreeSet<String> = ["indexmap", "schemars", "serde", "serde_json"].map(String::from).into();
    let extra: Vec<_> = dependencies("crates/core").difference(&allowed).cloned().collect();
    assert!(extra.is_empty(), "{extra:?}: thinking stays testable only if it cannot do anything else");
}

#[test]
fn thinking_does_not_ask_the_world() {
    refuse(
        |path| path.starts_with("crates/core/src/"),
        &[
            ("Instant::now", "take `now: Moment`"),
            ("SystemTime", "take `now: Moment`"),
            ("std::net", "return an Effect"),
            ("std::fs", "return an Effect"),
            ("std::thread", "return an Effect"),
            ("println!", "the effect is the log line"),
            ("async fn", "a decision does not wait"),
        ],
    );
}

#[test]
fn the_pipeline_and_the_committer_are_free_of_a_runtime() {
    let pure = ["crates/connect/src/pipeline", "crates/connect/src/sink/committer/", "crates/connect/src/codec/"];
    refuse(
        |path| pure.iter().any(|p| path.starts_with(p)),
        &[
            ("tokio", "await only what you are handed, so that the simulator can poll the same code"),
            ("Instant::now", "ask the World"),
        ],
    );
}

#[test]
fn the_shells_that_the_simulator_drives_are_free_of_a_runtime() {
    let real =
        ["clock", "engine", "journal", "critical_task", "servers", "signals", "status_push", "tokio_world", "up"]
            .map(|module| format!("crates/tenure/src/runtime/{module}"));
    let is_real = |path: &str| {
        real.iter().filter_map(|module| path.strip_prefix(module.as_str())).any(|rest| rest.starts_with(['.', '/']))
    };
    refuse(
        |path| path.starts_with("crates/tenure/src/runtime/") && !is_real(path),
        &[
            ("tokio::spawn", "ask the World, which the simulator can be"),
            ("tokio::time", "ask the World, which the simulator can be"),
            ("clock::", "ask the World, which the simulator can be"),
        ],
    );
}

#[test]
fn what_judges_a_sink_does_not_ask_it() {
    refuse(
        |path| {
            path.starts_with("crates/tenure/src/verify/") && !path.starts_with("crates/tenure/src/verify/databases/")
        },
        &[
            ("rusqlite", "facts are arguments; verify/databases asks"),
            ("tokio", "facts are arguments; verify/databases asks"),
            ("async fn", "a judgement does not wait"),
            ("Instant::now", "the database's clock is a fact"),
        ],
    );
}

#[test]
fn the_store_knows_no_word_of_ours() {
    refuse(
        |path| path.starts_with("crates/store/src/"),
        &[("FlowId", "bytes only"), ("NodeName", "bytes only"), ("coordinator", "bytes only")],
    );
}

#[test]
fn the_command_line_and_the_api_keep_to_their_interfaces() {
    refuse(
        |path| path.starts_with("crates/tenure/src/cli/") && !path.ends_with("up.rs"),
        &[
            ("crate::runtime", "speak the public HTTP API"),
            ("crate::records", "speak the public HTTP API"),
            ("tenure_store", "speak the public HTTP API"),
        ],
    );
    refuse(
        |path| path.starts_with("crates/tenure/src/api/"),
        &[
            ("crate::runtime", "ask the Backend"),
            ("crate::records", "ask the Backend"),
            ("tenure_store", "ask the Backend"),
        ],
    );
}

/// Names that several modules may publish, and what they say there.
const SHARED: [(&str, &str); 9] = [
    ("Effect", "what a state machine asks its shell to do"),
    ("Input", "what a state machine is told"),
    ("Position", "where a feed goes on: in the document, and in a record"),
    ("Postgres", "the sink, the store's driver, the tests' server"),
    ("Revision", "the store's, and core's copy of it: neither knows the other"),
    ("Settings", "what may be tuned in a part"),
    ("Setup", "what a part is started with"),
    ("Source", "where data comes from: in the document, and what is opened for it"),
    ("Value", "what a record holds: in the store, and in a document"),
];

/// Whether it is public, and the name of the type that a line defines.
fn defined(line: &str) -> Option<(bool, &str)> {
    let line = line.trim_start();
    let rest = ["pub ", "pub(crate) ", "pub(super) ", ""].into_iter().find_map(|it| line.strip_prefix(it))?;
    let (kind, rest) = rest.split_once(' ')?;
    let name = rest.split(|c: char| !c.is_alphanumeric()).next()?;
    let is_public = line.starts_with("pub ");
    // A private `type` is mostly an associated one, whose name is its trait's.
    (matches!(kind, "struct" | "enum" | "trait") || kind == "type" && line.starts_with("pub"))
        .then_some((is_public, name))
}

/// The names of the product's types that several files define, and those files.
fn defined_twice(counts: impl Fn(bool, &str) -> bool) -> BTreeMap<String, BTreeSet<String>> {
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (path, text) in sources().iter().filter(|(path, _)| path.starts_with("crates/") && path.contains("/src/")) {
        for (_, name) in product(text).lines().filter_map(defined).filter(|(is_public, name)| counts(*is_public, name))
        {
            found.entry(name.to_owned()).or_default().insert(path.clone());
        }
    }
    found.retain(|_, paths| paths.len() > 1);
    found
}

#[test]
fn one_type_name_says_one_thing() {
    let several = defined_twice(|is_public, _| is_public);
    let names: Vec<&str> = several.keys().map(String::as_str).collect();
    assert_eq!(names, SHARED.map(|(name, _)| name), "{several:#?}");
}

#[test]
fn a_word_that_fits_anything_names_one_type_even_in_private() {
    let vague = ["Answer", "Change", "Cluster", "Order", "Place", "Seen", "Stage"];
    let several = defined_twice(|_, name| vague.contains(&name));
    assert!(several.is_empty(), "{several:#?}: say whose, or of what");
}

#[test]
fn no_type_is_named_by_a_metaphor() {
    refuse(
        |path| !path.starts_with("xtask/"),
        &[
            ("Door", "say handle, endpoint or backend"),
            ("Desk", "say what it does"),
            ("Picture", "say cluster state, snapshot or image"),
        ],
    );
    let metaphors = [
        "Aside", "Deed", "Drive", "Duty", "Ear", "Home", "Keeper", "Life", "Look", "Motion", "News", "Pulse", "Rooms",
        "Scene", "Seat", "Sight", "Verdict", "Want", "Wish",
    ];
    for (path, text) in sources().iter().filter(|(path, _)| path.starts_with("crates/") && path.contains("/src/")) {
        let named = text.lines().filter_map(defined).find(|(_, name)| metaphors.contains(name));
        assert_eq!(named, None, "{path}: take the field's word");
    }
}

#[test]
fn no_file_is_named_after_nothing() {
    let nothing = ["utils", "util", "types", "common", "manager", "service", "helpers", "misc"];
    let bad: Vec<String> = sources()
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| path.split('/').any(|part| nothing.contains(&part.trim_end_matches(".rs"))))
        .collect();
    assert!(bad.is_empty(), "{bad:?}: a name that can hold anything has no story");
}

#[test]
fn the_tested_code_is_the_shipped_code() {
    refuse(
        |path| !path.starts_with("xtask/"),
        &[("cfg(sim)", "the simulator drives the product as it is"), ("buggify", "faults belong to the simulator")],
    );
}

#[test]
fn only_one_place_reads_the_clock_for_decisions() {
    refuse(
        |path| path.starts_with("crates/tenure/src/runtime/") && !path.ends_with("/clock.rs"),
        &[("Instant::now", "runtime::clock::now runs through suspension"), ("clock_gettime", "runtime::clock::now")],
    );
}

#[test]
fn the_time_of_day_is_read_only_where_the_architecture_says() {
    let allowed = [
        "crates/aws/",                          // signatures and credentials have dates
        "crates/fleet/",                        // no part of a node
        "crates/connect/src/source/refusal.rs", // `Retry-After`
        "crates/tenure/src/calendar.rs",        // times for people, and the numbers of downtimes
        "crates/tenure/src/cli/",               // times for people
        "crates/tenure/src/identity/access.rs", // tokens end on a day
        "crates/tenure/src/runtime/engine.rs",  // a restore's new numbers
    ];
    refuse(
        |path| path.starts_with("crates/") && path.contains("/src/") && !allowed.iter().any(|it| path.starts_with(it)),
        &[("SystemTime::now", "the clocks of machines disagree; measure a span with runtime::clock")],
    );
}
