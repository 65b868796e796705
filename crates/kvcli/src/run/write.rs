//! The `set` and `delete` commands.

use std::collections::HashSet;
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::path::Path;

use kvd_client::{Command, Delete, Key, MultiGetAnswer, OpResult, Set, Txn};
use kvd_rest::body::{self, Format, Message};

use super::files::note_default_ttl;
use super::{Connect, Connection, count_of_keys, nothing_to_do, read, selection};
use crate::escape::escape;
use crate::exit::{Exit, Failure, exceeded_items_max};
use crate::flags;
use crate::input::{self, Files, Tally, shell_quote};
use crate::render::{self, Output, View};

/// Executes `set`. `tally` has the counts for the file of `--from`, if there is one.
pub(super) fn set_pairs(
    connection: &Connection,
    output: &mut Output,
    sets: Vec<Set<'static>>,
    arguments: &flags::Set,
    tally: &Tally,
) -> Result<Exit, Failure> {
    let file = arguments.from.as_deref();
    let exit =
        if arguments.get { set_and_get(connection, output, sets)? } else { set(connection, output, sets, file)? };

    if file.is_some() {
        note_default_ttl(&connection.client, output, tally)?;
    }
    Ok(exit)
}

/// Sets keys atomically. `file` is their source, if they were read with `--from`.
fn set(
    client: &Connection,
    output: &mut Output,
    mut sets: Vec<Set<'static>>,
    file: Option<&Path>,
) -> Result<Exit, Failure> {
    let as_json = output.view.is_json();
    let (count, created) = match sets.len() {
        0 => return nothing_to_do(output),
        1 if !as_json => (1, u64::from(client.set_with(sets.swap_remove(0))?.created)),
        count => {
            let answer = client.set_many(sets).map_err(|error| batch_failure(error, file))?;
            if as_json {
                output.json(&answer.encode(Format::Json, false))?;
            }
            (count, answer.created)
        }
    };

    if output.view.is_human_readable() {
        output.note(format_args!("ok: {}, {created} new", count_of_keys(count)))?;
    }
    Ok(Exit::Ok)
}

/// Suggests an import if `file` has too many items for one batch.
fn batch_failure(error: kvd_client::Error, file: Option<&Path>) -> Failure {
    let Some(file) = file.filter(|_| exceeded_items_max(&error).is_some()) else { return error.into() };
    let file = shell_quote(file.as_os_str().as_encoded_bytes());
    Failure::from(error).hint(format!("use `kvcli import {file}`, which writes in batches"))
}

/// Sets keys and prints their previous values. The reads and writes run in one transaction.
fn set_and_get(client: &Connection, output: &mut Output, sets: Vec<Set<'static>>) -> Result<Exit, Failure> {
    let count = sets.len();
    if client.tx.is_some() {
        let keys: Vec<Key<'_>> = sets.iter().map(|set| set.key.borrow()).collect();
        let before = client.get_many(&keys)?;
        client.set_many(sets)?;
        return print_before(output, before, count);
    }

    let txn = sets.into_iter().fold(Txn::new(), |txn, set| txn.get(&set.key).op(Command::Set(set)));
    let answer = client.transaction(&txn)?;
    let is_got = |result| if let OpResult::Got(item) = result { Some(item) } else { None };
    let items = answer.results.into_iter().filter_map(is_got).collect();
    print_before(output, MultiGetAnswer { revision: answer.revision, items }, count)
}

fn print_before(output: &mut Output, mut before: MultiGetAnswer<'_>, count: usize) -> Result<Exit, Failure> {
    match (&mut before.items[..], output.view) {
        ([item], View::Human | View::Piped | View::Raw) => match item.found.take() {
            Some(found) => read::print_value(output, &found.value)?,
            None => Exit::Ok,
        },
        // Ignore the exit code for missing keys, because setting a new key is not an error.
        _ => read::print_many(output, &before)?,
    };
    if output.view.is_human_readable() {
        output.note(format_args!("ok: {}", count_of_keys(count)))?;
    }
    Ok(Exit::Ok)
}

