//! Enforces the dependency rules in ARCHITECTURE.md.

use std::{collections::BTreeSet, fs};

use crate::{
    rule::Rule,
    sources::{from_crate_root, imports, product, root, sources},
};

/// The crates that hold only decision logic.
const PURE_CRATES: [&str; 4] = ["control", "director-rules", "document", "flow-rules"];
/// Pure rules in a crate that also does I/O.
const BROKER_RULES: &str = "crates/sources/src/broker_rules/";

fn dependencies(of: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(root().join(of).join("Cargo.toml")).unwrap();
    let manifest: toml::Table = text.parse().unwrap();
    manifest["dependencies"].as_table().unwrap().keys().cloned().collect()
}

/// Returns the crates of this project that a crate depends on, directly or indirectly, by their directory names.
/// Omits `backoff`, which every crate may use.
fn crates_below(name: &str) -> BTreeSet<String> {
    let direct = dependencies(&format!("crates/{name}"));
    let direct = direct.iter().filter_map(|it| it.strip_prefix("tenure-")).filter(|it| *it != "backoff");
    direct.flat_map(|it| crates_below(it).into_iter().chain([it.to_owned()])).collect()
}

#[test]
fn the_lower_crates_depend_only_on_the_crates_that_the_architecture_allows() {
    for (name, expected, why) in [
        ("document", "", "every other crate may use the documents"),
        ("flow-rules", "document", "a running flow does not depend on its cluster"),
        ("director-rules", "document", "a director works without a cluster"),
        ("control", "document flow-rules", "a change to a connector or to the directors must not rebuild the planner"),
        ("store", "", "the store must be testable on its own"),
        ("aws", "", "connectors and the store both use the aws crate, so it must not depend on either"),
        ("store-embedded", "store", "store engines must not depend on each other"),
        ("store-journal", "aws store", "store engines must not depend on each other"),
        ("codec", "document flow-rules", "a codec does no I/O"),
        ("formats", "codec document flow-rules", "a format does no I/O"),
        ("net", "document flow-rules system", "connections do not depend on the data that they carry"),
        ("connector", "codec document flow-rules net system", "a connector does not depend on the pipeline"),
        ("pipeline", "codec connector document flow-rules net system", "it knows connectors only by their contracts"),
        (
            "sources",
            "aws codec connector document flow-rules formats net system",
            "a source uses neither a sink nor the store",
        ),
        (
            "sinks",
            "aws codec connector document flow-rules net postgres system",
            "a sink uses neither a source nor the store",
        ),
        (
            "lists",
            "aws codec connector document flow-rules formats net postgres sinks sources system",
            "a list's reader does not use the store",
        ),
        (
            "node",
            "codec connector control document flow-rules net pipeline store system",
            "the simulator provides its own engine and connectors",
        ),
        ("fleet", "document system", "fleet must only run nodes as processes"),
    ] {
        assert_eq!(Vec::from_iter(crates_below(name)).join(" "), expected, "{name}: {why}");
    }
}

#[test]
fn the_backoff_crate_has_no_dependencies() {
    assert_eq!(
        dependencies("crates/backoff"),
        BTreeSet::new(),
        "the pure crates and the store engines would inherit them"
    );
}

#[test]
fn a_change_to_a_sink_does_not_rebuild_the_http_servers() {
    for name in ["api", "dataspace", "director"] {
        assert!(!crates_below(name).contains("sinks"), "{name} must use the contracts in the connector crate");
    }
}

#[test]
fn a_change_to_the_planner_does_not_rebuild_the_data_path_or_the_connectors() {
    for name in ["codec", "pipeline", "sources", "sinks", "lists", "verify"] {
        assert!(!crates_below(name).contains("control"), "{name}: move the shared item to document or flow-rules");
    }
}

