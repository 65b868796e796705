//! Reads files and pipes as UTF-8, with a bound on what is kept in memory.

use std::fs;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use kvd_types::text::{self, NotText};

use super::item::{Text, bad, line_text, too_long};
use crate::exit::Failure;

/// The bound on a line or a document. It allows for the largest value of a default server with every byte escaped.
pub(crate) const RECORD_BYTES_MAX: usize = 320 << 20;

/// The number of bytes at the start of a file that are used to detect its format.
const HEAD_BYTES: usize = 64 << 10;

/// Reads a text file, such as a configuration file, and converts it to UTF-8.
pub(crate) fn read_utf8(path: &Path) -> io::Result<String> {
    text::decode_utf8(&fs::read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns a reader that converts its source as [`text::decode`] does.
pub(crate) fn text_reader(mut source: impl Read + Send + 'static) -> io::Result<Text> {
    let mut start = Vec::new();
    source.by_ref().take(3).read_to_end(&mut start)?;
    let (encoding, bom_bytes) = Encoding::for_bom(&start).unwrap_or((UTF_8, 0));

    let source: Text = Box::new(BufReader::new(Cursor::new(start.split_off(bom_bytes)).chain(source)));
    if encoding == UTF_8 {
        return Ok(source);
    }
    Ok(Box::new(BufReader::new(Utf16Reader { source, decoder: Some(encoding.new_decoder_without_bom_handling()) })))
}

/// The `encoding_rs_io` crate is not used, because it replaces invalid UTF-16 instead of failing.
struct Utf16Reader {
    source: Text,
    /// `None` after the end of the source.
    decoder: Option<Decoder>,
}

impl Read for Utf16Reader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let input = self.source.fill_buf()?;
            let is_last = input.is_empty();
            let (result, read, written) = decoder.decode_to_utf8_without_replacement(input, into, is_last);
            self.source.consume(read);

            if is_last {
                self.decoder = None;
            }
            if let DecoderResult::Malformed(..) = result {
                return Err(io::Error::new(io::ErrorKind::InvalidData, NotText::BrokenUtf16));
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}

/// A file whose start has been read.
pub(super) struct Input {
    /// The name of the file in messages.
    pub(super) file: String,
    pub(super) head: Vec<u8>,
    rest: Text,
}

impl Input {
    pub(super) fn new(file: &str, source: impl Read + Send + 'static) -> Result<Input, Failure> {
        let mut rest = text_reader(source).map_err(|error| bad(file, error))?;
        let mut head = Vec::new();
        rest.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut head).map_err(|error| bad(file, error))?;

        let mut input = Input { file: file.to_owned(), head, rest };
        // The header of an export can have any length.
        if input.head.starts_with(b"{") && !input.head.contains(&b'\n') {
            input.finish_line()?;
        }
        Ok(input)
    }

    /// Returns whether the head is known to be the entire file.
    pub(super) fn is_whole(&self) -> bool {
        self.head.len() < HEAD_BYTES
    }

    /// Extends the head to the end of its last line.
    pub(super) fn finish_line(&mut self) -> Result<(), Failure> {
        if self.is_whole() || self.head.ends_with(b"\n") {
            return Ok(());
        }
        let number = self.head.split(|byte| *byte == b'\n').count();
        read_line(&mut self.rest, &mut self.head, &format!("{}:{number}", self.file))
    }

    pub(super) fn into_text(self) -> Text {
        Box::new(Cursor::new(self.head).chain(self.rest))
    }

    /// Reads the entire file.
    pub(super) fn into_bytes(mut self) -> Result<Vec<u8>, Failure> {
        let mut rest = self.rest.take(RECORD_BYTES_MAX.saturating_sub(self.head.len()) as u64);
        rest.read_to_end(&mut self.head).map_err(|error| bad(&self.file, error))?;
        if rest.limit() == 0 {
            return Err(too_long(&self.file, "file", RECORD_BYTES_MAX).hint("divide it into several files"));
        }
        Ok(self.head)
    }

    /// Reads the entire file, which must be text.
    pub(super) fn into_string(self) -> Result<String, Failure> {
        let file = self.file.clone();
        let bytes = self.into_bytes()?;
        let text = text::check_lines(&bytes).and_then(|()| text::utf8(&bytes));
        text.map(str::to_owned).map_err(|error| bad(&file, error))
    }

    /// Returns the location and the text of each line, which keeps the CR of a CRLF.
    pub(super) fn into_lines(self) -> impl Iterator<Item = Result<(String, String), Failure>> {
        let file = self.file.clone();
        let mut text = self.into_text();

        (1_u64..).map_while(move |number| {
            let location = format!("{file}:{number}");
            let mut line = Vec::new();
            match read_line(&mut text, &mut line, &location) {
                Ok(()) if line.is_empty() => None,
                Ok(()) => {
                    line.pop_if(|last| *last == b'\n');
                    Some(line_text(&location, line).map(|line| (location, line)))
                }
                Err(failure) => Some(Err(failure)),
            }
        })
    }
}

/// Appends to `line` up to and including the next LF.
pub(crate) fn read_line(text: &mut Text, line: &mut Vec<u8>, location: &str) -> Result<(), Failure> {
    let mut bounded = text.take(RECORD_BYTES_MAX.saturating_sub(line.len()) as u64);
    bounded.read_until(b'\n', line).map_err(|error| bad(location, error))?;
    if bounded.limit() == 0 { Err(too_long(location, "line", RECORD_BYTES_MAX)) } else { Ok(()) }
}
