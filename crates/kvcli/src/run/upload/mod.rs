//! Imports input that can pause, such as a pipe.
//!
//! The server aborts a request whose body is idle. A thread therefore divides the input into batches of whole items. If the next
//! batch is late, the request ends with a trailer of its own, and that batch starts another request. The results of the requests
//! are combined, so the caller sees one import.

mod batches;

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kvd_client::blocking::Client;
use kvd_client::{Bytes, Error, Format, Import, ImportAnswer, Problem, Revision, RevisionLog};
use minicbor::Encoder;

use self::batches::{Batch, BatchReader, Counts, Ending, Input};
use crate::exit::Failure;

/// The time for which an open request waits for more input.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Returns the last record of an import that has `items` items.
pub(super) fn trailer(format: Format, items: u64) -> Bytes {
    if format == Format::Json {
        return format!("{{\"end\":true,\"items\":{items}}}\n").into();
    }

    let mut encoder = Encoder::new(Vec::new());
    let encoded = encoder.map(2).and_then(|encoder| encoder.str("end")?.bool(true)?.str("items")?.u64(items));
    encoded.expect("writing to a vector cannot fail");
    encoder.into_writer().into()
}

pub(super) struct ImportError {
    pub(super) error: Error,
    /// The number of items in earlier requests, which the JSON pointer in `error` does not count.
    earlier_items: u64,
}

impl From<Error> for ImportError {
    fn from(error: Error) -> ImportError {
        ImportError { error, earlier_items: 0 }
    }
}

impl From<ImportError> for Failure {
    fn from(ImportError { error, earlier_items }: ImportError) -> Failure {
        let mut failure = Failure::from(error);
        if let Some(error) = &mut failure.error
            && earlier_items > 0
        {
            let mut message = format!("{error:#}");
            add_to_number(&mut message, "#/items/", earlier_items);
            *error = anyhow::Error::msg(message);
        }
        failure
    }
}

/// Imports `input`. Also returns the revision of each partition that was written.
pub(super) fn import(
    client: &Client,
    import: Import,
    input: impl Read + Send + 'static,
) -> Result<(ImportAnswer, BTreeMap<u16, Revision>), ImportError> {
    let body = SharedBody(Arc::new(Mutex::new(Body::start(import.format, Box::new(input)))));
    let log = RevisionLog::default();
    let client = client.logging_revisions(&log);

    let mut total = ImportAnswer::default();
    let mut revisions = BTreeMap::new();
    while body.lock().state != State::Finished {
        let start = body.lock().begin_request().map_err(|error| Error::Unreadable { source: error.into() })?;
        let skip = import.skip.saturating_sub(start.items);
        let answer = client.import(Import { skip, ..import }, body.clone()).map_err(|error| match error {
            Error::Refused { status, is_write, problem } if start.items > 0 => {
                Error::Refused { status, is_write, problem: problem.map(|problem| renumber(problem, start)) }
            }
            // The earlier requests have written keys, so the error must not suggest that nothing was sent.
            Error::NotReachable { address, source } if start.items > 0 => {
                Error::ConnectionLost { address, is_write: true, source }
            }
            error => error,
        });
        let answer = answer.map_err(|error| ImportError { error, earlier_items: start.items })?;

        total.revision = total.revision.max(answer.revision);
        total.items += answer.items;
        total.created += answer.created;
        total.replaced += answer.replaced;
        total.skipped += answer.skipped;
        revisions.extend(log.take());
    }
    Ok((total, revisions))
}

/// Converts the positions in the error of a request that began at `start` to positions in the whole input.
fn renumber(problem: Problem, start: Counts) -> Problem {
    let detail = problem.detail();
    let mut detail = detail.rsplit_once("; items processed before").map_or(detail, |(cause, _)| cause).to_owned();
    if let Some(unit) = ["line ", "record "].into_iter().find(|unit| detail.starts_with(unit)) {
        add_to_number(&mut detail, unit, start.records);
        for label in ["the last record declares ", "but the file contains ", " in item "] {
            add_to_number(&mut detail, label, start.items);
        }
    }

    let problem = problem.with_detail(detail);
    match problem.items_done() {
        Some(items) => problem.after_items(start.items + items),
        // After a wrong count in the trailer, it is unknown which items are missing.
        None if problem.code() == "incomplete-file" => problem,
        None => problem.after_items(start.items),
    }
}

/// Adds `offset` to the number that follows the first `label` in `text`, if there is one.
fn add_to_number(text: &mut String, label: &str, offset: u64) {
    let Some(start) = text.find(label).map(|position| position + label.len()) else { return };
    let end = start + text[start..].bytes().take_while(u8::is_ascii_digit).count();
    if let Ok(number) = text[start..end].parse::<u64>() {
        text.replace_range(start..end, &number.wrapping_add(offset).to_string());
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The current request takes further batches.
    Open,
    /// The next batch belongs to another request.
    Paused,
    /// The current request has the last batch.
    Finished,
}

/// Supplies the body of each request in turn.
struct Body {
    format: Format,
    batches: Receiver<io::Result<Batch>>,
    unsent: Input,
    state: State,
    /// The counts before the current request, and after its latest batch.
    start: Counts,
    end: Counts,
}

impl Body {
    fn start(format: Format, input: Input) -> Body {
        let (sender, batches) = sync_channel(0);
        // The thread is not joined, because after an error it can still be waiting for input.
        std::thread::spawn(move || {
            let mut reader = BatchReader::new(format, input);
            loop {
                let batch = reader.next_batch();
                let has_more = batch.as_ref().is_ok_and(|batch| batch.ending.is_none());
                if sender.send(batch).is_err() || !has_more {
                    break;
                }
            }
        });

        let start = Counts::default();
        Body { format, batches, unsent: Box::new(io::empty()), state: State::Paused, start, end: start }
    }

    /// Waits for the first batch of a request, and returns the counts before that batch.
    fn begin_request(&mut self) -> io::Result<Counts> {
        let batch = self.batches.recv().map_err(|_| io::Error::other("the reader of the input has panicked"))??;
        self.start = self.end;
        self.state = State::Open;
        self.unsent = Box::new(Cursor::new(batch.header.clone()).chain(self.accept(batch)));
        Ok(self.start)
    }

    /// Adds a batch to the current request, and returns the bytes to send for it.
    fn accept(&mut self, batch: Batch) -> Input {
        self.end = batch.end;
        let Some(Ending { declared_items, remainder }) = batch.ending else { return batch.records };

        self.state = State::Finished;
        // A count that is too low can wrap around. The server rejects it, and `renumber` restores it.
        let trailer = declared_items.map(|items| trailer(self.format, items.wrapping_sub(self.start.items)));
        Box::new(batch.records.chain(Cursor::new(trailer.unwrap_or_default())).chain(remainder))
    }
}

#[derive(Clone)]
struct SharedBody(Arc<Mutex<Body>>);

impl SharedBody {
    fn lock(&self) -> MutexGuard<'_, Body> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Read for SharedBody {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut body = self.lock();
        loop {
            let length = body.unsent.read(buffer)?;
            if length > 0 || buffer.is_empty() || body.state != State::Open {
                return Ok(length);
            }

            if let Ok(batch) = body.batches.recv_timeout(PAUSE_MAX) {
                body.unsent = body.accept(batch?);
            } else {
                body.state = State::Paused;
                body.unsent = Box::new(Cursor::new(trailer(body.format, body.end.items - body.start.items)));
            }
        }
    }
}
