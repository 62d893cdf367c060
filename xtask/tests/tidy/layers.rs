//! Enforces the dependency rules in ARCHITECTURE.md.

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
    assert_eq!(ours("crates/core"), [""; 0], "core must not depend on any of our crates");
    assert_eq!(ours("crates/store"), [""; 0], "the store must be testable on its own");
    assert_eq!(ours("crates/store-embedded"), ["tenure-store"], "store engines must not depend on each other");
    assert_eq!(
        ours("crates/aws"),
        [""; 0],
        "connectors and the store both use the aws crate, so it must not depend on either"
    );
    assert_eq!(
        ours("crates/store-journal"),
        ["tenure-aws", "tenure-store"],
        "store engines must not depend on each other"
    );
    assert_eq!(
        ours("crates/pipeline"),
        ["tenure-codec", "tenure-core", "tenure-net", "tenure-system"],
        "a connector cannot write cluster state"
    );
    assert_eq!(ours("crates/fleet"), ["tenure-core", "tenure-system"], "fleet must only run nodes as processes");
}

#[test]
fn core_has_no_runtime_clock_socket_or_dice_in_its_manifest() {
    let allowed: BTreeSet<String> =
        ["encoding_rs", "indexmap", "percent-encoding", "regex-lite", "schemars", "serde", "serde_json", "time"]
            .map(String::from)
            .into();
    let extra: Vec<_> = dependencies("crates/core").difference(&allowed).cloned().collect();
    assert!(
        extra.is_empty(),
        "{extra:?}: core must stay free of I/O, clocks and randomness so that it remains testable"
    );
}

#[test]
fn thinking_does_not_ask_the_world() {
    Rule::within(&["crates/core/src/"]).refuse(&[
        ("Instant::now", "take `now: Moment`"),
        ("SystemTime", "take `now: Moment`"),
        ("std::net", "return an Effect"),
        ("std::fs", "return an Effect"),
        ("std::thread", "return an Effect"),
        ("println!", "return an Effect; effects are logged"),
        ("async fn", "core logic must be synchronous"),
    ]);
}

#[test]
fn the_pipeline_and_the_committer_are_free_of_a_runtime() {
    Rule::within(&["crates/pipeline/src/pipeline", "crates/pipeline/src/committer/", "crates/codec/src/"]).refuse(&[
        ("tokio", "await only futures that are passed in, so that the simulator can poll the same code"),
        ("Instant::now", "get the time from the World"),
    ]);
}

#[test]
fn the_shells_that_the_simulator_drives_are_free_of_a_runtime() {
    let real = ["clock.rs", "engine.rs", "journal.rs", "journal/", "signals.rs", "status_push.rs", "tokio_world.rs"]
        .map(|module| format!("crates/tenure/src/runtime/{module}"));
    Rule::within(&["crates/tenure/src/runtime/", "crates/tenure/src/node/builder.rs"])
        .except(&real.each_ref().map(String::as_str))
        .refuse(&[
            ("tokio::spawn", "use the World, so that the simulator can run this code"),
            ("tokio::time", "use the World, so that the simulator can run this code"),
            ("clock::", "use the World, so that the simulator can run this code"),
        ]);
}

#[test]
fn what_judges_a_sink_does_not_ask_it() {
    Rule::within(&["crates/tenure/src/verify/"]).except(&["crates/tenure/src/verify/databases/"]).refuse(&[
        ("rusqlite", "take the data as an argument; only verify/databases runs queries"),
        ("tokio", "take the data as an argument; only verify/databases runs queries"),
        ("async fn", "checks must be synchronous"),
        ("Instant::now", "take the database's time as an argument"),
    ]);
}

#[test]
fn the_store_knows_no_word_of_ours() {
    Rule::within(&["crates/store/src/"]).refuse(&[
        ("FlowId", "the store must only deal with bytes"),
        ("NodeName", "the store must only deal with bytes"),
        ("coordinator", "the store must only deal with bytes"),
    ]);
}

#[test]
fn the_command_line_and_the_api_keep_to_their_interfaces() {
    Rule::within(&["crates/tenure/src/cli/", "crates/tenure/src/cli.rs"])
        .except(&["crates/tenure/src/cli/up.rs"])
        .refuse(&[
            ("crate::runtime", "use the public HTTP API"),
            ("crate::node", "use the public HTTP API"),
            ("crate::records", "use the public HTTP API"),
            ("tenure_store", "use the public HTTP API"),
        ]);
    Rule::within(&["crates/tenure/src/api/", "crates/tenure/src/backend"]).refuse(&[
        ("crate::runtime", "go through the Backend"),
        ("crate::records", "go through the Backend"),
        ("tenure_store", "go through the Backend"),
    ]);
}

#[test]
fn a_node_leaves_the_process_to_its_host() {
    Rule::within(&["crates/tenure/src/node/"]).refuse(&[
        ("Signals", "handle signals in up.rs"),
        ("stderr", "use the log, or print the message in up.rs"),
        ("abort_process", "call the fatal error hook"),
        ("tokio::spawn", "use the World, so that the task stops with the node"),
    ]);
}

#[test]
fn the_tested_code_is_the_shipped_code() {
    Rule::within(&["crates/", "sim/", "chaos/", "fuzz/"]).refuse(&[
        ("cfg(sim)", "the simulator must run the unmodified product code"),
        ("buggify", "inject faults in the simulator instead"),
    ]);
}

#[test]
fn only_one_place_reads_the_clock_for_decisions() {
    Rule::within(&["crates/tenure/src/runtime/", "crates/tenure/src/node/"])
        .except(&["crates/tenure/src/runtime/clock.rs"])
        .refuse(&[
            ("Instant::now", "use runtime::clock::now, which keeps counting while the machine is suspended"),
            ("clock_gettime", "runtime::clock::now"),
        ]);
}

#[test]
fn the_time_of_day_is_read_only_where_the_architecture_says() {
    let allowed = [
        "crates/aws/",                          // Reads the clock for signatures and credential expiry.
        "crates/fleet/",                        // May read the clock, because it never runs inside a node.
        "crates/sinks/src/rejected_file.rs",    // Reads the clock to timestamp rejected records.
        "crates/net/src/error_response.rs",     // Reads the clock to convert a `Retry-After` date.
        "crates/sources/src/opener.rs",         // Reads the clock for `{now}` and signed logins.
        "crates/pipeline/src/world.rs",         // Reads the clock to record when a record arrived.
        "crates/tenure/src/calendar.rs",        // Reads the clock to show times and record downtime.
        "crates/tenure/src/cli/",               // Reads the clock to show times to users.
        "crates/tenure/src/identity.rs",        // Reads the clock to check when certificates expire.
        "crates/tenure/src/identity/access.rs", // Reads the clock to check when API tokens expire.
        "crates/tenure/src/runtime/engine.rs",  // Reads the clock so a restore never reuses a revision.
    ];
    Rule::within(&["crates/"])
        .without_tests()
        .except(&allowed)
        .refuse(&[("SystemTime::now", "wall clocks differ between machines; measure durations with runtime::clock")]);
}
