//! `kvcli shell`: runs commands from a terminal or a script over one connection. Each line is parsed like the arguments
//! of `kvcli`. The connection and the open transaction persist between lines.

mod complete;
mod terminal;

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::rc::Rc;

use anyhow::Context as _;
use kvd_client::Mode;
use kvd_client::blocking::{Client, Tx};
use kvd_rest::database::Selection;

use crate::endpoint::Endpoint;
use crate::exit::{Exit, Failure};
use crate::flags::{self, Cli, Command, Global};
use crate::input::{Files, LineSplitter, read_line, text_reader};
use crate::render::Output;
use crate::run::options::{self, Inherited};
use crate::run::{Connection, run, select};
use crate::{address, urls};

/// The state that persists between commands.
struct Shell<'g> {
    /// The flags that the shell was started with.
    global: &'g Global,
    endpoint: Rc<Endpoint>,
    client: Client,
    /// The default database for commands without `--db`.
    selection: Option<Selection>,
    /// The open transaction, in which commands run.
    tx: Option<Tx>,
}

/// A parsed shell line.
enum Line {
    /// An empty line or a comment.
    Nothing,
    Exit,
    Command(Box<Cli>),
}

/// Runs the shell, interactively on a terminal and otherwise as a script.
pub(crate) fn shell(global: &Global, output: &mut Output) -> Result<Exit, Failure> {
    let Connection { endpoint, client, tx, selection, .. } = Connection::find(global)?;
    let mut shell = Shell { global, endpoint, client, selection, tx };
    let outcome =
        if io::stdin().is_terminal() { terminal::run_interactive(&mut shell, output) } else { shell.script(output) };
    shell.leave(output)?;
    outcome
}

