//! Checks the manual against the code. The commands, documents and settings in the manual must be accepted by Tenure's
//! own parsers, and the reference pages must match the text generated from the code.

use clap::error::ErrorKind;
use tenure_api::openapi;
use tenure_config::RawConfig;
use tenure_document::{
    flow::reason::{self, Code, CodeClass},
    load::{LoadedDocuments, Template},
};
use tenure_identity::secret::Secrets;
use tenure_testbed::{
    manual,
    manual::{assert_generated, examples, pages, read},
};

use super::*;

/// Returns every YAML example in the manual that has the top-level key `key`, together with the page that it is on.
fn documents_with(key: &str) -> Vec<(String, String)> {
    let all =
        pages().into_iter().flat_map(|page| examples(&page, "yaml").into_iter().map(move |it| (page.clone(), it)));
    all.filter(|(_, example)| example.lines().any(|line| line.starts_with(key))).collect()
}

fn built() -> clap::Command {
    let mut root = Cli::command();
    root.build();
    root
}

fn parsed(command: &str) -> Result<Cli, clap::Error> {
    // Text between double quotes is one argument.
    let parts = command.split('"').enumerate();
    Cli::try_parse_from(
        parts.flat_map(|(n, part)| if n % 2 == 1 { vec![part] } else { part.split_whitespace().collect() }),
    )
}

#[test]
fn every_command_in_a_shell_example_parses() {
    for page in &pages() {
        for example in examples(page, "sh") {
            for line in example.replace("\\\n", " ").lines().filter(|line| line.starts_with("tenure ")) {
                let command = [" #", " | ", " > ", " >> ", " < ", " &"]
                    .iter()
                    .fold(line, |line, end| line.split(end).next().unwrap());
                // Clap reports `--help` and `--version` as errors that are printed to standard output.
                let error = parsed(command).err().filter(clap::Error::use_stderr);
                assert!(error.is_none(), "{page}: {line}: {}", error.unwrap());
            }
        }
    }
}

#[test]
fn every_command_mentioned_in_prose_exists() {
    let short = [
        ErrorKind::DisplayHelp,
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
        ErrorKind::MissingRequiredArgument,
        ErrorKind::MissingSubcommand,
    ];
    for page in &pages() {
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
fn every_flow_example_is_a_valid_document() {
    let all = documents_with("id:");
    assert!(all.len() >= 3);
    for (page, example) in all {
        let read = LoadedDocuments::from_text(&page, &example);
        assert!(!read.flows.is_empty() && read.errors.is_empty(), "{example}{:?}", read.errors);
    }
}

#[test]
fn every_catalog_example_creates_a_flow_from_a_sample_row() {
    let mut all = documents_with("catalog:");
    assert!(all.len() >= 2);
    let page = "docs/reference/catalog.md";
    let template =
        r#"{ id: "c.${feed_id}", source: { exec: { name: x } }, codec: { lines: {} }, sink: { stdout: {} } }"#;
    let text = read(page);
    let sources = text.lines().filter(|line| line.starts_with("| `{")).filter_map(|line| line.split('`').nth(1));
    all.extend(sources.map(|source| (page.to_owned(), format!("catalog: c\nfrom: {source}\nflow: {template}\n"))));
    let row = r#"{"feed_id": 7, "customer": "acme", "host": "h", "url": "wss://h/", "api_key": "k", "enabled": true,
                  "slug": "acme", "symbols": ["A"], "feeds": [{"feed_id": 7, "protocol": "tcp", "host": "h"}]}"#;
    for (page, example) in all {
        let read = LoadedDocuments::from_text(&page, &example);
        assert_eq!(read.errors, [], "{example}");
        let template = Template::new(&read.catalogs[0].document).unwrap();
        let flow = template.fill(1, serde_json::from_str(row).unwrap()).next();
        assert!(flow.unwrap().unwrap().id.as_str().ends_with(".7"), "{example}");
    }
}

#[test]
fn every_settings_example_is_valid() {
    let mut count = 0;
    for page in &pages() {
        for example in examples(page, "toml") {
            let mut settings = RawConfig::from_text(page, &example).unwrap();
            settings.secret = Some(Secrets::parse("0123456789abcdef0123456789abcdef"));
            assert_eq!(settings.check().err(), None, "{page}: {example}");
            count += 1;
        }
    }
    assert!(count >= 3);
}

#[test]
fn the_settings_reference_is_up_to_date_and_states_the_real_defaults() {
    let root = built();
    let up = root.find_subcommand("up").unwrap();
    assert_generated("docs/reference/settings.md", &crate::manual::commands::settings(up));

    // The help texts state the defaults. Check that setting each option to its stated default changes nothing.
    let mut defaults = String::new();
    for arg in up.get_arguments().filter(|arg| !arg.is_global_set()) {
        let help = arg.get_help().unwrap().to_string();
        let Some((_, rest)) = help.split_once("[default: ") else { continue };
        let (key, value) = (arg.get_long().unwrap(), rest.split(']').next().unwrap().split(", ").next().unwrap());
        if value.parse::<u64>().is_ok() || value.parse::<bool>().is_ok() {
            defaults += &format!("{key} = {value}\n");
        } else if !value.contains(' ') && key != "config" {
            defaults += &format!("{key} = {value:?}\n");
        }
    }
    assert!(defaults.lines().count() >= 18, "{defaults}");
    let checked = |text: &str| RawConfig::from_text("defaults", text).unwrap().check().unwrap();
    assert_eq!(checked(&defaults), checked(""));
}

#[test]
fn the_manual_lists_every_reason_code() {
    let row = |code: &str, meaning: &str, remedy: &str| [format!("`{code}`"), meaning.to_owned(), remedy.to_owned()];
    let rows: Vec<_> = reason::all().map(|it| row(it.code, it.meaning, it.remedy)).collect();
    let table = |rows: &[[String; 3]]| manual::table(["Code", "Meaning", "What to do"], rows.iter().cloned());
    let (reasons, moves) = rows.split_at(Code::ALL.len());
    let (reasons, notices) = reasons.split_at(Code::ALL.partition_point(|code| code.class() != CodeClass::Notice));
    let notices = manual::table(["Kind", "Meaning"], notices.iter().map(|row| [row[0].clone(), row[1].clone()]));
    let (reasons, moves) = (table(reasons), table(moves));
    let text = format!(
        "## Reasons for a flow's state\n\n{reasons}## Kinds of notice\n\n{notices}## Reasons for a move\n\n{moves}"
    );
    assert_generated("docs/reference/reasons.md", &text);
}

#[test]
fn the_manual_has_every_command() {
    assert_generated("docs/reference/commands.md", &crate::manual::commands::commands(&built()));
}

#[test]
fn the_manual_has_every_field_of_flows_and_catalogs() {
    for (page, text) in crate::manual::fields::pages(&openapi::flow_schema(), &openapi::catalog_schema()) {
        assert_generated(&format!("docs/{page}"), &text);
    }
}

#[test]
fn the_readme_and_the_guarantees_page_show_the_same_table_of_guarantees() {
    let table = |page| read(page).split("\n\n").find(|block| block.starts_with("| Event |")).unwrap().trim().to_owned();
    assert_eq!(table("README.md"), table("docs/concepts/guarantees.md"));
}

#[test]
fn the_manual_explains_every_flow_state() {
    let page = read("docs/reference/reasons.md");
    for state in tenure_control::flow_status::State::ALL {
        assert!(page.contains(&format!("\n| `{}` |", state.as_str())), "{state} has no row in the table");
    }
}
