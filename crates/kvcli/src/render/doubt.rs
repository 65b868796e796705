//! The rule for input whose documented meaning is probably not what the user intended.
//!
//! Scripts may rely on that meaning, so kvcli keeps it and prints a warning. On a terminal, it asks before it changes data.

use std::fmt::Display;
use std::io::{self, BufRead as _, IsTerminal as _};
use std::path::Path;

use super::Output;
use crate::exit::Failure;

/// What a command would do with doubtful input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consequence {
    /// The command changes no data, or the user has confirmed it with `--yes`.
    Harmless,
    ChangesData,
}

impl Consequence {
    pub(crate) fn harmless_if(is_harmless: bool) -> Consequence {
        if is_harmless { Consequence::Harmless } else { Consequence::ChangesData }
    }
}

impl Output {
    /// Prints each warning. Fails if the command would change data, and a user at a terminal does not confirm that.
    pub(crate) fn doubt(
        &mut self,
        warnings: impl IntoIterator<Item: Display>,
        consequence: Consequence,
    ) -> Result<(), Failure> {
        let mut has_warned = false;
        for warning in warnings {
            self.warn(warning)?;
            has_warned = true;
        }

        let can_ask = io::stdin().is_terminal() && io::stderr().is_terminal();
        if has_warned && consequence == Consequence::ChangesData && can_ask && !self.ask("continue")? {
            return Err(Failure::usage("nothing was changed"));
        }
        Ok(())
    }

    /// Applies the rule to an output directory named `-`, which the user probably means as standard output.
    pub(crate) fn doubt_directory(&mut self, directory: &Path) -> Result<(), Failure> {
        let warning =
            "this command cannot write to standard output, so `-` names a directory; to confirm that, write ./-";
        self.doubt((directory.as_os_str() == "-").then_some(warning), Consequence::ChangesData)
    }

    /// Asks a question, and returns whether the answer on standard input is yes.
    pub(crate) fn ask(&mut self, question: impl Display) -> io::Result<bool> {
        self.prompt(format_args!("{question}? [y/N] "))?;

        let mut answer = String::new();
        io::stdin().lock().read_line(&mut answer)?;
        Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
    }
}
