//! The `copy` and `rename` commands. A string is copied in an interactive transaction, which also works with servers that lack
//! the routes for copy and rename. A collection or a large string is copied by the server.

use kvd_client::blocking::Client;
use kvd_client::{Error, Key, Set, Ttl};

use super::{Connection, modify};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::render::{self, Output};

/// The size from which the server copies a string. On a slow link, transferring it could outlast the transaction's idle timeout.
const LARGE_BYTES: u64 = 1 << 20;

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
    let attempt = |tx: &Client| execute(tx, from, to, source, force);
    let or_on_server = |result: Result<Outcome, Error>| match result {
        Err(error) if error.code() == Some("wrong-type") => execute_on_server(connection, from, to, source, force),
        result => result,
    };

    let execute_alone = || {
        let is_large = match connection.head(from) {
            // The response to a HEAD has no details, so the transaction reports the cause.
            Err(Error::Refused { .. }) => false,
            meta => meta?.is_some_and(|meta| meta.size >= LARGE_BYTES),
        };
        if is_large {
            match execute_on_server(connection, from, to, source, force) {
                Err(error) if error.code() == Some("no-such-route") => {}
                result => return result,
            }
        }
        or_on_server(connection.client.update(|tx| attempt(tx)))
    };

    let outcome = match connection.tx {
        Some(_) => or_on_server(attempt(connection)).map_err(|error| {
            Failure::from(error).hint("the transaction may contain part of this command: roll it back and start again")
        })?,
        None => execute_alone().map_err(|error| {
            if error.is_conflict() {
                Failure::from(error)
                    .hint("nothing was changed, because other clients keep modifying these keys; try again")
            } else {
                Failure::from(error)
            }
        })?,
    };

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

/// Copies or renames a key within the transaction `tx`. The commit fails if another client has changed either key.
fn execute(tx: &Client, from: &Key<'_>, to: &Key<'_>, source: Source, force: bool) -> Result<Outcome, Error> {
    let Some(value) = tx.get(from)? else { return Ok(Outcome::SourceMissing) };
    let Some(expiry) = tx.ttl(from)? else { return Ok(Outcome::SourceMissing) };
    let replaced = tx.head(to)?.is_some();
    if replaced && !force {
        return Ok(Outcome::TargetExists);
    }

    // `Ttl::Default` would give a permanent key the server's default time to live.
    let ttl = expiry.expires_at_ms.map_or(Ttl::None, Ttl::At);
    // Delete the source key before writing the destination, so that the freed memory is taken into account if the
    // server is at its memory limit.
    if source == Source::Delete {
        tx.delete(from)?;
    }
    tx.set_with(Set { content_type: value.meta.content_type, ttl, ..Set::new(to.borrow(), value.bytes) })?;
    Ok(Outcome::Done { replaced })
}

fn execute_on_server(
    client: &Client,
    from: &Key<'_>,
    to: &Key<'_>,
    source: Source,
    force: bool,
) -> Result<Outcome, Error> {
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
