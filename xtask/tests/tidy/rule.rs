//! A lint rule that forbids certain words in a set of files.

use crate::sources::{from_crate_root, imports, product, sources};

/// The files that a rule applies to, as (path, text).
pub(crate) struct Rule(Vec<(String, String)>);

impl Rule {
    /// Selects the files whose paths start with one of the prefixes, except for unit test files.
    ///
    /// # Panics
    /// Panics if a prefix matches no file. Otherwise, moving a directory would silently disable its rules.
    pub(crate) fn within(prefixes: &[&str]) -> Rule {
        let mut files = sources();
        files.retain(|(path, _)| !path.ends_with("tests.rs"));
        Rule(files).keeping(prefixes, true)
    }

    /// Exempts the files whose paths start with one of the prefixes. Each prefix must match a file.
    pub(crate) fn except(self, prefixes: &[&str]) -> Rule {
        self.keeping(prefixes, false)
    }

    /// Exempts integration tests, benchmarks and examples.
    pub(crate) fn without_tests(mut self) -> Rule {
        self.0.retain(|(path, _)| path.contains("/src/"));
        self
    }

    fn keeping(mut self, prefixes: &[&str], if_matched: bool) -> Rule {
        for prefix in prefixes {
            assert!(self.0.iter().any(|(path, _)| path.starts_with(prefix)), "{prefix} matches no file; was it moved?");
        }
        self.0.retain(|(path, _)| prefixes.iter().any(|prefix| path.starts_with(prefix)) == if_matched);
        self
    }

    /// Fails if the code or one of its import paths contains a forbidden word. `words` pairs each forbidden word with
    /// advice on what to use instead.
    pub(crate) fn refuse(&self, words: &[(&str, &str)]) {
        assert!(!self.0.is_empty(), "the rule matches no file");
        let violations = self.violations(words);
        assert!(violations.is_empty(), "\n{}", violations.join("\n"));
    }

    fn violations(&self, words: &[(&str, &str)]) -> Vec<String> {
        let mut found = Vec::new();
        for (path, text) in &self.0 {
            let text = product(text);
            let lines = (1..).zip(text.lines().map(|line| line.trim_start().to_owned()));
            for (number, code) in lines.filter(|(_, code)| !code.starts_with("//")).chain(imports(text)) {
                let code = from_crate_root(path, &code);
                for (word, instead) in words.iter().filter(|(word, _)| code.contains(word)) {
                    found.push(format!("{path}:{number}: `{word}`: {instead}"));
                }
            }
        }
        found.sort();
        found.dedup();
        found
    }
}

fn is_refused(code: &str) -> bool {
    let rule = Rule(vec![("crates/node/src/backend/backup.rs".to_owned(), code.to_owned())]);
    !rule.violations(&[("crate::runtime", "go through the Backend")]).is_empty()
}

#[test]
fn a_forbidden_import_is_detected_with_any_path_syntax() {
    for code in [
        "use crate::runtime::clock;",
        "use crate::{runtime::clock};",
        "use crate::{\n    api::{a, b}, // a comment; with a semicolon\n    runtime::{self, clock},\n};",
        "pub(crate) use crate::{calendar, runtime as other};",
        "fn f() {\n    use crate::{runtime};\n}",
        "use super::super::runtime::clock;",
        "use super::{super::runtime, views};",
        "fn f() { super::super::runtime::clock::now(); }",
    ] {
        assert!(is_refused(code), "{code}");
    }
    for code in
        ["use crate::{api::{a, runtime}, b};", "use super::runtime;", "use tokio::{runtime};", "// crate::runtime"]
    {
        assert!(!is_refused(code), "{code}");
    }
}

#[test]
#[should_panic(expected = "crates/moved/ matches no file")]
fn a_rule_fails_if_one_of_its_paths_matches_no_file() {
    Rule::within(&["crates/control/", "crates/moved/"]);
}

#[test]
#[should_panic(expected = "crates/control/moved.rs matches no file")]
fn a_rule_fails_if_one_of_its_exceptions_matches_no_file() {
    Rule::within(&["crates/control/"]).except(&["crates/control/moved.rs"]);
}