impl Shell<'_> {
    /// Runs the commands on standard input, and stops at the first failure.
    fn script(&mut self, output: &mut Output) -> Result<Exit, Failure> {
        let script = text_reader(io::stdin()).context("cannot read standard input");
        let mut script = script.map_err(|error| Failure::new(Exit::BadFile, error))?;
        let mut words = LineSplitter::default();
        let mut number = 0;
        for line_number in 1.. {
            let mut line = Vec::new();
            read_line(&mut script, &mut line, &format!("standard input:{line_number}"))?;
            let is_end = line.is_empty();

            // A multi-line command is reported at its first line.
            number = if words.is_open() { number } else { line_number };
            let command = if is_end { words.end().map(|()| Vec::new()) } else { words.line(&line) };
            match self.command_of(command, output) {
                None => break,
                Some(Exit::Ok) if is_end => break,
                Some(Exit::Ok) => {}
                Some(exit) => {
                    output.note(format_args!("standard input:{number}: script stopped at this line"))?;
                    return Ok(exit);
                }
            }
        }

        if self.has_begun() {
            return Err(Failure::usage("the script ended with an open transaction").hint(
                "finish the transaction with \
                 `commit` or `rollback`",
            ));
        }
        Ok(Exit::Ok)
    }

    /// Returns whether a transaction started by this shell is open.
    fn has_begun(&self) -> bool {
        self.tx.as_ref().is_some_and(|tx| tx.begun().is_some())
    }

    /// Executes one interactive line. Returns `None` if the line exits the shell.
    fn line(&mut self, line: &[u8], output: &mut Output) -> Option<Exit> {
        let mut words = LineSplitter::default();
        let command = words.line(line).and_then(|command| words.end().map(|()| command));
        self.command_of(command, output)
    }

    /// Executes a command and prints any error. Returns its exit code, or `None` if the command exits the shell.
    fn command_of(&mut self, words: Result<Vec<OsString>, Failure>, output: &mut Output) -> Option<Exit> {
        let mut cli = match words.and_then(parse) {
            Ok(Line::Nothing) => return Some(Exit::Ok),
            Ok(Line::Exit) => return None,
            Ok(Line::Command(cli)) => *cli,
            Err(failure) => {
                output.print_error(&failure);
                return Some(failure.exit);
            }
        };

        let global = cli.global.clone().or(self.global);
        let mut output = Output::new(&global);
        let inherited = Inherited::Shell { selection: self.selection, has_tx: self.tx.is_some() };
        let checked = options::check(&mut cli, &global, inherited, &mut output);
        let outcome = checked.and_then(|()| self.command(&Cli { global, ..cli }, &mut output));

        let has_ended = self.tx.as_ref().is_some_and(Tx::has_ended);
        if has_ended {
            self.tx = None;
        }
        Some(outcome.unwrap_or_else(|failure| {
            let failure = if has_ended {
                failure.hint("start a new transaction with `begin` and repeat its commands")
            } else {
                failure
            };
            output.print_error(&failure);
            failure.exit
        }))
    }

    fn command(&mut self, cli: &Cli, output: &mut Output) -> Result<Exit, Failure> {
        match &cli.command {
            Command::Shell => Err(Failure::usage("already in a shell")),
            // The shell's handler for Ctrl-C could not cancel a transfer to or from the backups' location.
            Command::Backup(_) => Err(Failure::usage("run `kvcli backup` outside the shell")),
            Command::Mirror(_) => Err(Failure::usage("run `kvcli mirror` outside the shell")),
            Command::Lock(_) => Err(Failure::usage("run `kvcli lock` outside the shell")),
            Command::Watch(watch) if !watch.prefix_and_command().1.is_empty() => {
                Err(Failure::usage("run `kvcli watch` with a command outside the shell"))
            }
            Command::Tx { command: flags::Tx::Begin { .. } } if self.tx.is_some() => {
                Err(Failure::usage("a transaction is already open").hint(
                    "finish it first with `commit` or \
                     `rollback`",
                ))
            }
            Command::Tx { command: flags::Tx::Begin { read_only } } => {
                self.require_own_server(&cli.global)?;
                let client = select(&self.client, cli.global.db);
                self.tx = Some(client.begin(if *read_only { Mode::ReadOnly } else { Mode::ReadWrite })?);
                Ok(Exit::Ok)
            }
            _ => run(cli, output, &mut Files::for_shell(), &|| self.connection(&cli.global)),
        }
    }

    /// Fails if a line's `--url` or `--profile` names another server than that of the shell.
    fn require_own_server(&self, global: &Global) -> Result<(), Failure> {
        if global.url.is_none() && global.profile.is_none() {
            return Ok(());
        }

        let named = address::find(global, |name| std::env::var_os(name))?;
        let is_own = urls::each(&named.url).any(|url| urls::are_among(url, &self.endpoint.urls));
        if is_own { Ok(()) } else { Err(server_is_fixed()) }
    }

    /// Returns the connection for a command, with the command's own `--tx`, `--db` and `--read` applied.
    fn connection(&self, global: &Global) -> Result<Connection, Failure> {
        if global.url.is_some() || global.profile.is_some() || global.cacert.is_some() {
            return Err(server_is_fixed());
        }

        let client = global.read.map_or_else(|| self.client.clone(), |reads| self.client.reading(reads));
        let tx = match &global.tx {
            Some(id) => Some(self.client.within(id)?),
            None => self.tx.clone(),
        };
        Ok(Connection::new(Rc::clone(&self.endpoint), &client, tx, global.db.or(self.selection)))
    }

    /// Rolls back the open transaction if this shell started it.
    fn leave(self, output: &mut Output) -> io::Result<()> {
        let Some(tx) = self.tx.filter(|tx| tx.begun().is_some()) else { return Ok(()) };
        // If the abort fails, the server aborts the transaction after its idle timeout.
        let _ = tx.abort();
        output.note("rolled back the open transaction")
    }
}

fn server_is_fixed() -> Failure {
    Failure::usage("cannot change the server inside a shell").hint("start another shell with kvcli shell --url URL")
}

fn parse(words: Vec<OsString>) -> Result<Line, Failure> {
    match &words[..] {
        [] => Ok(Line::Nothing),
        [word] if word == "exit" || word == "quit" => Ok(Line::Exit),
        _ => match Cli::parse_line(words) {
            Ok(cli) => Ok(Line::Command(Box::new(cli))),
            Err(error) => {
                // clap also returns help output as an error, but that is not a failure.
                error.print()?;
                let exit = if error.use_stderr() { Exit::Usage } else { Exit::Ok };
                Err(Failure { exit, error: None, hint: None })
            }
        },
    }
}
