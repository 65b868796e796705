//! Decodes text from files and pipes to UTF-8, either all at once or as a stream.

use std::fs;
use std::io::{self, Cursor, Read};
use std::path::Path;

use kvd_types::text::{Decoder, decode_utf8};

/// Reads a text file, such as a configuration file, and converts it to UTF-8.
pub(crate) fn read_utf8(path: &Path) -> io::Result<String> {
    decode_utf8(&fs::read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

const PIECE_BYTES: usize = 64 << 10;

/// A reader that converts its source to UTF-8 and strips the byte order mark.
pub(crate) struct TextReader<R> {
    source: R,
    decoder: Decoder,
    piece: Vec<u8>,
    /// Decoded bytes that the caller has not read yet.
    text: Cursor<Vec<u8>>,
    has_ended: bool,
}

impl<R> TextReader<R> {
    pub(crate) fn new(source: R) -> Self {
        let piece = vec![0; PIECE_BYTES];
        TextReader { source, decoder: Decoder::default(), piece, text: Cursor::default(), has_ended: false }
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.text.position() == self.text.get_ref().len() as u64 && !self.has_ended {
            let bytes = self.source.read(&mut self.piece)?;
            self.has_ended = bytes == 0;
            let text = self.decoder.decode(&self.piece[..bytes], self.has_ended);
            self.text = Cursor::new(text.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?);
        }
        self.text.read(into)
    }
}
