use clap::CommandFactory;

use super::*;

#[test]
fn the_command_line_is_whole() {
    Cli::command().debug_assert();
}

#[test]
fn what_comes_later_is_absent_and_not_stubbed() {
    let help = Cli::command().render_long_help().to_string();
    for absent in ["backup", "restore", "gaps"] {
        assert!(!help.lines().any(|l| l.trim_start().starts_with(absent)), "{absent}");
    }
}

#[test]
fn every_command_says_what_it_does() {
    fn walk(command: &clap::Command) {
        for sub in command.get_subcommands() {
            assert!(sub.get_about().is_some(), "{}", sub.get_name());
            walk(sub);
        }
    }
    walk(&Cli::command());

    for (line, usage) in [("tenure help", "Usage: tenure [OPTIONS]"), ("tenure help flow", "Usage: tenure flow ")] {
        let help = Cli::try_parse_from(line.split(' ')).err().unwrap();
        assert_eq!(help.kind(), clap::error::ErrorKind::DisplayHelp, "{line}");
        assert!(help.to_string().contains(usage), "{help}");
    }
}

#[test]
fn a_negative_number_is_a_position() {
    assert!(Cli::try_parse_from(["tenure", "flow", "seek", "f", "-1", "--yes"]).is_ok());
}

#[test]
fn server_and_output_may_stand_anywhere() {
    for words in [["tenure", "--output", "json", "flow", "ls"], ["tenure", "flow", "ls", "--output", "json"]] {
        assert_eq!(Cli::try_parse_from(words).unwrap().client_options.output, Format::Json);
    }
}