#[test]
fn the_pure_crates_have_no_runtime_clock_socket_or_rng_dependency() {
    let allowed: BTreeSet<String> = [
        "cel",
        "compact_str",
        "csv-core",
        "encoding_rs",
        "foldhash",
        "indexmap",
        "jiff",
        "percent-encoding",
        "regex-syntax",
        "schemars",
        "serde",
        "serde-saphyr",
        "serde_json",
        "smol_str",
        "strsim",
        "tenure-backoff",
        "thiserror",
    ]
    .map(String::from)
    .into();
    for name in PURE_CRATES {
        let mut extra = &dependencies(&format!("crates/{name}")) - &allowed;
        extra.retain(|it| !it.strip_prefix("tenure-").is_some_and(|it| PURE_CRATES.contains(&it)));
        assert!(extra.is_empty(), "{extra:?}: {name} must stay free of I/O, clocks and randomness to remain testable");
    }
}

#[test]
fn decision_logic_does_no_io_and_reads_no_clock() {
    let crates = PURE_CRATES.map(|name| format!("crates/{name}/src/"));
    Rule::within(&Vec::from_iter(crates.iter().map(String::as_str).chain([BROKER_RULES]))).refuse(&[
        ("Instant::now", "take `now: Moment`"),
        ("SystemTime", "take `now: Moment`"),
        ("std::net", "return an Effect"),
        ("std::fs", "return an Effect"),
        ("std::thread", "return an Effect"),
        ("println!", "return an Effect; effects are logged"),
        ("async fn", "decision logic must be synchronous"),
        ("tokio", "return an Effect"),
        ("getrandom", "take an `Rng`"),
        ("RandomState", "hash with `FixedState`"),
    ]);
}

#[test]
fn the_rules_of_the_brokers_import_only_pure_code() {
    let pure = ["std::", "serde::", "crate::broker_rules::", "tenure_document::", "tenure_flow_rules::"];
    let mut files = sources();
    files.retain(|(path, _)| path.starts_with(BROKER_RULES) && !path.ends_with("tests.rs"));
    assert!(!files.is_empty(), "{BROKER_RULES} matches no file; was it moved?");
    for (path, text) in &files {
        for (line, import) in imports(product(text)) {
            let import = from_crate_root(path, &import);
            assert!(pure.iter().any(|it| import.starts_with(it)), "{path}:{line}: `{import}` may do I/O");
        }
    }
}

#[test]
fn the_pipeline_and_the_committer_do_not_use_tokio_or_the_system_clock() {
    Rule::within(&[
        "crates/pipeline/src/pipeline",
        "crates/connector/src/committer/",
        "crates/codec/src/",
        "crates/formats/src/",
    ])
    .refuse(&[
        ("tokio", "await only futures that are passed in, so that the simulator can poll the same code"),
        ("Instant::now", "get the time from the World"),
    ]);
}

#[test]
fn simulated_code_uses_the_world_trait_for_tasks_and_time() {
    Rule::within(&[
        "crates/node/src/runtime/",
        "crates/node/src/builder.rs",
        "crates/pipeline/src/backlog/",
        "crates/pipeline/src/spool/",
    ])
    .except(&["crates/node/src/runtime/tokio_world.rs"])
    .refuse(&[
        ("tokio::spawn", "use the World, so that the simulator can run this code"),
        ("tokio::time", "use the World, so that the simulator can run this code"),
        ("clock::", "use the World, so that the simulator can run this code"),
    ]);
}

#[test]
fn verify_runs_queries_only_in_its_databases_module() {
    Rule::within(&["crates/verify/src/"]).except(&["crates/verify/src/databases/"]).refuse(&[
        ("rusqlite", "take the data as an argument; only verify/databases runs queries"),
        ("tokio", "take the data as an argument; only verify/databases runs queries"),
        ("async fn", "checks must be synchronous"),
        ("Instant::now", "take the database's time as an argument"),
    ]);
}

#[test]
fn the_store_crate_does_not_refer_to_flows_nodes_or_the_coordinator() {
    Rule::within(&["crates/store/src/"]).refuse(&[
        ("FlowId", "the store must only deal with bytes"),
        ("NodeName", "the store must only deal with bytes"),
        ("coordinator", "the store must only deal with bytes"),
    ]);
}

