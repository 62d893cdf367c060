//! Checks the links between the pages of the documentation.

use tenure_testbed::manual::{anchor, pages, pages_below, path, read};

/// Returns the lines of a page that are outside code blocks.
fn prose_lines(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}

/// Returns the targets of the links to files of the repository.
fn targets(text: &str) -> impl Iterator<Item = &str> {
    let all = prose_lines(text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
    all.filter(|target| !target.contains("://"))
}

#[test]
fn every_link_points_to_an_existing_file_or_heading() {
    let others = [
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "crates/control/PROTOCOL.md",
        "crates/connector/CONNECTORS.md",
    ];
    let directories = ["deploy", "examples", "packaging", "sim", "chaos"].map(pages_below).concat();
    let mut broken = Vec::new();
    for page in [pages(), others.map(str::to_owned).to_vec(), directories].concat() {
        for target in targets(&read(&page)) {
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let file = match file {
                "" => page.clone(),
                _ => format!("{}/{file}", page.rsplit_once('/').map_or(".", |(directory, _)| directory)),
            };
            let is_heading =
                |line: &str| line.starts_with('#') && anchor(line.trim_start_matches(['#', ' '])) == heading;
            if !path(&file).exists() || !heading.is_empty() && !prose_lines(&read(&file)).any(is_heading) {
                broken.push(format!("{page}: {target}"));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_index_lists_every_page() {
    let index = read("docs/SUMMARY.md");
    for page in pages_below("docs").iter().filter_map(|page| page.strip_prefix("docs/")) {
        assert!(page == "SUMMARY.md" || targets(&index).any(|target| target == page), "{page} is not in the index");
    }
}

/// The site contains only `docs/`, and mdBook renames `README.md` without changing the links to it.
#[test]
fn every_link_of_the_manual_stays_within_the_site() {
    let site = path("docs").canonicalize().unwrap();
    for page in pages_below("docs").iter().filter(|page| *page != "docs/SUMMARY.md") {
        for target in targets(&read(page)) {
            let file = path(page).with_file_name(target.split('#').next().unwrap());
            // The other test reports a file that does not exist.
            let is_outside = file.canonicalize().is_ok_and(|file| !file.starts_with(&site));
            assert!(!is_outside && !file.ends_with("README.md") && !file.ends_with("SUMMARY.md"), "{page}: {target}");
        }
    }
}
