//! Builds only as much of the command tree as the caller needs.
//!
//! Building all commands would take about half of a short command's time. `Cli::command` therefore has only the names and the
//! attributes of the variants of [`super::Command`], and clap adds the rest to a command when it parses or builds that command.

use std::ffi::OsString;

use clap::{Args as _, Command, CommandFactory as _};

use super::{Cli, Global};

/// Returns all commands with their descriptions, arguments and actions. The tree has no `help` command.
pub(crate) fn all_commands() -> Command {
    let mut program = Cli::command().disable_help_subcommand(true);
    program.build();
    program
}

/// Returns the tree for completion. Its commands are built in advance, because clap copies their descriptions and actions to the
/// `help` command before it builds them.
pub(crate) fn commands_to_complete() -> Command {
    let mut built = Cli::command();
    built.build();

    Cli::command().mut_subcommands(|command| {
        built.find_subcommand(command.get_name()).expect("both trees have the same commands").clone()
    })
}

/// Returns a parser with only the commands that `words` name. This saves time, because clap copies the global options into every
/// command. If it accepts `words`, the complete parser has the same result. Its help and its errors are incomplete.
pub(super) fn named_commands(words: &[OsString]) -> Command {
    let program = Cli::command();
    let is_named = |command: &&Command| {
        let mut names = std::iter::once(command.get_name()).chain(command.get_all_aliases());
        names.any(|name| words.iter().any(|word| word == name))
    };
    let commands = program.get_subcommands().filter(is_named).cloned();

    Global::augment_args(Command::new("kvcli")).subcommand_required(true).subcommands(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_needs_only_the_commands_that_it_names() {
        let parser = named_commands(&["kvcli", "--profile", "get", "rm", "a"].map(OsString::from));
        let names: Vec<&str> = parser.get_subcommands().map(Command::get_name).collect();
        assert_eq!(names, ["get", "delete"]);
    }

    #[test]
    fn descriptions_and_actions_are_completed_after_help() {
        let mut commands = commands_to_complete();
        commands.build();

        let backup = commands.find_subcommand("help").unwrap().find_subcommand("backup").unwrap();
        assert!(backup.get_about().is_some());
        assert!(backup.find_subcommand("create").is_some());
    }

    /// A doc comment on a struct of arguments would replace the variant's description. An alias on a struct would be missing when
    /// clap looks up the command.
    #[test]
    fn building_a_command_keeps_its_description_and_its_aliases() {
        let built = all_commands();
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            let built = built.find_subcommand(name).unwrap();

            assert!(command.get_all_aliases().eq(built.get_all_aliases()), "{name}");
            if command.get_about().is_some() {
                assert_eq!(command.get_about(), built.get_about(), "{name}");
                assert_eq!(command.get_long_about(), built.get_long_about(), "{name}");
            }
        }
    }
}
