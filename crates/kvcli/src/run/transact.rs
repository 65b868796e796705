//! The `txn` and `tx` commands.

use std::io::Write as _;

use kvd_client::blocking::{Client, Tx};
use kvd_client::{Error, Mode};
use kvd_rest::body::{Format, Message};

use super::Connection;
use crate::exit::{Exit, Failure};
use crate::input::Script;
use crate::render::{self, Output, View};

/// Runs a script as one request. Returns the conflict exit code if a check failed.
pub(super) fn txn(client: &Connection, output: &mut Output, script: &Script) -> Result<Exit, Failure> {
    let answer = client.transaction(&script.txn).map_err(|error| refused(script, error))?;

    let member_commands = script.member_commands(answer.is_committed());
    let out = &mut output.out;
    match output.view {
        View::Json | View::Ndjson => output.json(&answer.encode(Format::Json, false))?,
        View::Human | View::Table => render::results_table(out, output.width, &answer.results, member_commands)?,
        View::Piped | View::Tsv | View::Env => render::results_tsv(out, &answer.results, member_commands)?,
        View::Raw => render::results_raw(out, &answer.results)?,
    }

    if answer.is_committed() {
        if output.view.is_human_readable() {
            output.note(format_args!("committed at revision {}", answer.revision))?;
        }
        return Ok(Exit::Ok);
    }

    for index in &answer.failed_checks {
        let location = script.location(&format!("#/checks/{index}")).unwrap_or_default();
        output.note(format_args!("{location}check failed; the `else` operations were run"))?;
    }
    Ok(Exit::Conflict)
}

/// Converts a commit error. If no response arrived, suggests repeating the commit, which returns the original outcome.
fn commit_failure(error: Error) -> Failure {
    let may_be_asked_again = error.outcome_is_unknown() && error.problem().is_none();
    let failure = Failure::from(error);
    if may_be_asked_again {
        return failure.hint("run `kvcli tx commit` again: the server remembers the outcome for a minute");
    }
    failure
}

/// Prefixes a server error with the script line that caused it.
fn refused(script: &Script, error: Error) -> Failure {
    let at_fault = error.problem().and_then(|problem| problem.errors().first()?.pointer.clone());
    let location = at_fault.and_then(|pointer| script.location(&pointer)).unwrap_or_default();
    let failure = Failure::from(error);
    Failure { error: failure.error.map(|error| anyhow::anyhow!("{location}{error:#}")), ..failure }
}

/// Begins an interactive transaction.
pub(super) fn begin(client: &Client, output: &mut Output, read_only: bool) -> Result<Exit, Failure> {
    let mode = if read_only { Mode::ReadOnly } else { Mode::ReadWrite };
    let tx = client.begin(mode)?;
    match tx.begun() {
        Some(begun) if output.view.is_json() => output.json(&begun.encode(Format::Json, false))?,
        _ => writeln!(output.out, "{}", tx.id())?,
    }
    Ok(Exit::Ok)
}

/// Commits the current transaction.
pub(super) fn commit(connection: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    let revision = named(connection)?.commit().map_err(commit_failure)?;
    if output.view.is_json() {
        output.json(serde_json::json!({ "revision": revision.0 }).to_string().as_bytes())?;
    } else {
        output.note(format_args!("committed at revision {revision}"))?;
    }
    Ok(Exit::Ok)
}

/// Rolls back the current transaction.
pub(super) fn rollback(connection: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    named(connection)?.abort()?;
    output.note("rolled back")?;
    Ok(Exit::Ok)
}

fn named(connection: &Connection) -> Result<&Tx, Failure> {
    connection.tx.as_ref().ok_or_else(|| {
        Failure::usage("no transaction is open")
            .hint("set KVD_TX=$(kvcli tx begin) or pass --tx ID; in `kvcli shell`, run `begin`")
    })
}
