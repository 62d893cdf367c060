//! The manual says what is so: its commands, documents and settings are read by the code that they are about.

use std::{env, fs, path::PathBuf};

use clap::error::ErrorKind;
use tenure_core::flow::reason;

use super::*;
use crate::{
    config::RawConfig,
    documents::{Gathered, Template},
    identity::secret::Secrets,
};

/// What people read who run a fleet, from the root of the sources.
const PAGES: &[&str] = &[
    "README.md",
    "docs/operating.md",
    "docs/flows.md",
    "docs/backup.md",
    "docs/catalog.md",
    "docs/dataspace.md",
    "docs/deployments.md",
    "docs/directors.md",
    "docs/failover.md",
    "docs/hosts.md",
    "docs/placement.md",
    "docs/stores.md",
    "docs/postgres.md",
    "docs/sqlite.md",
    "docs/mongodb.md",
    "docs/verify.md",
];

fn place(page: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..").join(page)
}

fn read(page: &str) -> String {
    fs::read_to_string(place(page)).unwrap()
}

/// The examples in one language.
fn examples(page: &str, language: &str) -> Vec<String> {
    let fence = format!("```{language}\n");
    read(page).split(&fence).skip(1).map(|rest| rest.split("```").next().unwrap().to_owned()).collect()
}

fn parsed(command: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(command.split_whitespace())
}

#[test]
fn every_command_in_an_example_can_be_typed() {
    for page in PAGES {
        for example in examples(page, "sh") {
            for line in example.lines().filter(|line| line.starts_with("tenure ")) {
                let command = [" #", " | ", " > "].iter().fold(line, |line, end| line.split(end).next().unwrap());
                assert!(parsed(command).is_ok(), "{page}: {line}: {}", parsed(command).err().unwrap());
            }
        }
    }
}

#[test]
fn every_command_in_a_sentence_is_there() {
    let short = [
        ErrorKind::DisplayHelp,
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
        ErrorKind::MissingRequiredArgument,
        ErrorKind::MissingSubcommand,
    ];
    for page in PAGES {
        let text = read(page);
        let sentences = text.split("```").step_by(2);
        let code = sentences.flat_map(|text| text.split('`').skip(1).step_by(2));
        for command in code.filter(|code| code.starts_with("tenure ")) {
            let wrong = parsed(command).err().filter(|error| !short.contains(&error.kind()));
            assert!(wrong.is_none(), "{page}: {command}: {}", wrong.unwrap());
        }
    }
}

#[test]
fn every_example_of_a_flow_is_one() {
    let all = ["README.md", "docs/flows.md", "docs/mongodb.md"].map(|page| examples(page, "yaml")).concat();
    assert!(all.len() >= 3);
    for example in all {
        let read = Gathered::from_text("docs/flows.md", &example);
        assert_eq!((read.found.len(), read.mistakes), (1, vec![]), "{example}");
    }
}

#[test]
fn every_example_of_a_catalog_makes_a_flow_of_a_row() {
    let mut all = examples("docs/catalog.md", "yaml");
    let first = all[0].clone();
    let from = first.lines().find_map(|line| line.strip_prefix("from: ")).unwrap();
    let page = read("docs/catalog.md");
    let sources = page.lines().filter(|line| line.starts_with("| `{")).filter_map(|line| line.split('`').nth(1));
    all.extend(sources.map(|source| first.replace(from, source)));
    assert_eq!(all.len(), 8);
    let row = r#"{"feed_id": 7, "host": "h", "url": "wss://h/", "api_key": "k", "enabled": true}"#;
    for example in all {
        let read = Gathered::from_text("docs/catalog.md", &example);
        assert_eq!(read.mistakes, [], "{example}");
        let flow = Template::new(&read.catalogs[0].document).unwrap().fill(1, serde_json::from_str(row).unwrap());
        assert!(flow.unwrap().unwrap().id.as_str().ends_with(".7"));
    }
}

#[test]
fn every_example_of_settings_is_taken() {
    for page in ["docs/operating.md", "docs/flows.md", "docs/dataspace.md"] {
        let all = examples(page, "toml");
        assert!(!all.is_empty());
        for example in all {
            let mut settings = RawConfig::from_text(page, &example).unwrap();
            settings.secret = Some(Secrets::parse("0123456789abcdef0123456789abcdef"));
            assert_eq!(settings.check().err(), None, "{example}");
        }
    }
}

#[test]
fn the_table_of_settings_has_flags_that_exist_and_the_defaults_that_hold() {
    let page = read("docs/operating.md");
    let help = parsed("tenure up --help").err().unwrap().to_string();
    let quoted = |cell: &str| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>();
    let mut defaults = String::new();
    for row in page.lines().filter(|line| line.starts_with("| `--")) {
        let cells: Vec<&str> = row.split('|').collect();
        let flags = quoted(cells[1]);
        flags.iter().for_each(|flag| assert!(help.contains(&format!("{flag} ")), "{flag}"));
        for (flag, default) in flags.iter().zip(quoted(cells[2])) {
            let value = if default.parse::<u64>().is_ok() { default } else { format!("{default:?}") };
            defaults += &format!("{} = {value}\n", &flag[2..]);
        }
    }
    assert_eq!(defaults.lines().count(), 6, "{defaults}");
    let checked = |text: &str| RawConfig::from_text("docs/operating.md", text).unwrap().check().unwrap();
    assert_eq!(checked(&defaults), checked(""));
}

/// The table of reasons is what the code says.
#[test]
fn the_manual_has_every_reason() {
    let text = read("docs/operating.md");
    let (before, rest) = text.split_once("| code | meaning | remedy |\n| --- | --- | --- |\n").unwrap();
    let known: usize = rest.split_inclusive('\n').take_while(|line| line.starts_with('|')).map(str::len).sum();
    let rows: String = reason::all().map(|r| format!("| `{}` | {} | {} |\n", r.code, r.meaning, r.remedy)).collect();
    if env::var_os("UPDATE").is_some() {
        let head = &text[before.len()..text.len() - rest.len()];
        fs::write(place("docs/operating.md"), [before, head, &rows, &rest[known..]].concat()).unwrap();
        return;
    }
    assert!(rest[..known] == rows, "docs/operating.md is out of date; UPDATE=1 rewrites its table of reasons");
}
