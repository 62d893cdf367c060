//! The binaries that a benchmark compares.

use std::{env, path::PathBuf};

use serde_json::{Map, Value};

/// The name of the current build in the results.
pub(crate) const CURRENT: &str = "current";
/// The name of the current build with the PostgreSQL sink's option `commits: packed`.
pub(crate) const PACKED: &str = "packed";
/// The name of the baseline in the results.
pub(crate) const BASELINE: &str = "baseline";
/// The latest release, with which the benchmarks compare the current build.
pub(crate) const RELEASE: &str = "0.5.0";
/// The release that the goals of `slow_feeds` and `failover` refer to. Those benchmarks measure it as well.
pub(crate) const GOAL_RELEASE: &str = "0.3.0";

/// A `tenure` binary to measure.
#[derive(Clone)]
pub(crate) struct Contestant {
    /// [`CURRENT`], [`PACKED`], or the version of a release.
    pub(crate) name: String,
    pub(crate) program: PathBuf,
    /// Fields to add to every sink. Releases get none, because they reject fields that they do not know.
    sink_options: Map<String, Value>,
}

impl Contestant {
    /// Returns the current build, followed by the releases in `TENURE_BENCH_RELEASES`. Without that variable, the
    /// releases are [`RELEASE`] and those of `optional` whose binary is available.
    pub(crate) fn all(optional: &[&str]) -> Vec<Contestant> {
        Contestant::announced([vec![CURRENT.to_owned()], releases(optional)].concat())
    }

    /// Returns the contestants in `TENURE_BENCH_CONTESTANTS`, or else `defaults`. Among the defaults, [`RELEASE`]
    /// stands for the releases that [`Contestant::all`] returns for `optional`.
    pub(crate) fn selected(defaults: &[&str], optional: &[&str]) -> Vec<Contestant> {
        let expand = |name: &&str| if *name == RELEASE { releases(optional) } else { vec![(*name).to_owned()] };
        Contestant::announced(match env::var("TENURE_BENCH_CONTESTANTS") {
            Ok(names) => split(&names),
            Err(_) => defaults.iter().flat_map(expand).collect(),
        })
    }

    /// Returns the named contestants, and prints their binaries.
    fn announced(names: Vec<String>) -> Vec<Contestant> {
        let all: Vec<Contestant> = names.iter().map(|name| Contestant::named(name)).collect();
        for Contestant { name, program, sink_options } in &all {
            let options = Some(sink_options).filter(|options| !options.is_empty());
            let options = options.map(|options| format!(", with the sink options {}", Value::from(options.clone())));
            println!("{name} is {}{}", program.display(), options.unwrap_or_default());
        }
        all
    }

    pub(crate) fn named(name: &str) -> Contestant {
        match name {
            CURRENT => Contestant::current(),
            PACKED => {
                let mut packed = Contestant { name: PACKED.to_owned(), ..Contestant::current() };
                packed.sink_options.insert("commits".to_owned(), "packed".into());
                packed
            }
            version if version.starts_with(|first: char| first.is_ascii_digit()) => Contestant::release(version),
            other => panic!("unknown contestant {other:?}; use {CURRENT}, {PACKED} or a version such as {RELEASE}"),
        }
    }

    pub(crate) fn current() -> Contestant {
        let program = env::var_os("TENURE_TEST_PROGRAM").unwrap_or_else(|| env!("CARGO_BIN_EXE_tenure").into());
        let sink_options = env::var("TENURE_BENCH_SINK_OPTIONS").map_or_else(
            |_| Map::new(),
            |text| serde_json::from_str(&text).expect("TENURE_BENCH_SINK_OPTIONS must be a JSON object"),
        );
        Contestant { name: CURRENT.to_owned(), program: program.into(), sink_options }
    }

    fn release(version: &str) -> Contestant {
        let variable = variable(version);
        let Some(program) = env::var_os(&variable).map(PathBuf::from).filter(|program| program.is_file()) else {
            panic!(
                "{variable} does not name a binary of release {version}; run the benchmark with `cargo xtask bench`, \
                 which builds one, or set TENURE_BENCH_RELEASES=none"
            )
        };
        Contestant { name: version.to_owned(), program, sink_options: Map::new() }
    }

    /// Adds this contestant's sink options to a flow document.
    pub(crate) fn configure(&self, document: &mut Value) {
        let sink = document["sink"].as_object_mut().and_then(|kinds| kinds.values_mut().next()?.as_object_mut());
        sink.expect("the document has a sink").extend(self.sink_options.clone());
    }
}

/// Returns the versions of the releases to compare with. See [`Contestant::all`].
fn releases(optional: &[&str]) -> Vec<String> {
    match env::var("TENURE_BENCH_RELEASES").as_deref() {
        Ok("none") => Vec::new(),
        Ok(versions) => split(versions),
        Err(_) => {
            let mut versions = vec![RELEASE.to_owned()];
            for version in optional {
                match env::var_os(variable(version)) {
                    Some(_) => versions.push((*version).to_owned()),
                    None => println!("release {version} is left out, because {} is not set", variable(version)),
                }
            }
            versions
        }
    }
}

fn split(list: &str) -> Vec<String> {
    list.split(',').map(|name| name.trim().to_owned()).collect()
}

fn variable(version: &str) -> String {
    format!("TENURE_RELEASE_{}", version.replace('.', "_"))
}

/// Returns the contestants in the order of the given round. The order rotates, so that no contestant is always first.
pub(crate) fn in_turn<T>(contestants: &[T], round: usize) -> impl Iterator<Item = &T> {
    contestants.iter().cycle().skip(round % contestants.len().max(1)).take(contestants.len())
}
