//! Checks the limits in the manual against the constants that enforce them.
//!
//! In the manual, each limit is followed by a comment such as `<!-- system/src/pem.rs MAX_FILE_BYTES -->`. The comment
//! gives a path relative to `crates/`, and then a constant or a product of constants. The few limits that have no
//! constant are marked `<!-- not a constant -->`.

use std::fs;

use crate::sources::{root, walk};

/// Evaluates a product of integers, durations in seconds, and constants that are defined in `source`.
fn evaluate(expression: &str, source: &str) -> u64 {
    let factor = |text: &str| {
        let text = text.trim().trim_start_matches("Duration::from_secs(").trim_end_matches(')');
        text.replace('_', "").parse().unwrap_or_else(|_| {
            let (_, rest) =
                source.split_once(&format!("const {text}: ")).unwrap_or_else(|| panic!("no constant {text}"));
            evaluate(rest.split(['=', ';']).nth(1).unwrap(), source)
        })
    };
    expression.split('*').map(factor).product()
}

/// Returns the first quantity in a table cell, in bytes, seconds or items.
fn quantity(cell: &str) -> u64 {
    let text = cell.replace(',', "");
    let mut words = text.split_whitespace().skip_while(|word| word.parse::<u64>().is_err());
    let number: u64 = words.next().unwrap_or_else(|| panic!("no number in {cell:?}")).parse().unwrap();
    match words.next() {
        Some("KiB") => number << 10,
        Some("MiB") => number << 20,
        Some("GiB") => number << 30,
        Some("minute" | "minutes") => number * 60,
        Some("hour" | "hours") => number * 3600,
        _ => number,
    }
}

/// Returns the cells in the column "Limit" of a page's tables of limits.
fn limits(page: &str) -> impl Iterator<Item = &str> {
    let tables = page.split("| What is limited | Limit |").skip(1);
    let rows = tables.flat_map(|table| table.lines().skip(2).take_while(|line| line.starts_with('|')));
    rows.map(|row| row.split(" |").nth(1).unwrap().trim())
}

#[test]
fn the_limits_in_the_manual_are_those_in_the_code() {
    let (mut pages, mut checked) = (Vec::new(), 0);
    walk(&root().join("docs"), "md", &mut pages);
    for page in pages {
        let text = fs::read_to_string(&page).unwrap();
        let in_tables = limits(&text).filter(|cell| cell.contains(".rs ")).count();
        let named =
            text.split("<!-- ").skip(1).filter(|rest| rest.split(' ').next().is_some_and(|it| it.ends_with(".rs")));
        assert_eq!(named.count(), in_tables, "{} names a constant outside a table of limits", page.display());
        for cell in limits(&text) {
            let (value, comment) =
                cell.split_once("<!-- ").unwrap_or_else(|| panic!("{cell:?} does not name its constant"));
            if comment != "not a constant -->" {
                let (file, expression) = comment.trim_end_matches("-->").split_once(' ').unwrap();
                let source =
                    fs::read_to_string(root().join("crates").join(file)).unwrap_or_else(|e| panic!("{file}: {e}"));
                assert_eq!(quantity(value), evaluate(expression, &source), "{} is out of date: {cell}", page.display());
                checked += 1;
            }
        }
    }
    assert!(checked >= 50, "only {checked} limits were found");
}
