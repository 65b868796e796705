//! Arranges the help. Examples come before the options, and the commands are listed in groups, which clap cannot do.

use clap::CommandFactory as _;

use super::{Cli, all_commands};

pub(super) const EXAMPLES: &str = "\
Examples:
  kvcli set key1=val,key2=123,key3=xyz   set three keys atomically
  kvcli get key1,key2,key3
  kvcli delete key1,key2
  kvcli incr visits                      increment a counter atomically
  kvcli set session=abc --ttl 30m        expire the key after 30 minutes
  kvcli add -t list jobs 'resize 7'      append to a list
  kvcli set -k notes/today --value-file today.txt
  kvcli get -k notes/today > copy.txt
  kvcli stats
  kvcli help set                         show the examples and options of a command";

pub(super) const EXIT_CODES: &str = "\
Exit codes: 0 success, 1 missing key, 2 usage error, 3 server unreachable or not ready,
4 server error, 5 failed condition or conflict, 6 not authorized, 7 limit exceeded,
8 bad input file, 130 interrupted.";

/// Help for the commands that exist only in `kvcli shell`.
const SHELL_COMMANDS: &str = "\
In a shell:
  begin [--read-only]   start a transaction that includes the following commands
  commit, rollback      commit or abort the transaction
  exit                  leave the shell (or press Ctrl-D)";

/// The headings of the command list, and the commands under each of them.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Keys and values",
        &["get", "set", "delete", "list", "exists", "head", "incr", "append", "copy", "rename", "edit"],
    ),
    ("Collections", &["members", "add", "remove", "pop", "redis"]),
    ("Expiry and versions", &["ttl", "expire", "persist", "history", "rollback"]),
    ("Events and locks", &["watch", "subscribe", "publish", "lock"]),
    ("Transactions", &["txn", "tx"]),
    ("Moving data", &["export", "import", "diff", "backup", "mirror"]),
    ("Monitoring", &["status", "stats", "top", "slow", "clients", "ping", "info"]),
    ("Administration", &["login", "whoami", "config", "access", "member", "snapshot"]),
];

/// The heading of the commands that no group lists.
const OTHER_GROUP: &str = "Other commands";

/// The layout of a command's help. Its examples are in `after_help`, so that they also appear in its manual page.
const COMMAND_TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}{after-help}\n\n{all-args}";

/// Returns the parser of the program's arguments.
pub(super) fn program_parser() -> clap::Command {
    parser(EXAMPLES, EXIT_CODES)
}

/// Returns the parser of a line of `kvcli shell`.
pub(super) fn shell_parser() -> clap::Command {
    parser(SHELL_COMMANDS, "`help COMMAND` shows the examples and options of a command.").no_binary_name(true)
}

fn parser(introduction: &str, footer: &str) -> clap::Command {
    let program = Cli::command();
    let heading = program.get_styles().get_header();
    let commands = command_list(&all_commands());

    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{introduction}\n\n{commands}\
         {heading}Options:{heading:#}\n{{options}}\n\n{footer}"
    );
    program.help_template(template).mut_subcommands(|command| command.help_template(COMMAND_TEMPLATE))
}

/// Lists the commands of `program` by group, with an empty line after each group.
fn command_list(program: &clap::Command) -> String {
    let mut list = String::new();
    for (title, names) in GROUPS {
        let commands = names.iter().filter_map(|name| program.find_subcommand(name));
        list += &group(program, title, commands);
    }

    let is_grouped = |command: &clap::Command| GROUPS.iter().any(|(_, names)| names.contains(&command.get_name()));
    let others = program.get_subcommands().filter(|command| !is_grouped(command));
    list + &group(program, OTHER_GROUP, others)
}

fn group<'a>(program: &clap::Command, title: &str, commands: impl Iterator<Item = &'a clap::Command>) -> String {
    let heading = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();

    let mut text = format!("{heading}{title}:{heading:#}\n");
    for command in commands {
        let name = command.get_name();
        let summary = command.get_about().map(ToString::to_string).unwrap_or_default();
        text += &format!("  {literal}{name:12}{literal:#} {summary}");

        let aliases: Vec<&str> = command.get_visible_aliases().collect();
        if !aliases.is_empty() {
            text += &format!(" [also: {}]", aliases.join(", "));
        }
        text.push('\n');
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help_of(words: &[&str]) -> String {
        program_parser().try_get_matches_from(words).unwrap_err().to_string()
    }

    #[test]
    fn every_command_is_listed_once_after_the_examples() {
        let program = Cli::command();
        let help = help_of(&["kvcli", "--help"]);
        let (introduction, commands) = help.split_once("Keys and values:").unwrap();
        assert!(introduction.contains(EXAMPLES), "{help}");

        for command in program.get_subcommands() {
            let row = format!("\n  {:12} ", command.get_name());
            assert_eq!(commands.matches(&row).count(), 1, "{row}");
        }
        for name in GROUPS.iter().flat_map(|(_, names)| *names) {
            assert!(program.find_subcommand(name).is_some(), "{name} is not a command");
        }
        for line in help.lines() {
            assert!(line.chars().count() <= 100, "{line}");
        }
    }

    #[test]
    fn examples_of_a_command_come_before_its_options() {
        let help = help_of(&["kvcli", "pop", "--help"]);
        assert!(help.find("\nExamples:").unwrap() < help.find("\nOptions:").unwrap(), "{help}");
    }
}