#[test]
fn the_cli_and_the_api_do_not_use_node_internals_or_the_store_directly() {
    Rule::within(&["crates/cli/src/commands/", "crates/cli/src/commands.rs"])
        .except(&["crates/cli/src/commands/up.rs"])
        .refuse(&[
            ("tenure_node::runtime", "use the public HTTP API"),
            ("tenure_node::builder", "use the public HTTP API"),
            ("tenure_host", "use the public HTTP API"),
            ("tenure_node::records", "use the public HTTP API"),
            ("tenure_store", "use the public HTTP API"),
        ]);
    Rule::within(&["crates/api/src/", "crates/dataspace/src/", "crates/node/src/backend"])
        .except(&["crates/api/src/tests/"])
        .refuse(&[
            ("tenure_node::runtime", "go through the Backend"),
            ("tenure_node::records", "go through the Backend"),
            ("crate::runtime", "go through the Backend"),
            ("crate::records", "go through the Backend"),
            ("tenure_store", "go through the Backend"),
        ]);
}

#[test]
fn node_code_does_not_handle_signals_print_to_stderr_or_abort_the_process() {
    Rule::within(&["crates/node/src/builder.rs", "crates/host/src/hosted.rs"]).refuse(&[
        ("Signals", "handle signals in up.rs"),
        ("stderr", "use the log, or print the message in up.rs"),
        ("abort_process", "call the fatal error hook"),
        ("tokio::spawn", "use the World, so that the task stops with the node"),
    ]);
}

#[test]
fn no_code_is_compiled_differently_for_the_simulator() {
    Rule::within(&["crates/", "testing/", "sim/", "chaos/", "fuzz/"]).refuse(&[
        ("cfg(sim)", "the simulator must run the unmodified product code"),
        ("buggify", "inject faults in the simulator instead"),
    ]);
}

#[test]
fn the_node_reads_the_monotonic_clock_only_in_its_clock_module() {
    Rule::within(&["crates/node/src/runtime/", "crates/node/src/builder.rs", "crates/host/src/"])
        .except(&["crates/node/src/runtime/clock.rs"])
        .refuse(&[
            ("Instant::now", "use runtime::clock::now, which keeps counting while the machine is suspended"),
            ("clock_gettime", "runtime::clock::now"),
        ]);
}

#[test]
fn the_wall_clock_is_read_only_in_the_allowed_modules() {
    let allowed = [
        "crates/aws/",                         // Reads the clock for signatures and credential expiry.
        "crates/fleet/",                       // May read the clock, because it never runs inside a node.
        "crates/sinks/src/rejected_file.rs",   // Reads the clock to timestamp rejected records.
        "crates/net/src/error_response.rs",    // Reads the clock to convert a `Retry-After` date.
        "crates/net/src/oauth2/assertion.rs",  // Reads the clock to date a client assertion.
        "crates/sources/src/login/cookies.rs", // Reads the clock to expire cookies if a response has no `Date`.
        "crates/sources/src/opener.rs",        // Reads the clock for `{now}` and signed logins.
        "crates/connector/src/world.rs",       // Reads the clock to record when a record arrived.
        "crates/node/src/calendar.rs",         // Reads the clock to show times and record downtime.
        "crates/cli/src/commands/",            // Reads the clock to show times to users.
        "crates/identity/src/process.rs",      // Reads the clock to check when certificates expire.
        "crates/identity/src/access.rs",       // Reads the clock to check when API tokens expire.
        "crates/dataspace/src/tokens.rs",      // Reads the clock to check when consumers' tokens expire.
        "crates/host/src/restore_times.rs",    // Reads the clock so a restore never reuses a revision.
    ];
    let advice = "wall clocks differ between machines; measure durations with runtime::clock";
    Rule::within(&["crates/", "testing/"])
        .without_tests()
        .except(&allowed)
        .refuse(&[("SystemTime::now", advice), ("now_utc", advice)]);
}
