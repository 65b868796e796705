//! Parses arguments, files and standard input into validated keys and pairs before any request is sent.

mod arguments;
mod commas;
mod csv;
mod detect;
mod dumps;
mod file;
mod import;
mod item;
mod java_properties;
mod json;
mod key_format;
mod keys;
mod members;
mod modify;
mod mset;
mod omitted;
mod pairs;
mod properties;
mod rdb;
mod reader;
mod redis;
mod repeats;
mod script;
mod tally;
mod tsv;
mod words;

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use kvd_client::Key;

pub(crate) use arguments::{Notation, prepare_arguments};
pub(crate) use import::{ImportSource, ParseErrorSlot, open_import};
pub(crate) use item::{FileOptions, Record, Records, format_by_name};
pub(crate) use keys::{ListRange, delimiter, keys, keys_to_delete, list, one_key, prefix, two_keys, two_prefixes};
pub(crate) use members::{MemberIncrement, member_increment, member_name, new_members, pop_options, removed_members};
pub(crate) use modify::{append, expiry, increment, prefix_expiry};
pub(crate) use omitted::{Partial, SkippedCounts};
pub(crate) use pairs::pairs;
use pairs::pairs_of;
pub(crate) use rdb::{TAKE_REDIS_SNAPSHOT, dumped_records, replicated_records};
use reader::{Input, RECORD_BYTES_MAX};
pub(crate) use reader::{read_line, read_utf8, text_reader};
pub(crate) use redis::{message, redis_command};
pub(crate) use script::{Script, script};
pub(crate) use tally::{Destination, TalliedExport, Tally};
pub(crate) use words::LineSplitter;

use crate::exit::{Exit, Failure};
use crate::syntax::SyntaxError;

/// Reads the files named on a command line, and ensures that standard input is read at most once.
#[derive(Debug, Default)]
pub(crate) struct Files {
    stdin: Stdin,
    /// The notation of a file of keys or of a script.
    pub(crate) notation: Notation,
    /// Notes for standard error about how the files were interpreted.
    pub(crate) notes: Vec<String>,
    /// Warnings that are printed even with `--quiet`.
    pub(crate) warnings: Vec<String>,
    /// Descriptions of input that has probably been misread, for [`Output::doubt`](crate::render::Output::doubt).
    pub(crate) doubts: Vec<String>,
    /// The counts for the latest file of key-value pairs.
    pub(crate) tally: Tally,
}

/// Whether standard input is still available to the command.
#[derive(Debug, Default)]
enum Stdin {
    #[default]
    Unread,
    Read,
    /// The shell reads its commands from standard input.
    Commands,
}

impl Files {
    /// Creates the file reader for a shell command, which cannot use standard input.
    pub(crate) fn for_shell() -> Files {
        Files { stdin: Stdin::Commands, ..Files::default() }
    }

    /// Opens a file. `-` means standard input.
    fn open(&mut self, path: &[u8]) -> Result<Box<dyn Read + Send>, Failure> {
        if path == b"-" {
            self.take_stdin()?;
            return Ok(Box::new(io::stdin()));
        }

        let path = kvd_files::expand(Path::new(OsStr::from_bytes(path)))?;
        let file = fs::File::open(&path).with_context(|| format!("cannot read {}", path.display()));
        Ok(Box::new(file.map_err(|error| Failure::new(Exit::BadFile, error))?))
    }

    /// Reads an entire file as it is.
    fn read(&mut self, path: &[u8]) -> Result<Vec<u8>, Failure> {
        read_all(self.open(path)?, path)
    }

    /// Reads a file of keys that end with NUL bytes.
    fn read_keys(&mut self, path: &[u8]) -> Result<Vec<u8>, Failure> {
        let bytes = read_all(self.open(path)?.take(RECORD_BYTES_MAX as u64), path)?;
        if bytes.len() == RECORD_BYTES_MAX {
            return Err(item::too_long(&name(path), "file", RECORD_BYTES_MAX));
        }
        Ok(bytes)
    }

