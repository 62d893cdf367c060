//! The programs for the message broker tests and benchmark that Debian does not package.
//!
//! `TENURE_KAFKA` can name the class path of an existing copy of Kafka. Its only logger must be `slf4j-simple`, because
//! the tests read Kafka's log.

use std::{env, path::Path};

use crate::{
    debian,
    maven::JavaProgram,
    pypi,
    steps::{Failed, root, run_with},
};

const KAFKA_VERSION: &str = "4.4.0";
const NATS_CLI_VERSION: &str = "0.5.0";
const NATS_CLI_VARIABLE: &str = "TENURE_NATS_CLI";
const NATS_PY_VERSION: &str = "2.17.0";
const NATS_PY_VARIABLE: &str = "TENURE_NATS_PYTHON";

/// The Kafka broker.
pub(crate) fn kafka() -> JavaProgram {
    kafka_release(KAFKA_VERSION)
}

pub(crate) fn kafka_release(version: &str) -> JavaProgram {
    let artifacts = vec![
        format!("org.apache.kafka:kafka_2.13:{version}"),
        // Kafka logs nothing without a logger, and the tests read its log to see that it has started.
        "org.slf4j:slf4j-simple:1.7.36".to_owned(),
    ];
    JavaProgram { title: format!("Kafka {version}"), variable: "TENURE_KAFKA", artifacts }
}

/// Installs the programs that the `brokers` benchmark needs for the sources in `TENURE_BENCH_SOURCES`. Returns the
/// environment variable and the path of each program.
pub(crate) fn for_benchmark() -> Result<Vec<(String, String)>, Failed> {
    debian::require(&[&[debian::POSTGRESQL], debian::BROKERS].concat())?;
    let is_chosen = |source| env::var("TENURE_BENCH_SOURCES").ok().is_none_or(|sources| sources.contains(source));
    let mut programs = Vec::new();
    if is_chosen("kafka") {
        programs.push((kafka().variable.to_owned(), kafka().class_path(None)?));
    }
    if is_chosen("nats") {
        let python = pypi::python_with("nats-py", NATS_PY_VERSION, "nats", NATS_PY_VARIABLE)?;
        programs.extend([(NATS_PY_VARIABLE.to_owned(), python), (NATS_CLI_VARIABLE.to_owned(), nats_cli()?)]);
    }
    Ok(programs)
}

/// Returns the path of the `nats` program, and builds it into `target/` if necessary.
fn nats_cli() -> Result<String, Failed> {
    if let Ok(program) = env::var(NATS_CLI_VARIABLE) {
        return Ok(program);
    }
    let dir = format!("{}/target/natscli-{NATS_CLI_VERSION}", root());
    let program = format!("{dir}/nats");
    if !Path::new(&program).is_file() {
        let module = format!("github.com/nats-io/natscli/nats@v{NATS_CLI_VERSION}");
        run_with("the NATS CLI", "go", &["install", &module], &[("GOBIN", &dir)]).map_err(|Failed(why)| {
            Failed(format!("{why}\nInstall Go 1.26 or later, or set {NATS_CLI_VARIABLE} to the path of `nats`."))
        })?;
    }
    Ok(program)
}
