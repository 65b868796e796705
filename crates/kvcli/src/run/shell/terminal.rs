//! The interactive front end of the shell: line editing, history, completion, and a prompt that shows the open
//! transaction and the last exit code.

use std::env;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use kvd_client::blocking::Tx;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config};

use super::Shell;
use super::complete::Completion;
use crate::exit::{Exit, Failure};
use crate::render::Output;

type Editor = rustyline::Editor<Completion, FileHistory>;

/// Reads and executes commands until Ctrl-D or `exit`.
pub(super) fn run_interactive(shell: &mut Shell<'_>, output: &mut Output) -> Result<Exit, Failure> {
    let version = shell.client.info()?.version;
    let url = &shell.endpoint.urls;
    output.note(format_args!("kvd {version} at {url}; `help` lists the commands, Tab completes, Ctrl-D exits"))?;

    // As in other shells, a line that starts with a space is kept out of the history, because it may contain a secret.
    let config = Config::builder().completion_type(CompletionType::List).history_ignore_space(true).build();
    let mut editor = Editor::with_config(config).map_err(unreadable)?;
    editor.set_helper(Some(Completion::new(&shell.endpoint, shell.selection)?));
    let mut history = history_file();
    if let Some(path) = &history
        && let Err(error) = load(&mut editor, path)
    {
        output.note(format_args!("command history will not be saved: {}: {error}", path.display()))?;
        history = None;
    }

    // Ctrl-C must cancel the running command without terminating the shell.
    kvd_files::skip_cleanup_on_sigint().map_err(|error| unreadable(error.into()))?;
    let mut last = Exit::Ok;
    loop {
        let line = match read_line(&mut editor, shell.tx.as_ref(), &prompt(shell, last)) {
            Ok(line) => line,
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(Exit::Ok),
            Err(error) => return Err(unreadable(error)),
        };
        if editor.add_history_entry(&line).map_err(unreadable)?
            && let Some(path) = &history
        {
            editor.append_history(path).map_err(|error| unwritable(path, error))?;
        }

        shell.client.catch_interrupts()?;
        last = match shell.line(line.as_bytes(), output) {
            Some(exit) => exit,
            None => return Ok(Exit::Ok),
        };
        if last == Exit::Interrupted {
            // The terminal echoes ^C without a newline.
            output.note("")?;
        }
    }
}

fn prompt(shell: &Shell<'_>, last: Exit) -> String {
    let tx = if shell.tx.is_some() { " tx" } else { "" };
    match last {
        Exit::Ok => format!("kvd{tx}> "),
        failed => format!("kvd{tx} [{}]> ", failed as u8),
    }
}

/// Reads a line. While the user types, sends keep-alive requests so that an open transaction does not reach
/// `transaction_idle_timeout`. The maximum transaction age still applies.
fn read_line(editor: &mut Editor, tx: Option<&Tx>, prompt: &str) -> rustyline::Result<String> {
    let begun = tx.and_then(|tx| Some((tx, tx.begun()?)));
    let Some((tx, begun)) = begun else { return editor.readline(prompt) };

    let pause = Duration::from_millis(begun.idle_timeout_ms / 3);
    let (typing, typed) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            // The keep-alive reads no keys, so it cannot cause a conflict. If it fails, the next command reports the
            // error.
            while typed.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) && tx.get_many::<&[u8]>(&[]).is_ok() {}
        });
        let line = editor.readline(prompt);
        drop(typing);
        line
    })
}

/// Returns the path of the history file, or `None` if there is no home directory.
fn history_file() -> Option<PathBuf> {
    let directory = |name: &str| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = directory("XDG_STATE_HOME").or_else(|| Some(directory("HOME")?.join(".local/state")))?;
    Some(state.join("kvcli/history"))
}

/// Loads the history file, or creates it in a directory that only the user can access.
fn load(editor: &mut Editor, path: &Path) -> rustyline::Result<()> {
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    match editor.load_history(path) {
        Err(ReadlineError::Io(error)) if error.kind() == io::ErrorKind::NotFound => editor.save_history(path),
        outcome => outcome,
    }
}

fn unreadable(error: ReadlineError) -> Failure {
    Failure::new(Exit::BadFile, anyhow::Error::new(error).context("cannot read from the terminal"))
}

fn unwritable(path: &Path, error: ReadlineError) -> Failure {
    Failure::new(Exit::BadFile, anyhow::Error::new(error).context(format!("cannot write {}", path.display())))
}
