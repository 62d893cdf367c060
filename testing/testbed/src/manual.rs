//! Test support that reads the manual and keeps its generated reference pages in step with the code.

pub mod metrics;

use std::{env, fs, path::PathBuf};

/// The lines before and after the generated part of a page.
const START_MARKER: &str =
    "<!-- Start of the text that `UPDATE=1 cargo test --lib manual` generates from the code. -->\n";
const END_MARKER: &str = "<!-- End of the generated text. -->\n";

/// Returns the location of a page, given by its path from the root of the repository.
pub fn path(page: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..").join(page)
}

/// Reads a page, given by its path from the root of the repository.
pub fn read(page: &str) -> String {
    fs::read_to_string(path(page)).unwrap_or_else(|error| panic!("{page}: {error}"))
}

/// Returns the README and all pages of the manual.
pub fn pages() -> Vec<String> {
    [vec!["README.md".to_owned()], pages_below("docs")].concat()
}

/// Returns the Markdown files in a directory and its subdirectories, in order.
pub fn pages_below(directory: &str) -> Vec<String> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(path(directory)).unwrap() {
        let name = format!("{directory}/{}", entry.unwrap().file_name().to_string_lossy());
        if path(&name).is_dir() {
            pages.extend(pages_below(&name));
        } else if name.ends_with(".md") {
            pages.push(name);
        }
    }
    pages.sort();
    pages
}

/// Returns the code blocks of one language on a page.
pub fn examples(page: &str, language: &str) -> Vec<String> {
    let fence = format!("```{language}\n");
    read(page).split(&fence).skip(1).map(|rest| rest.split("```").next().unwrap().to_owned()).collect()
}

/// Asserts that the generated part of a page is `expected`. If `UPDATE` is set, rewrites that part instead.
pub fn assert_generated(page: &str, expected: &str) {
    let text = read(page);
    let split = |marker: &str| text.split_once(marker).unwrap_or_else(|| panic!("{page} lacks the line {marker}"));
    let (before, after) = (split(START_MARKER).0, split(END_MARKER).1);
    let expected = format!("{before}{START_MARKER}\n{}\n\n{END_MARKER}{after}", expected.trim());
    if env::var_os("UPDATE").is_some() {
        // Other tests read the page at the same time, so it is only written if it changes.
        if text != expected {
            fs::write(path(page), expected).unwrap();
        }
    } else {
        assert!(text == expected, "{page} is out of date; run `UPDATE=1 cargo test --lib manual`");
    }
}

/// Formats a Markdown table, followed by an empty line.
pub fn table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut text = format!("| {} |\n|{}\n", headings.join(" | "), " --- |".repeat(N));
    for row in rows {
        let cells = row.map(|cell| prose(&cell).split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|"));
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text + "\n"
}

/// Escapes the characters outside code spans that Markdown would read as HTML or emphasis.
pub fn prose(text: &str) -> String {
    let escape = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('<', "&lt;").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`")
}

/// Returns the anchor that GitHub gives to a heading.
pub fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.flat_map(char::to_lowercase).map(|c| if c == ' ' { '-' } else { c }).collect()
}