    /// Reads an entire text file and converts it to UTF-8.
    fn text(&mut self, path: &[u8]) -> Result<String, Failure> {
        Input::new(&name(path), self.open(path)?)?.into_string()
    }

    /// Whether standard input is available to this command, and is a file or a pipe rather than a terminal or /dev/null.
    fn has_redirected_stdin(&self) -> bool {
        let is_data = |metadata: fs::Metadata| !metadata.file_type().is_char_device();
        matches!(self.stdin, Stdin::Unread) && fs::metadata("/dev/stdin").is_ok_and(is_data)
    }

    /// Claims standard input for the caller. Fails if it is already in use.
    pub(crate) fn take_stdin(&mut self) -> Result<(), Failure> {
        match self.stdin {
            Stdin::Unread => {
                self.stdin = Stdin::Read;
                Ok(())
            }
            Stdin::Read => Err(Failure::usage("standard input is used twice, but can be read only once")),
            Stdin::Commands => Err(Failure::usage(
                "cannot read data from standard input, because the shell reads its commands from \
                     it",
            )
            .hint("use a file name instead of -")),
        }
    }
}

fn read_all(mut file: impl Read, path: &[u8]) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = file.read_to_end(&mut bytes).with_context(|| format!("cannot read {}", name(path)));
    read.map_err(|error| Failure::new(Exit::BadFile, error))?;
    Ok(bytes)
}

/// Returns the name of a file for use in messages.
fn name(path: &[u8]) -> String {
    if path == b"-" { item::STANDARD_INPUT.to_owned() } else { String::from_utf8_lossy(path).into_owned() }
}

/// Quotes an argument for a shell command in a hint.
pub(crate) fn shell_quote(path: &[u8]) -> String {
    let text = String::from_utf8_lossy(path);
    shlex::try_quote(&text).map_or_else(|_| "FILE".to_owned(), String::from)
}

impl From<SyntaxError> for Failure {
    fn from(error: SyntaxError) -> Self {
        let hint = error.hint().to_owned();
        Failure::new(Exit::Usage, error).hint(hint)
    }
}

impl Failure {
    /// Prefixes the error with a position in a file, and turns a usage error into a file error.
    pub(crate) fn at(self, location: &str) -> Failure {
        let exit = if self.exit == Exit::Usage { Exit::BadFile } else { self.exit };
        Failure { exit, error: self.error.map(|error| anyhow::anyhow!("{location}: {error:#}")), hint: self.hint }
    }
}

fn key(bytes: Vec<u8>) -> Result<Key<'static>, Failure> {
    Key::new(bytes).map_err(|error| Failure::from(kvd_client::Error::from(error)))
}

/// Decodes standard or URL-safe base64, with or without padding.
fn base64(text: &[u8]) -> Result<Vec<u8>, Failure> {
    const EITHER_PADDING: GeneralPurposeConfig =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, EITHER_PADDING);
    const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, EITHER_PADDING);
    let engine = if text.iter().any(|byte| b"-_".contains(byte)) { URL_SAFE } else { STANDARD };
    engine.decode(text).map_err(|_| {
        Failure::usage(format!("`{}` is not valid base64", name(text)))
            .hint("use A-Z, a-z, 0-9 and either + / or - _, with optional = padding")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_read_in_both_alphabets_with_and_without_padding() {
        for text in ["+/8=", "+/8", "-_8=", "-_8"] {
            assert_eq!(base64(text.as_bytes()).unwrap(), [0xfb, 0xff], "{text}");
        }
        assert_eq!(base64(b"").unwrap(), b"");
        for text in ["a", "-/8=", "a b=", "+/9="] {
            assert_eq!(base64(text.as_bytes()).unwrap_err().exit, Exit::Usage, "{text}");
        }
    }
}
