//! Decides which tests belong to the gate, which every change must pass, and which only to the full tier.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use serde::Deserialize;

use crate::steps::{Failed, root};

/// The list of the tests that the gate leaves to the full tier.
const FILE: &str = "xtask/full-tier.toml";

/// How much is tested. Each tier includes the previous one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Tier {
    /// All tests except those in [`FILE`] and those with releases before the latest one.
    Gate,
    /// All tests, at their reduced sizes.
    Full,
    /// All tests at their full sizes, and the exhaustive models.
    Long,
}

impl Tier {
    /// Returns the environment variables from which the tests choose their sizes.
    pub(crate) fn env(self) -> [(&'static str, &'static str); 2] {
        let flag = |tier| if self >= tier { "1" } else { "0" };
        [("TENURE_TEST_FULL", flag(Tier::Full)), ("TENURE_TEST_LONG", flag(Tier::Long))]
    }
}

/// The contents of [`FILE`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FullTier {
    /// The packages whose tests the gate does not even build.
    pub(crate) packages: Vec<String>,
    /// The packages whose unit tests the gate does not build.
    pub(crate) unit_tests: Vec<String>,
    /// The rules for each test binary, by [its name](crate::binaries::TestBinary::name).
    binary: BTreeMap<String, Prefixes>,
}

/// The beginnings of test names. The longest one that matches a test decides.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Prefixes {
    full: Vec<String>,
    #[serde(default)]
    gate: Vec<String>,
}

impl FullTier {
    pub(crate) fn load() -> Result<FullTier, Failed> {
        let text = fs::read_to_string(Path::new(root()).join(FILE)).map_err(|error| error.to_string());
        let parsed = text.and_then(|text| toml::from_str(&text).map_err(|error| error.to_string()));
        parsed.map_err(|why| Failed(format!("cannot read {FILE}: {why}")))
    }

    /// Returns those of a binary's `tests` that the gate does not run.
    ///
    /// Fails if a prefix matches no test. A renamed test would otherwise leave the gate unnoticed.
    pub(crate) fn tests_among(&self, binary: &str, tests: &[String]) -> Result<BTreeSet<String>, Failed> {
        let Some(Prefixes { full, gate }) = self.binary.get(binary) else { return Ok(BTreeSet::new()) };
        let is_stale = |prefix: &&String| !tests.iter().any(|test| test.starts_with(*prefix));
        let stale = Vec::from_iter(full.iter().chain(gate).filter(is_stale));
        if !stale.is_empty() {
            return Err(Failed(format!("no test of {binary} starts with {stale:?}; correct or remove that in {FILE}")));
        }
        let longest = |prefixes: &[String], test: &str| {
            prefixes.iter().filter(|prefix| test.starts_with(*prefix)).map(String::len).max()
        };
        Ok(tests.iter().filter(|test| longest(full, test) > longest(gate, test)).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left_out(rules: &str) -> Result<Vec<String>, Failed> {
        let tier: FullTier = toml::from_str(&format!("packages = []\nunit_tests = []\n[binary.b]\n{rules}")).unwrap();
        let tests = ["a::x", "a::y::fast", "a::y::slow", "new"].map(String::from);
        tier.tests_among("b", &tests).map(Vec::from_iter)
    }

    #[test]
    fn the_longest_prefix_decides_and_an_unlisted_test_is_in_the_gate() {
        assert_eq!(left_out("full = ['a::', 'a::y::slow']\ngate = ['a::y::']").unwrap(), ["a::x", "a::y::slow"]);
    }

    #[test]
    fn a_prefix_that_matches_no_test_is_an_error() {
        let Failed(why) = left_out("full = ['a::']\ngate = ['a::renamed']").unwrap_err();
        assert!(why.contains("a::renamed"), "{why}");
    }

    #[test]
    fn every_listed_binary_exists() {
        for name in FullTier::load().unwrap().binary.keys() {
            let (dir, binary) = name.split_once(' ').unwrap();
            let path = Path::new(root()).join(dir).join("tests").join(binary);
            assert!(path.is_dir() || path.with_extension("rs").is_file(), "{FILE} lists {name}");
        }
    }
}
