//! The shell: one command after the other over one connection, from a terminal or a script. A line is parsed and carried out as
//! if it stood behind `kvcli`; here is what lasts from line to line, the server and the open transaction.

mod complete;
mod terminal;

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _};

use anyhow::Context as _;
use kvd_client::Mode;
use kvd_client::blocking::{Client, Tx};
use kvd_wire::rest::database::Selection;

use crate::address;
use crate::exit::{Exit, Failure};
use crate::flags::{self, Cli, Command, Global};
use crate::input::{Files, TextReader, Words};
use crate::render::Output;
use crate::run::{Connection, run, select};

/// What lasts from line to line.
struct Shell<'g> {
    /// The flags that the shell was started with.
    global: &'g Global,
    client: Client,
    /// The database of lines that name none.
    selection: Option<Selection>,
    /// The open transaction, in which commands run.
    tx: Option<Tx>,
}

/// What a line asks for.
enum Line {
    /// It is empty, or a comment.
    Nothing,
    /// The end of the shell.
    Exit,
    Command(Box<Cli>),
}

/// Carries out what is typed, or a script.
pub(crate) fn shell(global: &Global, output: &mut Output) -> Result<Exit, Failure> {
    let url = address::find(global, |name| std::env::var_os(name))?.url;
    let Connection { client, tx, selection, .. } = Connection::find(global)?;
    let mut shell = Shell { global, client, selection, tx };
    let outcome =
        if io::stdin().is_terminal() { terminal::converse(&mut shell, &url, output) } else { shell.script(output) };
    shell.leave(output)?;
    outcome
}

impl Shell<'_> {
    /// Lines from standard input, up to the first that fails.
    fn script(&mut self, output: &mut Output) -> Result<Exit, Failure> {
        let mut script = BufReader::new(TextReader::new(io::stdin()));
        let (mut words, mut number) = (Words::default(), 0);
        for read in 1.. {
            let mut line = Vec::new();
            let bytes = script.read_until(b'\n', &mut line).context("can't read standard input");
            let is_end = bytes.map_err(|error| Failure::new(Exit::BadFile, error))? == 0;
            // A command has the number of its first line.
            number = if words.is_open() { number } else { read };
            let command = if is_end { words.end().map(|()| Vec::new()) } else { words.line(&line) };
            match self.command_of(command, output) {
                None => break,
                Some(Exit::Ok) if is_end => break,
                Some(Exit::Ok) => {}
                Some(exit) => {
                    output.note(format_args!("standard input:{number}: the script stops here"))?;
                    return Ok(exit);
                }
            }
        }
        if self.has_begun() {
            return Err(Failure::usage("the script ends within a transaction").hint("end it by `commit` or `rollback`"));
        }
        Ok(Exit::Ok)
    }

    /// Whether a transaction is open that was begun here.
    fn has_begun(&self) -> bool {
        self.tx.as_ref().is_some_and(|tx| tx.begun().is_some())
    }

    /// Carries out a line that was typed.
    fn line(&mut self, line: &[u8], output: &mut Output) -> Option<Exit> {
        let mut words = Words::default();
        let command = words.line(line).and_then(|command| words.end().map(|()| command));
        self.command_of(command, output)
    }

    /// Carries out what words say, and says what goes wrong; none when they end the shell.
    fn command_of(&mut self, words: Result<Vec<OsString>, Failure>, output: &mut Output) -> Option<Exit> {
        let cli = match words.and_then(parse) {
            Ok(Line::Nothing) => return Some(Exit::Ok),
            Ok(Line::Exit) => return None,
            Ok(Line::Command(cli)) => *cli,
            Err(failure) => {
                output.complain(&failure);
                return Some(failure.exit);
            }
        };
        let cli = Cli { global: cli.global.or(self.global), ..cli };
        let mut output = Output::new(&cli.global);
        let outcome = self.command(&cli, &mut output);
        let has_ended = self.tx.as_ref().is_some_and(Tx::has_ended);
        if has_ended {
            self.tx = None;
        }
        Some(outcome.unwrap_or_else(|failure| {
            let failure = if has_ended { failure.hint("`begin` another one, and do the same in it") } else { failure };
            output.complain(&failure);
            failure.exit
        }))
    }

    fn command(&mut self, cli: &Cli, output: &mut Output) -> Result<Exit, Failure> {
        match &cli.command {
            Command::Shell => Err(Failure::usage("this is a shell already")),
            Command::Tx { command: flags::Tx::Begin { .. } } if self.tx.is_some() => {
                Err(Failure::usage("a transaction is open already").hint("end it first, by `commit` or `rollback`"))
            }
            Command::Tx { command: flags::Tx::Begin { read_only } } => {
                let client = select(&self.client, cli.global.db);
                self.tx = Some(client.begin(if *read_only { Mode::ReadOnly } else { Mode::ReadWrite })?);
                Ok(Exit::Ok)
            }
            _ => run(cli, output, &mut Files::of_shell(), &|| self.connection(&cli.global)),
        }
    }

    /// What a command talks to.
    fn connection(&self, global: &Global) -> Result<Connection, Failure> {
        if global.url.is_some() || global.profile.is_some() {
            return Err(
                Failure::usage("a shell stays with its server").hint("begin another one: kvcli shell --url URL")
            );
        }
        let tx = match &global.tx {
            Some(id) => Some(self.client.within(id)?),
            None => self.tx.clone(),
        };
        Ok(Connection::new(&self.client, tx, global.db.or(self.selection)))
    }

    /// Leaves nothing open that was begun here.
    fn leave(self, output: &mut Output) -> io::Result<()> {
        let Some(tx) = self.tx.filter(|tx| tx.begun().is_some()) else { return Ok(()) };
        // Where this fails the server does it by itself, a little later.
        let _ = tx.abort();
        output.note("the open transaction is rolled back")
    }
}

fn parse(words: Vec<OsString>) -> Result<Line, Failure> {
    match &words[..] {
        [] => Ok(Line::Nothing),
        [word] if word == "exit" || word == "quit" => Ok(Line::Exit),
        _ => match Cli::parse_line(words) {
            Ok(cli) => Ok(Line::Command(Box::new(cli))),
            Err(error) => {
                // Help is an error, too, but nothing has failed then.
                error.print()?;
                let exit = if error.use_stderr() { Exit::Usage } else { Exit::Ok };
                Err(Failure { exit, error: None, hint: None })
            }
        },
    }
}
