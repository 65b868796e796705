//! Divides an export into batches of whole items. It rejects nothing, because the server reports invalid records.

use std::fs::File;
use std::io::{self, BufRead as _, Cursor, Read, Seek as _, Write as _};

use kvd_client::{Bytes, Format};
use kvd_rest::import::items_at_end;
use minicbor::Decoder;
use minicbor::data::Type;
use serde::Deserialize;

/// The size from which a batch ends at the next opportunity, and the least size of a read.
const BATCH_BYTES: usize = 256 << 10;

/// The size from which an unfinished batch moves to a temporary file.
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// The size at which the search for a record's end stops. The rest of the input is then forwarded as it is.
const RECORD_BYTES_MAX: usize = 1 << 30;

pub(super) type Input = Box<dyn Read + Send>;

/// The numbers of items and records in a part of the input. Blank lines count as records, and the header does not.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) items: u64,
    pub(super) records: u64,
}

pub(super) struct Batch {
    /// The input's header. The first batch has it in `records` instead.
    pub(super) header: Bytes,
    pub(super) records: Input,
    /// The counts from the start of the input to the end of this batch.
    pub(super) end: Counts,
    /// The end of the input, if this is the last batch.
    pub(super) ending: Option<Ending>,
}

pub(super) struct Ending {
    /// The number of items in the trailer, if the input has one.
    pub(super) declared_items: Option<u64>,
    /// The input that follows the trailer, or that cannot be divided into records.
    pub(super) remainder: Input,
}

/// The fields of a record that decide where a batch can end.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(default)]
struct Fields {
    db: u8,
    more: bool,
    end: bool,
}

impl Fields {
    fn parse(format: Format, record: &[u8]) -> Option<Fields> {
        if format == Format::Json {
            return serde_json::from_slice(record).ok();
        }

        let mut decoder = Decoder::new(record);
        while decoder.datatype().ok()? == Type::Tag {
            decoder.tag().ok()?;
        }
        let mut fields = Fields::default();
        for _ in 0..decoder.map().ok()?? {
            match decoder.str().ok()? {
                "db" => fields.db = decoder.u8().ok()?,
                "more" => fields.more = decoder.bool().ok()?,
                "end" => fields.end = decoder.bool().ok()?,
                _ => decoder.skip().ok()?,
            }
        }
        Some(fields)
    }
}

pub(super) struct BatchReader {
    format: Format,
    /// `None` after the end of the input.
    input: Option<Input>,
    buffer: Vec<u8>,
    /// The length of the records at the start of `buffer` that belong to the current batch.
    scanned_bytes: usize,
    /// The records of the current batch that precede `buffer`.
    spool: Option<File>,
    header: Bytes,
    counts: Counts,
}

impl BatchReader {
    pub(super) fn new(format: Format, input: Input) -> BatchReader {
        BatchReader {
            format,
            input: Some(input),
            buffer: Vec::new(),
            scanned_bytes: 0,
            spool: None,
            header: Bytes::new(),
            counts: Counts::default(),
        }
    }

    /// Reads the next batch. It must not be called after a batch with an ending.
    pub(super) fn next_batch(&mut self) -> io::Result<Batch> {
        let header = self.header.clone();
        let (records, ending) = self.scan_batch()?;
        Ok(Batch { header, records, end: self.counts, ending })
    }

    fn scan_batch(&mut self) -> io::Result<(Input, Option<Ending>)> {
        let mut previous: Option<Fields> = None;
        while let Some(length) = self.fill_record()? {
            let record = &self.buffer[self.scanned_bytes..][..length];
            if self.format == Format::Json && record.trim_ascii().is_empty() {
                self.counts.records += 1;
            } else if self.header.is_empty() {
                self.header = Bytes::copy_from_slice(record);
            } else {
                let fields = Fields::parse(self.format, record).unwrap_or_default();
                if fields.end
                    && let Some(items) = items_at_end(self.format, record)
                {
                    self.buffer.drain(self.scanned_bytes..self.scanned_bytes + length);
                    // The input can still pause before it ends.
                    self.read_more()?;
                    return self.finish(Some(items));
                }

                // The server must see a change of database within one request, because it refuses to merge databases.
                let can_end = previous.is_some_and(|previous| !previous.more && previous.db == fields.db);
                if can_end && (self.scanned_bytes >= BATCH_BYTES || self.spool.is_some()) {
                    return Ok((self.take_records()?, None));
                }
                self.counts.records += 1;
                self.counts.items += u64::from(!fields.more);
                previous = Some(fields);
            }

            self.spool_if_large()?;
            self.scanned_bytes += length;
        }
        self.finish(None)
    }

    /// Reads until the buffer has the next record, and returns its length. Returns `None` if no further record can be found.
    fn fill_record(&mut self) -> io::Result<Option<usize>> {
        loop {
            let unscanned = &self.buffer[self.scanned_bytes..];
            if self.format == Format::Json {
                let length = Cursor::new(unscanned).skip_until(b'\n')?;
                if unscanned[..length].ends_with(b"\n") || (length > 0 && self.input.is_none()) {
                    return Ok(Some(length));
                }
            } else {
                let mut decoder = Decoder::new(unscanned);
                match decoder.skip() {
                    Ok(()) => return Ok(Some(decoder.position())),
                    Err(error) if error.is_end_of_input() => {}
                    Err(_) => return Ok(None),
                }
            }

            if self.input.is_none() || unscanned.len() >= RECORD_BYTES_MAX {
                return Ok(None);
            }
            self.read_more()?;
        }
    }

    /// Extends the unscanned input by at least an eighth, so that the search for a long record's end takes linear time.
    fn read_more(&mut self) -> io::Result<()> {
        let Some(input) = &mut self.input else { return Ok(()) };
        let wanted_bytes = BATCH_BYTES.max((self.buffer.len() - self.scanned_bytes) / 8);
        if input.take(wanted_bytes as u64).read_to_end(&mut self.buffer)? < wanted_bytes {
            self.input = None;
        }
        Ok(())
    }

    fn spool_if_large(&mut self) -> io::Result<()> {
        if self.scanned_bytes < MEMORY_BYTES_MAX {
            return Ok(());
        }

        // A container may have no writable directory. The batch then stays in memory.
        self.spool = self.spool.take().or_else(|| tempfile::tempfile().ok());
        if let Some(spool) = &mut self.spool {
            let written = spool.write_all(&self.buffer[..self.scanned_bytes]);
            written.map_err(|error| io::Error::other(format!("cannot keep a large collection in TMPDIR: {error}")))?;
            self.buffer.drain(..std::mem::take(&mut self.scanned_bytes));
        }
        Ok(())
    }

    fn take_records(&mut self) -> io::Result<Input> {
        let unscanned = self.buffer.split_off(std::mem::take(&mut self.scanned_bytes));
        let records = Cursor::new(std::mem::replace(&mut self.buffer, unscanned));
        let Some(mut spool) = self.spool.take() else { return Ok(Box::new(records)) };
        spool.rewind()?;
        Ok(Box::new(spool.chain(records)))
    }

    fn finish(&mut self, declared_items: Option<u64>) -> io::Result<(Input, Option<Ending>)> {
        let records = self.take_records()?;
        let unread = self.input.take().unwrap_or_else(|| Box::new(io::empty()));
        let remainder = Box::new(Cursor::new(std::mem::take(&mut self.buffer)).chain(unread));
        Ok((records, Some(Ending { declared_items, remainder })))
    }
}