/// Prints what `set` would send: the mset request body for JSON output, and otherwise the pairs as `get` prints them.
pub(super) fn dry_run(output: &mut Output, sets: Vec<Set<'static>>) -> Result<Exit, Failure> {
    let count = sets.len();
    let pairs = || sets.iter().map(|set| (set.key.as_bytes(), &set.value[..]));
    match output.view {
        View::Human | View::Table => render::pair_table(&mut output.out, output.width, pairs())?,
        View::Piped | View::Tsv => {
            pairs().try_for_each(|(key, value)| output.pair(key, value))?;
        }
        View::Env => super::env::print(output, pairs())?,
        View::Raw => pairs().try_for_each(|(_, value)| output.out.write_all(value))?,
        View::Json | View::Ndjson => {
            let batch = body::encode_request(&kvd_types::Command::MultiSet { sets }, Format::Json);
            let batch = batch.map_err(|error| Failure::new(Exit::Usage, error))?;
            output.json(&batch.body)?;
        }
    }
    output.note(format_args!("{} would be set; nothing was sent", count_of_keys(count)))?;
    Ok(Exit::Ok)
}

/// Deletes the named keys, the keys with a prefix, or all keys. A dry run exits as the deletion would, so finding no key is an
/// error only with `--require`.
pub(super) fn delete(
    connect: Connect<'_>,
    output: &mut Output,
    files: &mut Files,
    arguments: &flags::Delete,
) -> Result<Exit, Failure> {
    if arguments.prefix.is_none() && !arguments.all {
        let keys = input::keys_to_delete(&arguments.keys, files)?;
        output.check_input(files)?;
        if !arguments.dry_run {
            return delete_keys(&connect()?, output, keys, arguments.require);
        }

        let connection = connect()?;
        let exit = selection::dry_run_keys(&connection, output, &keys)?;
        return Ok(if arguments.require { exit } else { Exit::Ok });
    }

    let prefix = input::prefix(arguments.prefix.as_deref())?;
    let connection = connect()?;
    if !arguments.dry_run {
        return delete_prefix(&connection, output, &prefix);
    }

    let exit = selection::dry_run_prefix(&connection, output, &prefix, None)?;
    Ok(if prefix.contains(&b'*') { exit } else { Exit::Ok })
}

fn delete_keys(
    client: &Connection,
    output: &mut Output,
    mut keys: Vec<Key<'static>>,
    require: bool,
) -> Result<Exit, Failure> {
    if keys.is_empty() {
        return nothing_to_do(output);
    }

    // The server counts a repeated key as missing, and would refuse the deletion.
    if require {
        let mut distinct = HashSet::new();
        keys.retain(|key| distinct.insert(key.as_bytes().to_vec()));
    }

    let answer = client.delete_many(keys.into_iter().map(Delete::new).collect(), require)?;
    match output.view {
        View::Json | View::Ndjson => output.json(&answer.encode(Format::Json, false))?,
        _ => output.note(format_args!("deleted {}, missing {}", answer.deleted, answer.missing))?,
    }
    Ok(Exit::Ok)
}

/// Deletes all keys with the prefix, which is empty for `--all`.
fn delete_prefix(connection: &Connection, output: &mut Output, prefix: &[u8]) -> Result<Exit, Failure> {
    let scope = connection.selected_database().map_or(String::new(), |database| format!(" in database {database}"));
    let what = match prefix {
        [] => format!("every key{scope}"),
        _ => format!("every key{scope} that begins with `{}`", escape(prefix)),
    };
    if !confirmed(output, &what)? {
        output.note("nothing was deleted")?;
        return Ok(Exit::Ok);
    }

    let answer = if prefix.is_empty() { connection.delete_all()? } else { connection.delete_prefix(prefix)? };
    match output.view {
        View::Json | View::Ndjson => output.json(&answer.encode(Format::Json, false))?,
        _ => output.note(format_args!("deleted {}", answer.deleted))?,
    }
    if answer.deleted > 0 { Ok(Exit::Ok) } else { selection::report_pattern(output, prefix) }
}

/// Asks the user to confirm a deletion, unless `--yes` does. Fails if standard input is not a terminal.
pub(super) fn confirmed(output: &mut Output, what: &str) -> Result<bool, Failure> {
    if output.is_confirmed {
        return Ok(true);
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(format!("this would delete {what}")).hint("add --yes to confirm"));
    }

    output.prompt(format_args!("delete {what}? [y/N] "))?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
