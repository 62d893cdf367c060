//! Lints the Python, JavaScript and shell files, and checks the types of those that are not tests.
//!
//! A language's tools are installed only if it has a file to check.

use std::{fs, path::Path};

use crate::{
    debian, pypi,
    steps::{self, Failed, program_dir, root},
};

const UNCHECKED: &str = include_str!("../unchecked-scripts.txt");
/// Directories that hold no source files of the project.
const GENERATED: [&str; 4] = [".git", "node_modules", "target", "tenure-data"];

const PYTHON_PACKAGES: [(&str, &str); 2] = [("ruff", "0.17.9"), ("mypy", "2.5.0")];
const PYTHON_VARIABLE: &str = "TENURE_LINT_PYTHON";
const NPM_PACKAGES: [&str; 5] =
    ["eslint@10.17.0", "@eslint/js@10.0.1", "globals@17.16.0", "typescript@7.1.2", "@types/node@26.6.13"];
const ESLINT_CONFIG: &str = r#"import js from "@eslint/js";
import globals from "globals";
export default [js.configs.recommended, { languageOptions: { globals: { ...globals.browser, ...globals.node } } }];
"#;
const TSC_OPTIONS: &str = "--noEmit --allowJs --checkJs --strict --skipLibCheck --pretty false --target esnext \
    --module preserve --moduleDetection force --types node";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Language {
    Python,
    JavaScript,
    Shell,
}

/// Runs every check and reports all failures.
pub(crate) fn check() -> Result<(), Failed> {
    let mut scripts = Vec::new();
    find("", &mut scripts).map_err(|error| Failed(format!("cannot list the scripts: {error}")))?;
    scripts.retain(|(path, _)| !UNCHECKED.lines().any(|line| line == path));
    steps::all([Language::Python, Language::JavaScript, Language::Shell].map(|language| {
        let files = Vec::from_iter(scripts.iter().filter(|(_, it)| *it == language).map(|(path, _)| path.as_str()));
        match language {
            _ if files.is_empty() => Ok(()),
            Language::Python => check_python(&files),
            Language::JavaScript => check_javascript(&files),
            Language::Shell => check_shell(&files),
        }
    }))
}

/// Adds the scripts below `dir`, which is empty for the root, and otherwise ends with a slash.
fn find(dir: &str, found: &mut Vec<(String, Language)>) -> std::io::Result<()> {
    for entry in fs::read_dir(Path::new(root()).join(dir))? {
        let entry = entry?;
        let (name, kind) = (entry.file_name().to_string_lossy().into_owned(), entry.file_type()?);
        if kind.is_dir() && !GENERATED.contains(&name.as_str()) {
            find(&format!("{dir}{name}/"), found)?;
        } else if kind.is_file() {
            let text = if name.contains('.') { Vec::new() } else { fs::read(entry.path())? };
            found.extend(language_of(&name, &String::from_utf8_lossy(&text)).map(|it| (format!("{dir}{name}"), it)));
        }
    }
    Ok(())
}

/// Recognises a script by its extension, or else by the interpreter in its first line.
fn language_of(name: &str, text: &str) -> Option<Language> {
    let language = |word: &str| match word {
        "py" | "python" | "python3" => Some(Language::Python),
        "js" | "cjs" | "mjs" | "node" => Some(Language::JavaScript),
        "sh" | "bash" | "dash" => Some(Language::Shell),
        _ => None,
    };
    match name.rsplit_once('.') {
        Some((_, extension)) => language(extension),
        None => text.lines().next()?.strip_prefix("#!")?.split(['/', ' ']).find_map(language),
    }
}

fn without_tests<'f>(files: &[&'f str]) -> Vec<&'f str> {
    files.iter().copied().filter(|path| !path.starts_with("testing/") && !path.contains("/tests/")).collect()
}

