//! The rules of ARCHITECTURE.md about what may depend on what.

use std::{collections::BTreeSet, fs};

use crate::{rule::Rule, sources::root};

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
    let allowed: BTreeSet<String> =
        ["indexmap", "percent-encoding", "schemars", "serde", "serde_json"].map(String::from).into();
    let extra: Vec<_> = dependencies("crates/core").difference(&allowed).cloned().collect();
    assert!(extra.is_empty(), "{extra:?}: thinking stays testable only if it cannot do anything else");
}

#[test]
fn thinking_does_not_ask_the_world() {
    Rule::within(&["crates/core/src/"]).refuse(&[
        ("Instant::now", "take `now: Moment`"),
        ("SystemTime", "take `now: Moment`"),
        ("std::net", "return an Effect"),
        ("std::fs", "return an Effect"),
        ("std::thread", "return an Effect"),
        ("println!", "the effect is the log line"),
        ("async fn", "a decision does not wait"),
    ]);
}

#[test]
fn the_pipeline_and_the_committer_are_free_of_a_runtime() {
    Rule::within(&["crates/connect/src/pipeline", "crates/connect/src/sink/committer/", "crates/connect/src/codec/"])
        .refuse(&[
            ("tokio", "await only what you are handed, so that the simulator can poll the same code"),
            ("Instant::now", "ask the World"),
        ]);
}

#[test]
fn the_shells_that_the_simulator_drives_are_free_of_a_runtime() {
    let real = [
        "clock.rs",
        "engine.rs",
        "journal.rs",
        "journal/",
        "critical_task.rs",
        "servers.rs",
        "signals.rs",
        "status_push.rs",
        "tokio_world.rs",
        "up.rs",
    ]
    .map(|module| format!("crates/tenure/src/runtime/{module}"));
    Rule::within(&["crates/tenure/src/runtime/"]).except(&real.each_ref().map(String::as_str)).refuse(&[
        ("tokio::spawn", "ask the World, which the simulator can be"),
        ("tokio::time", "ask the World, which the simulator can be"),
        ("clock::", "ask the World, which the simulator can be"),
    ]);
}

#[test]
fn what_judges_a_sink_does_not_ask_it() {
    Rule::within(&["crates/tenure/src/verify/"]).except(&["crates/tenure/src/verify/databases/"]).refuse(&[
        ("rusqlite", "facts are arguments; verify/databases asks"),
        ("tokio", "facts are arguments; verify/databases asks"),
        ("async fn", "a judgement does not wait"),
        ("Instant::now", "the database's clock is a fact"),
    ]);
}

#[test]
fn the_store_knows_no_word_of_ours() {
    Rule::within(&["crates/store/src/"]).refuse(&[
        ("FlowId", "bytes only"),
        ("NodeName", "bytes only"),
        ("coordinator", "bytes only"),
    ]);
}

#[test]
fn the_command_line_and_the_api_keep_to_their_interfaces() {
    Rule::within(&["crates/tenure/src/cli/", "crates/tenure/src/cli.rs"])
        .except(&["crates/tenure/src/cli/up.rs"])
        .refuse(&[
            ("crate::runtime", "speak the public HTTP API"),
            ("crate::records", "speak the public HTTP API"),
            ("tenure_store", "speak the public HTTP API"),
        ]);
    Rule::within(&["crates/tenure/src/api/"]).refuse(&[
        ("crate::runtime", "ask the Backend"),
        ("crate::records", "ask the Backend"),
        ("tenure_store", "ask the Backend"),
    ]);
}

#[test]
fn the_tested_code_is_the_shipped_code() {
    Rule::within(&["crates/", "sim/", "chaos/", "fuzz/"]).refuse(&[
        ("cfg(sim)", "the simulator drives the product as it is"),
        ("buggify", "faults belong to the simulator"),
    ]);
}

#[test]
fn only_one_place_reads_the_clock_for_decisions() {
    Rule::within(&["crates/tenure/src/runtime/"]).except(&["crates/tenure/src/runtime/clock.rs"]).refuse(&[
        ("Instant::now", "runtime::clock::now runs through suspension"),
        ("clock_gettime", "runtime::clock::now"),
    ]);
}

#[test]
fn the_time_of_day_is_read_only_where_the_architecture_says() {
    let allowed = [
        "crates/aws/",                              // signatures and credentials have dates
        "crates/fleet/",                            // no part of a node
        "crates/connect/src/sink/rejected_file.rs", // when a record was rejected, for people
        "crates/connect/src/source/refusal.rs",     // `Retry-After`
        "crates/tenure/src/calendar.rs",            // times for people, and the numbers of downtimes
        "crates/tenure/src/cli/",                   // times for people
        "crates/tenure/src/identity.rs",            // certificates expire on a day
        "crates/tenure/src/identity/access.rs",     // tokens end on a day
        "crates/tenure/src/runtime/engine.rs",      // a restore's new numbers
    ];
    Rule::within(&["crates/"])
        .without_tests()
        .except(&allowed)
        .refuse(&[("SystemTime::now", "the clocks of machines disagree; measure a span with runtime::clock")]);
}
