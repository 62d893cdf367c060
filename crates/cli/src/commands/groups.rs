//! Divides the list of commands in `tenure --help` by task, which clap cannot do by itself.

use std::fmt::Write;

/// The first command of each group, and the group's heading. The commands appear in the order of their declaration.
const GROUPS: [(&str, &str); 7] = [
    ("up", "Run Tenure"),
    ("init", "Write flows, without a cluster"),
    ("apply", "Manage flows"),
    ("top", "Monitor and verify"),
    ("node", "Manage the cluster"),
    ("dps", "Join a dataspace"),
    ("schema", "Print references"),
];

/// Returns the heading of the group that starts with this command, if there is one.
pub(crate) fn heading_before(command: &str) -> Option<&'static str> {
    GROUPS.iter().find(|(first, _)| *first == command).map(|(_, heading)| *heading)
}

/// Gives `root` a help text that lists its commands in groups.
pub(super) fn with_grouped_help(root: clap::Command) -> clap::Command {
    let list = root.clone().help_template("{subcommands}").render_help();
    let style = *root.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (plain, styled) in list.to_string().lines().zip(list.ansi().to_string().lines()) {
        // A line that continues a description is indented further.
        let command = plain.strip_prefix("  ").and_then(|rest| rest.split(' ').next());
        if let Some(heading) = command.and_then(heading_before) {
            let _infallible = write!(template, "\n{style}{heading}:{style:#}\n");
        }
        let _infallible = writeln!(template, "{styled}");
    }
    root.help_template(format!("{template}\n{style}Options:{style:#}\n{{options}}{{after-help}}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn the_help_lists_every_command_once_under_the_heading_of_its_task() {
        let help = with_grouped_help(Cli::command()).render_help().to_string();
        let group = |block: &str| {
            let names = block.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
            let names: Vec<_> = names.filter(|name| !name.is_empty()).collect();
            format!("{} {}", block.lines().next().unwrap(), names.join(" "))
        };
        let blocks = help.split("\n\n").skip(2).take_while(|block| !block.starts_with("Options:"));
        assert_eq!(
            blocks.map(group).collect::<Vec<_>>(),
            [
                "Run Tenure: up demo director",
                "Write flows, without a cluster: init try check explain",
                "Manage flows: apply flow catalog",
                "Monitor and verify: top events usage health verify",
                "Manage the cluster: node cluster plan token proxy",
                "Join a dataspace: dps",
                "Print references: schema completions man help",
            ]
        );
        assert!(help.contains("--server <URL>") && help.contains("Exit codes:"), "{help}");
    }
}
