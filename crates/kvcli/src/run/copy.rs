//! The `copy` and `rename` commands.

use kvd_client::blocking::Client;
use kvd_client::{Error, Key};

use super::{Connection, modify};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::render::{self, Output};

/// Whether the source key is kept or deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Keep,
    Delete,
}

enum Outcome {
    Done { replaced: bool },
    SourceMissing,
    TargetExists,
}

pub(super) fn copy(
    connection: &Connection,
    output: &mut Output,
    [from, to]: &[Key<'static>; 2],
    source: Source,
    force: bool,
) -> Result<Exit, Failure> {
    let outcome = execute(connection, from, to, source, force).map_err(|error| {
        if error.is_conflict() && connection.tx.is_none() {
            Failure::from(error).hint("nothing was changed, because other clients keep modifying these keys; try again")
        } else {
            Failure::from(error)
        }
    })?;

    let shown_from = escape(from.as_bytes());
    let shown_to = escape(to.as_bytes());
    match outcome {
        Outcome::SourceMissing => {
            let exit = modify::missing(output, from)?;
            if source == Source::Keep && matches!(from.as_bytes().last(), Some(b'/' | b':')) {
                output.note("hint: to copy all keys with a prefix, add --prefix")?;
            }
            return Ok(exit);
        }
        Outcome::TargetExists => {
            let error = anyhow::anyhow!("the key `{shown_to}` already exists; nothing was changed");
            return Err(Failure::new(Exit::Conflict, error).hint("add --force to overwrite it"));
        }
        Outcome::Done { replaced } if output.view.is_json() => {
            output.json(&render::key_with(to, "replaced", replaced.into())?)?;
        }
        Outcome::Done { replaced } if output.view.is_human_readable() => {
            let verb = if source == Source::Keep { "copied" } else { "renamed" };
            let note = if replaced { ", replacing its value" } else { "" };
            output.note(format_args!("ok: {verb} `{shown_from}` to `{shown_to}`{note}"))?;
        }
        Outcome::Done { .. } => {}
    }
    Ok(Exit::Ok)
}

fn execute(client: &Client, from: &Key<'_>, to: &Key<'_>, source: Source, force: bool) -> Result<Outcome, Error> {
    let transfer = |replace| {
        let written =
            if source == Source::Keep { client.copy(from, to, replace) } else { client.rename(from, to, replace) };
        Ok::<_, Error>(written?.map_or(Outcome::SourceMissing, |_| Outcome::Done { replaced: replace }))
    };

    // The first attempt never overwrites, which reveals whether the destination exists.
    match transfer(false) {
        Err(error) if error.code() == Some("precondition-failed") => {
            if force {
                transfer(true)
            } else {
                Ok(Outcome::TargetExists)
            }
        }
        result => result,
    }
}
