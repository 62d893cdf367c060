//! Rules that keep the first build and plain `cargo test` fast, and ensure that `cargo test` covers every product
//! crate.

use std::{collections::BTreeSet, fs, process::Command};

use crate::sources::root;

/// Runs `cargo tree` with `options`, and returns each third-party library with its enabled features.
fn libraries(options: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--locked", "--prefix=none", "--format={p} [{f}]"]).args(options);
    let output = cargo.current_dir(root()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).unwrap();
    let lines = tree.lines().filter(|line| !line.starts_with("tenure") && !line.is_empty());
    // Cargo marks a library that it has already listed. Listing each one in full would take many seconds.
    lines.map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn cargo_test_reuses_every_library_that_cargo_run_built() {
    let (run, test) = (libraries(&["--edges=no-dev"]), libraries(&[]));
    assert!(run.iter().any(|it| it.starts_with("tokio ")), "{run:?}");
    let rebuilt: Vec<&String> = run.difference(&test).collect();
    assert!(
        rebuilt.is_empty(),
        "tests enable more features of these; add them to testing/workspace-hack: {rebuilt:#?}"
    );
}

#[test]
fn the_tests_with_all_features_reuse_every_library_that_cargo_test_built() {
    let (default, all) = (libraries(&[]), libraries(&["--workspace", "--all-features"]));
    let rebuilt: Vec<&String> = default.difference(&all).collect();
    assert!(rebuilt.is_empty(), "features enable more of these; add them to testing/workspace-hack: {rebuilt:#?}");
}

#[test]
fn the_default_build_has_no_heavy_optional_library() {
    let built = libraries(&[]);
    for heavy in [
        "mongodb ",
        "mysql",
        "parquet ",
        "object_store ",
        "icu_",
        "chrono-tz ",
        "aws-lc",
        "aws-sdk-dynamodb ",
        "aws-sdk-s3 ",
        "apache-avro ",
        "prost",
        "kafka-protocol ",
        "krafka ",
        "rumqttc ",
        "watermelon",
    ] {
        let found = built.iter().find(|library| library.starts_with(heavy));
        assert_eq!(found, None, "put it behind a feature; `cargo tree --invert` shows what needs it");
    }
}

#[test]
fn the_simulators_do_not_depend_on_the_cli_or_on_database_drivers() {
    let simulators =
        ["sim", "sim-directors", "sim-embedded", "sim-journal", "model"].map(|it| format!("-ptenure-{it}"));
    // Dev-dependencies are left out, because a test compares the simulated database with the real sinks.
    let built = libraries(&[&simulators.each_ref().map(String::as_str)[..], &["--edges=no-dev"]].concat());
    assert!(built.iter().any(|it| it.starts_with("tokio ")), "{built:?}");
    // Only the product's command line uses clap_complete, and the DynamoDB client uses reqwest.
    for unwanted in ["clap_complete ", "axum ", "reqwest ", "rusqlite ", "tokio-postgres ", "mongodb ", "mysql"] {
        assert_eq!(built.iter().find(|library| library.starts_with(unwanted)), None);
    }
}

#[test]
fn cargo_test_selects_every_product_crate() {
    let manifest: toml::Table = fs::read_to_string(root().join("Cargo.toml")).unwrap().parse().unwrap();
    let selected = manifest["workspace"]["default-members"].as_array().unwrap();
    for entry in fs::read_dir(root().join("crates")).unwrap() {
        let member = format!("crates/{}", entry.unwrap().file_name().display());
        // `formats` is built only with its cargo feature.
        let is_left_out = member == "crates/formats";
        assert_eq!(selected.contains(&member.as_str().into()), !is_left_out, "{member}");
    }
}
