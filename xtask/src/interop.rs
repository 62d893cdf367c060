//! Tests the sources against other people's servers and recordings, which CI does not install.

use std::fs;

use crate::{
    brokers, debian, pypi,
    steps::{self, Failed, program_dir, root},
    tiers,
};

/// The prefix of the names of the cluster tests that need these servers.
pub(crate) const TESTS: &str = "interop::";
const NPM_PACKAGES: [&str; 5] =
    ["express@5.3.0", "graphql@16.11.0", "graphql-ws@6.5.0", "socket.io@4.8.4", "ws@8.23.4"];
const WEBSOCKETS_VERSION: &str = "17.4";
const PYTHON_VARIABLE: &str = "TENURE_INTEROP_PYTHON";
/// The package depends on Django REST framework, and adds the `Link` header to its paginators.
const LINK_PAGINATION_VERSION: &str = "0.2.0";
const DJANGO_VARIABLE: &str = "TENURE_INTEROP_DJANGO";
/// The last release of Kafka 3. The other tests run Kafka 4.
const OLDER_KAFKA_VERSION: &str = "3.9.1";

/// `recordings` is the directory `sample_data` of cryptofeed 2.4.1.
pub(crate) fn run(recordings: Option<&str>) -> Result<(), Failed> {
    debian::require(&[debian::POSTGRESQL, ("nginx", &["nginx"]), ("npm", &["npm"])])?;
    let python = pypi::python_with("websockets", WEBSOCKETS_VERSION, "websockets", PYTHON_VARIABLE)?;
    let django =
        pypi::python_with("drf-link-header-pagination", LINK_PAGINATION_VERSION, "rest_framework", DJANGO_VARIABLE)?;
    let dir = program_dir("interop").to_string_lossy().into_owned();
    fs::create_dir_all(&dir).map_err(|error| Failed(format!("cannot create {dir}: {error}")))?;
    let install = ["install", "--silent", "--ignore-scripts", "--prefix", &dir];
    steps::run("npm packages", "npm", &[&install[..], &NPM_PACKAGES].concat())?;
    let modules = format!("{dir}/node_modules");
    let env = [("TENURE_INTEROP_MODULES", &*modules), (PYTHON_VARIABLE, &python), (DJANGO_VARIABLE, &django)];
    let mut results = vec![tiers::show("conversations and pages", TESTS, &env)];
    for kafka in [brokers::kafka_release(OLDER_KAFKA_VERSION), brokers::kafka()] {
        results.push(kafka.downloaded().and_then(|class_path| {
            tiers::show(
                &format!("logins at {}", kafka.title),
                "brokers::kafka_tokens",
                &[(kafka.variable, &class_path)],
            )
        }));
    }
    match recordings {
        Some(recordings) => {
            let script = format!("{}/crates/tenure/tests/cluster/interop/recordings.py", root());
            let program = format!("{}/tenure", steps::target_dir("debug"));
            results.push(steps::run("recorded sessions", &python, &[&script, &program, recordings]));
        }
        None => println!("`tenure init` was not run on recorded sessions, because no directory was given"),
    }
    steps::all(results)
}