fn check_python(files: &[&str]) -> Result<(), Failed> {
    let python = pypi::python_with_all(&PYTHON_PACKAGES, "ruff, mypy", PYTHON_VARIABLE)?;
    let lint = steps::run("ruff", &python, &[&["-m", "ruff", "check", "--no-cache"], files].concat());
    // Unrelated scripts can have the same name, which mypy rejects within one run.
    let mypy = ["-m", "mypy", "--strict", "--follow-imports=silent", "--cache-dir=/dev/null"];
    let types =
        without_tests(files).into_iter().map(|file| steps::run("mypy", &python, &[&mypy[..], &[file]].concat()));
    steps::all(types.chain([lint]))
}

fn check_javascript(files: &[&str]) -> Result<(), Failed> {
    debian::require(&[("npm", &["npm"])])?;
    let dir = program_dir("javascript-linters").to_string_lossy().into_owned();
    let config = format!("{dir}/eslint.config.mjs");
    fs::create_dir_all(&dir)
        .and_then(|()| fs::write(&config, ESLINT_CONFIG))
        .map_err(|error| Failed(format!("cannot write {config}: {error}")))?;
    let install = ["install", "--silent", "--ignore-scripts", "--prefix", &dir];
    steps::run("npm packages", "npm", &[&install[..], &NPM_PACKAGES].concat())?;
    let eslint = format!("{dir}/node_modules/.bin/eslint");
    let lint = steps::run("eslint", &eslint, &[&["--config", &config, "--max-warnings", "0"], files].concat());
    steps::all([lint, check_javascript_types(&dir, &without_tests(files))])
}

fn check_javascript_types(dir: &str, files: &[&str]) -> Result<(), Failed> {
    if files.is_empty() {
        return Ok(());
    }
    let mut tsc = steps::command(&format!("{dir}/node_modules/.bin/tsc"));
    tsc.args(TSC_OPTIONS.split(' ')).args(["--typeRoots", &format!("{dir}/node_modules/@types")]).args(files);
    let output = tsc.current_dir(root()).output().map_err(|error| Failed(format!("cannot run tsc: {error}")))?;
    let report = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    match own_errors(&report).as_slice() {
        [] if output.status.success() || !report.is_empty() => Ok(()),
        errors => Err(Failed(format!("tsc failed ({}):\n{}", output.status, errors.join("\n")))),
    }
}

/// Returns the errors in a report of tsc, apart from those of the unchecked files that other files import.
fn own_errors(report: &str) -> Vec<&str> {
    let is_unchecked = |line: &str| UNCHECKED.lines().any(|path| line.starts_with(&format!("{path}(")));
    report.lines().filter(|line| !line.starts_with(' ') && !is_unchecked(line)).collect()
}

fn check_shell(files: &[&str]) -> Result<(), Failed> {
    debian::require(&[("shellcheck", &["shellcheck"])])?;
    steps::run("shellcheck", "shellcheck", &[&["--external-sources"], files].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_recognised_by_its_extension_or_its_interpreter() {
        for (name, text, language) in [
            ("a.py", "", Some(Language::Python)),
            ("a.test.mjs", "", Some(Language::JavaScript)),
            ("up", "#!/usr/bin/env bash\n", Some(Language::Shell)),
            ("up", "#!/bin/sh -e\n", Some(Language::Shell)),
            ("feed", "#!/usr/bin/python3\n", Some(Language::Python)),
            ("a.rs", "#![no_main]\n", None),
            ("LICENSE", "sh\n", None),
        ] {
            assert_eq!(language_of(name, text), language, "{name}: {text}");
        }
    }

    #[test]
    fn every_unchecked_script_exists() {
        let mut scripts = Vec::new();
        find("", &mut scripts).unwrap();
        let gone =
            Vec::from_iter(UNCHECKED.lines().skip(1).filter(|line| scripts.iter().all(|(path, _)| path != line)));
        assert!(gone.is_empty(), "remove these from xtask/unchecked-scripts.txt: {gone:?}");
    }

    #[test]
    fn only_the_type_errors_of_unchecked_files_are_ignored() {
        let report = "crates/api/src/dashboard/dom.js(3,1): error TS7006: a\n  detail\nnew.js(1,1): error TS2345: b\n\
            error TS5023: c\n";
        assert_eq!(own_errors(report), ["new.js(1,1): error TS2345: b", "error TS5023: c"]);
    }
}
