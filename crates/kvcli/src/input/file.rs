//! Selects the reader for a file of key-value pairs. `set --from`, `import` and `diff` share it, so they read a file alike.

use kvd_client::Set;
use kvd_types::text;

use super::item::{FileOptions, Item, Items, bad};
use super::omitted::Partial;
use super::reader::Input;
use super::{Files, csv, detect, dumps, java_properties, key, mset, properties, tsv};
use crate::dotenv;
use crate::exit::Failure;
use crate::flags::FileFormat;

const NOT_TEXT: &str = "decompress a compressed file, save a workbook as CSV, export a snapshot of etcd or Consul as JSON, \
                        and load Redis commands with `redis-cli --pipe < FILE`";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The file is read line by line, and can have any size.
    Lines,
    /// The file is read into memory.
    Document,
    /// A document of another store. Its items have `Ttl::None` if they specify no expiry.
    Dump,
}

/// Returns the pairs of a file that is neither an export nor a Redis snapshot.
pub(super) fn items(
    mut input: Input,
    options: FileOptions,
    partial: &Partial,
    files: &mut Files,
) -> Result<(Kind, Items), Failure> {
    let file = input.file.clone();
    let format = match options.format {
        Some(FileFormat::Cbor) => FileFormat::Cbor,
        None if detect::is_cbor(&input.head) => FileFormat::Cbor,
        _ if input.head.contains(&0) => return Err(bad(&file, text::NotText::Nul).hint(NOT_TEXT)),
        format => {
            input.finish_line()?;
            format.map_or_else(|| detect::format(&file, &input.head, options.no_header), Ok)?
        }
    };

    let is_explicit = options.format.is_some();
    Ok(match format {
        FileFormat::Csv => (Kind::Lines, csv::items(input, options)?),
        FileFormat::Tsv => (Kind::Lines, tsv::items(input, options)?),
        FileFormat::Json | FileFormat::Ndjson if mset::is_ndjson(&input.head) => {
            (Kind::Lines, mset::of_lines(input, files.tally.clone()))
        }
        FileFormat::Json | FileFormat::Ndjson => {
            let text = input.into_string()?;
            if is_explicit || !dumps::is_dump(&text) {
                return Ok((Kind::Document, properties::items(file, &text, files.tally.clone())?));
            }
            (Kind::Dump, dumps::items(file, &text, None, partial, files)?)
        }
        FileFormat::Consul | FileFormat::Wrangler => {
            (Kind::Dump, dumps::items(file, &input.into_string()?, Some(format), partial, files)?)
        }
        FileFormat::Cbor => (Kind::Document, mset::of_cbor(file, &input.into_bytes()?)?),
        FileFormat::Env => (Kind::Document, env(file, &input.into_string()?, is_explicit)),
        FileFormat::Properties => {
            let text = text::utf8(&input.into_bytes()?).map(str::to_owned).map_err(|error| bad(&file, error))?;
            (Kind::Document, java_properties::items(file, &text, is_explicit, &files.tally)?)
        }
    })
}

fn env(file: String, text: &str, is_explicit: bool) -> Items {
    Box::new(dotenv::parse(text).map(move |entry| {
        let entry = entry.map_err(|error| bad(&format!("{file}:{}", error.line), error.reason))?;
        let location = format!("{file}:{}", entry.line);
        if entry.has_expansion && !is_explicit {
            return Err(bad(&location, "this value refers to a variable or a command, which kvcli does not expand")
                .hint("to store it as written, put it in 'single quotes' or add --format env"));
        }

        let name = key(entry.name.into_bytes()).map_err(|failure| failure.at(&location))?;
        Ok(Item { set: Set::new(name, entry.value.into_bytes()), location: Some(location) })
    }))
}
