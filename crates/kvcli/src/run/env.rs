//! Prints pairs as a `.env` file, for `-o env` and `export --format env`. Every pair is checked before any is written, so a
//! shell never evaluates an incomplete file.

use std::io::Write as _;

use kvd_client::{ExportOptions, ImportMode};
use kvd_rest::body::Format;
use kvd_rest::database::Selection;
use kvd_rest::import::ImportReader;
use kvd_types::Ttl;

use super::Connection;
use super::files::{allow_empty, export_refused, write_export};
use crate::dotenv::{self, WriteError};
use crate::exit::{Exit, Failure};
use crate::flags::Export;
use crate::render::Output;

/// The hint for a key that is not a valid variable name.
const STRIP_PREFIX: &str = "\
    add --strip-prefix to remove PREFIX from the keys of `get --prefix PREFIX` or `export PREFIX`, or use \
    ndjson, which can hold any key";

/// Replaces the advice to use `--strip-prefix` if the user already passed that option.
pub(super) fn adjust_hint(failure: Failure, is_stripped: bool) -> Failure {
    if is_stripped && failure.hint.as_deref() == Some(STRIP_PREFIX) {
        return failure.hint("rename this key, choose another prefix, or use ndjson, which can hold any key");
    }
    failure
}

/// Writes the pairs to standard output.
pub(super) fn print<'p>(output: &mut Output, pairs: impl Iterator<Item = (&'p [u8], &'p [u8])>) -> Result<(), Failure> {
    Ok(output.out.write_all(format(pairs)?.as_bytes())?)
}

fn format<'p>(pairs: impl Iterator<Item = (&'p [u8], &'p [u8])>) -> Result<String, Failure> {
    pairs.map(|(key, value)| dotenv::format(key, value)).collect::<Result<_, _>>().map_err(|error| {
        let hint = match error {
            WriteError::Key(_) => STRIP_PREFIX,
            WriteError::Value(_) => "leave this key out, or use ndjson, which can hold any value",
        };
        Failure::new(Exit::BadFile, error).hint(hint)
    })
}

/// Exports the keys that start with `prefix`, as of one revision.
pub(super) fn export(
    connection: &Connection,
    output: &mut Output,
    prefix: &[u8],
    arguments: &Export,
) -> Result<Exit, Failure> {
    let options = ExportOptions {
        prefix: prefix.to_vec(),
        sorted: !arguments.unsorted,
        format: Format::Cbor,
        ..ExportOptions::default()
    };
    let pieces = connection.export(options).map_err(export_refused)?;
    let omits_databases = connection.selection.is_none() && prefix.is_empty() && !pieces.other_databases().is_empty();
    if omits_databases || connection.selection == Some(Selection::All) {
        return Err(Failure::usage("a .env file can hold only one database").hint("choose a database with --db N"));
    }

    let mut exported = Vec::new();
    for piece in pieces {
        exported.extend_from_slice(&piece?);
    }

    let mut reader = ImportReader::new(kvd_client::Import { mode: ImportMode::Upsert, skip: 0, format: Format::Cbor });
    let mut sets = Vec::new();
    let mut rest = &exported[..];
    loop {
        let read = reader.read(rest, true, usize::MAX);
        if let Some(problem) = read.decode_error {
            return Err(Failure::new(Exit::Server, anyhow::anyhow!("cannot read the export: {}", problem.detail())));
        }
        sets.extend(
            read.commands
                .into_iter()
                .filter_map(|command| if let kvd_types::Command::Set(set) = command { Some(set) } else { None }),
        );
        rest = &rest[read.bytes..];
        if read.part.is_none() {
            break;
        }
    }

    let collections = reader.items() as usize - sets.len();
    if collections > 0 {
        let doubt = format!("collections omitted: {collections}; a .env file has only strings, so use ndjson");
        output.doubt([doubt])?;
    }
    if sets.is_empty() {
        allow_empty(prefix, arguments)?;
    }

    let stripped = if arguments.strip_prefix { prefix.len() } else { 0 };
    let text = format(sets.iter().map(|set| (&set.key.as_bytes()[stripped..], &set.value[..])))
        .map_err(|failure| adjust_hint(failure, arguments.strip_prefix))?;
    write_export(output, arguments, |destination| Ok(destination.write_all(text.as_bytes())?))?;

    let expiring = sets.iter().filter(|set| matches!(set.ttl, Ttl::Ms(_) | Ttl::At(_))).count();
    if expiring > 0 {
        output.note(format_args!("keys written without their expiry, which a .env file cannot store: {expiring}"))?;
    }
    Ok(Exit::Ok)
}
