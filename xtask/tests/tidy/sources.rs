//! Lists the project's Rust files and their imports.

use std::{
    fs,
    path::{Path, PathBuf},
};

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns every Rust file of the project, as (path from the root, text).
pub(crate) fn sources() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for top in ["crates", "testing", "sim", "chaos", "fuzz", "xtask"] {
        walk(&root().join(top), "rs", &mut found);
    }
    let name = |path: &Path| path.strip_prefix(root()).unwrap().to_string_lossy().into_owned();
    found.sort();
    found.iter().map(|path| (name(path), fs::read_to_string(path).unwrap())).collect()
}

/// Whether a file belongs to a crate of the product, or to a crate that supports its tests.
pub(crate) fn is_in_a_crate(path: &str) -> bool {
    path.starts_with("crates/") || path.starts_with("testing/")
}

/// Adds the files below `dir` that have this extension to `found`.
pub(crate) fn walk(dir: &Path, extension: &str, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && path.file_name().is_none_or(|name| name != "target") {
            walk(&path, extension, found);
        } else if path.extension().is_some_and(|ext| ext == extension) {
            found.push(path);
        }
    }
}

/// Returns the part of a file above its inline unit tests. A `mod tests;` declaration does not count as the start of
/// the tests, because it may appear anywhere in the file.
pub(crate) fn product(text: &str) -> &str {
    let opens_a_module = |at: &usize| text[*at..].lines().nth(1).is_some_and(|line| line.ends_with("mod tests {"));
    text.match_indices("#[cfg(test)]").map(|(at, _)| at).find(opens_a_module).map_or(text, |at| &text[..at])
}

#[test]
fn code_after_a_test_module_declaration_counts_as_product_code() {
    let code = "#[cfg(test)]\nmod tests;\nfn f() {}\n";
    assert_eq!(product(&format!("{code}#[cfg(test)]\nmod tests {{\n}}")), code);
}

/// Returns each path that a file imports, with the line number of its `use`. Groups are expanded, so `use a::{b, c::d}`
/// gives `a::b` and `a::c::d`.
pub(crate) fn imports(text: &str) -> Vec<(usize, String)> {
    let lines: Vec<&str> = text.lines().map(|line| line.split("//").next().unwrap().trim()).collect();
    let mut found = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let Some((visibility, _)) = line.split_once("use ") else { continue };
        if !(visibility.is_empty() || visibility.starts_with("pub") && !visibility.contains('"')) {
            continue;
        }
        let last = index + lines[index..].iter().position(|line| line.contains(';')).unwrap_or(0);
        let statement = lines[index..=last].join(" ");
        // `groups` holds the path prefix of each `{` that has not been closed yet. `path` is the path being parsed.
        let (mut groups, mut path) = (vec![String::new()], String::new());
        for character in statement[visibility.len() + "use ".len()..].chars() {
            let full = || format!("{}{}", groups.last().map_or("", String::as_str), path.trim());
            match character {
                '{' => groups.push(full()),
                ',' | '}' | ';' if !path.trim().is_empty() => found.push((index + 1, full())),
                ',' | '}' | ';' => (),
                _ => {
                    path.push(character);
                    continue;
                }
            }
            path.clear();
            if character == '}' {
                groups.pop();
            }
        }
    }
    found
}

/// Rewrites each `super::` path in the code of a file as a `crate::` path.
pub(crate) fn from_crate_root(file: &str, code: &str) -> String {
    let module = file.split_once("/src/").map_or("", |(_, rest)| rest.trim_end_matches(".rs").trim_end_matches("/mod"));
    let module: Vec<&str> = ["crate"].into_iter().chain(module.split('/')).collect();
    (1..module.len()).rev().fold(code.to_owned(), |code, levels| {
        code.replace(&"super::".repeat(levels), &format!("{}::", module[..module.len() - levels].join("::")))
    })
}
