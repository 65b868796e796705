//! Streams an import into the store as it is uploaded, in batches. This module bounds memory use and tracks progress, and
//! `kvd-rest` parses the records.

use kvd_rest::body::ImportAnswer;
use kvd_rest::functions::Libraries;
use kvd_rest::import::{ImportChunk, ImportMode, ImportPart, ImportReader};
use kvd_rest::problem::Problem;
use kvd_rest::response::{Response, ResponseBuilder};
use kvd_store::{Charge, CommandRef, Context, Importing, LibraryOrigin, Principal, Store, StoreRevision, blocking};
use kvd_types::{Command, Delete, KEY_BYTES_CEILING, Key};

use super::body::RequestBody;
use super::body::next_data;
use super::functions;
use crate::net::timeouts::ConnectionTimer;
use crate::state::WorkerState;

/// The number of bytes buffered before parsing. A longer item is buffered until it is complete.
const PIECE_BYTES: usize = 1 << 20;

/// Input of at least this size is freed before its items are stored, so that a large value is not held in memory twice.
const LARGE_BYTES: usize = 2 * PIECE_BYTES;

/// The maximum size of an item without its value. Most of it is the key, because JSON may escape each byte as six.
const ITEM_OVERHEAD_BYTES_MAX: usize = 6 * KEY_BYTES_CEILING + 4096;

/// The number of bytes of a key that an error quotes.
const NAME_BYTES_MAX: usize = 200;

struct Importer<'a> {
    worker: &'a WorkerState,
    timer: &'a ConnectionTimer,
    store: &'a Store,
    principal: &'a Principal,
    writer: Option<&'a str>,
    reader: ImportReader,
    progress: Importing,
    /// The collection whose first line was stored and whose last line was not.
    incomplete: Option<Key<'static>>,
}

/// Imports the file in `body`. After a failure, the error says how many items were imported.
pub(super) async fn import(
    (worker, timer): (&WorkerState, &ConnectionTimer),
    store: &Store,
    (principal, writer): (&Principal, Option<&str>),
    reader: ImportReader,
    builder: &ResponseBuilder,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let progress = store.begin_import(principal, reader.target())?;
    let mut importer = Importer { worker, timer, store, principal, writer, reader, progress, incomplete: None };

    let mut result = importer.read_all(body).await;
    if let Some(key) = importer.incomplete.take()
        && let Err(problem) = &mut result
    {
        // The store's error describes only the line that failed.
        let cause = problem.detail().replace("; nothing was changed", "");
        let detail = format!("{cause}; {}", importer.abandon(key).await);
        *problem = problem.clone().with_detail(detail);
    }

    let Importing { counts, revision, receipt, .. } = importer.progress;
    store.barrier(receipt).await?;
    let answer = ImportAnswer {
        revision: revision.highest(),
        skipped: counts.items.saturating_sub(counts.created + counts.replaced),
        ..counts
    };
    match (result, revision) {
        (Ok(()), StoreRevision::Whole(_)) => Ok(builder.imported(&answer)),
        (Ok(()), StoreRevision::Partitions(revisions)) => Ok(builder.merged(&revisions, &answer)),
        (Err(problem), _) if importer.reader.can_resume() => Err(problem.after_items(answer.items)),
        (Err(problem), _) => Err(problem),
    }
}

/// Uploaded bytes that have not been imported yet.
struct Pending {
    bytes: Vec<u8>,
    charge: Charge,
    /// The charge for the items that are parsed from the bytes, which also covers the copy when the buffer grows.
    parsed: Charge,
}

impl Pending {
    /// Appends `data`, once the budget has the memory.
    async fn take(&mut self, data: &[u8]) -> Result<(), Problem> {
        let length = self.bytes.len() + data.len();
        self.parsed.reserve_beyond(0, length + length.min(PIECE_BYTES)).await?;
        self.charge.reserve_beyond(self.bytes.len(), length).await?;
        self.bytes.extend_from_slice(data);
        Ok(())
    }

    /// Frees the memory of the input that has been imported.
    fn shrink(&mut self) {
        self.bytes.shrink_to_fit();
        self.charge.set(self.bytes.len());
    }
}

impl Importer<'_> {
    /// Imports the body until it ends or an error occurs.
    async fn read_all(&mut self, body: &mut RequestBody) -> Result<(), Problem> {
        let server = &self.worker.server;
        let account = &self.timer.account;
        let mut read = Pending { bytes: Vec::new(), charge: account.charge(), parsed: account.charge_for_data() };

        // Base64 makes a value one third larger in the file than in memory.
        let item_bytes_max = (server.request_bytes_max() / 3).saturating_mul(4).saturating_add(ITEM_OVERHEAD_BYTES_MAX);
        let mut enough = PIECE_BYTES;
        loop {
            let Some(data) = next_data(body, &server.config.limits, self.timer).await? else {
                return self.consume(&mut read, true).await;
            };

            if read.bytes.len() + data.len() > item_bytes_max || read.take(&data).await.is_err() {
                // Commit the items that are fully received, to free their part of the input buffer.
                self.consume(&mut read, false).await?;
                if read.bytes.len() + data.len() > item_bytes_max {
                    return Err(Problem::item_without_room(item_bytes_max));
                }
                read.take(&data).await?;
            }

            if read.bytes.len() >= enough {
                self.consume(&mut read, false).await?;
                // Wait for the buffered input to double before parsing again, so that a long item is not reparsed for every
                // packet.
                enough = PIECE_BYTES.max(2 * read.bytes.len());
            }
        }
    }

    /// Stores all complete items, and removes their input from `read`. `is_end` means that no more input follows.
    async fn consume(&mut self, read: &mut Pending, is_end: bool) -> Result<(), Problem> {
        let mut start = 0;
        let items_max = self.progress.batch_items;
        loop {
            let mut reader = self.reader.clone();
            let input = std::mem::take(&mut read.bytes);
            let parsing = blocking::run(move |_| {
                let ImportChunk { bytes, libraries, commands, part, decode_error } =
                    reader.read(&input[start..], is_end, items_max);
                let commands: Vec<_> = commands.into_iter().map(Command::into_owned).collect();
                (bytes, libraries, commands, part, decode_error, reader, input)
            });
            let (parsed, libraries, commands, part, decode_error);
            (parsed, libraries, commands, part, decode_error, self.reader, read.bytes) = parsing.await?;

            start += parsed;
            if parsed == 0 || parsed >= LARGE_BYTES {
                read.bytes.drain(..std::mem::take(&mut start));
            }
            if parsed >= LARGE_BYTES {
                // Release the memory of the parsed input, because the store accounts for the large value from now on.
                read.shrink();
            }

            if !libraries.is_empty() {
                Box::pin(self.load(libraries)).await?;
            }
            if !commands.is_empty() {
                self.store(commands, read.bytes.len()).await?;
            }
            if let Some(part) = part {
                self.progress.counts.items = self.reader.items() - u64::from(part.is_last);
                self.store_part(part, read.bytes.len())
                    .await
                    .map_err(|problem| self.reader.at_stored_record(problem))?;
            }

            self.progress.counts.items = self.reader.items();
            if parsed == 0 || decode_error.is_some() {
                // Other clients may be waiting for the memory.
                read.shrink();
                read.parsed.set(0);
                return decode_error.map_or(Ok(()), Err);
            }
        }
    }

    async fn load(&self, libraries: Libraries) -> Result<(), Problem> {
        let principal = self.worker.auth.refresh(self.principal).ok_or_else(Problem::wrong_token)?;
        let origin = LibraryOrigin { principal: &principal, writer: self.writer };
        let loaded = functions::import(&self.worker.server, self.store, origin, libraries, self.reader.mode()).await;

        loaded.map_err(|problem| {
            let advice = "an export of one database or prefix has no libraries";
            let detail = format!("cannot load the file's function libraries: {}; {advice}", problem.detail());
            problem.with_detail(detail)
        })
    }

    async fn store(&mut self, commands: Vec<Command<'static>>, request_bytes: usize) -> Result<(), Problem> {
        // The client's token may have changed since the upload began.
        let principal = self.worker.auth.refresh(self.principal).ok_or_else(Problem::wrong_token)?;
        let cx = Context {
            request_bytes,
            writer: self.writer,
            ..Context::new(&principal, &self.worker.server.config.limits)
        };
        Ok(self.store.import(&cx, commands, &mut self.progress).await?)
    }

    /// Stores a line of a large collection, unless its first line was skipped.
    async fn store_part(&mut self, part: ImportPart, request_bytes: usize) -> Result<(), Problem> {
        if !part.is_first && self.incomplete.is_none() {
            return Ok(());
        }

        let stored = |progress: &Importing| progress.counts.created + progress.counts.replaced;
        let before = stored(&self.progress);
        self.store(vec![part.command], request_bytes).await?;
        let is_started = !part.is_first || stored(&self.progress) > before;
        self.incomplete = (is_started && !part.is_last).then_some(part.key);
        Ok(())
    }

    /// Handles a collection that a failed import has stored only in part, and describes the outcome. With `mode=insert`, the
    /// collection is deleted, because resuming the import would skip it.
    async fn abandon(&mut self, key: Key<'static>) -> String {
        let name = key.as_bytes()[..key.len().min(NAME_BYTES_MAX)].escape_ascii().to_string();
        if self.reader.mode() != ImportMode::Insert {
            return format!("the collection `{name}` is incomplete until the import is resumed");
        }

        let deleting = async {
            let principal = self.worker.auth.refresh(self.principal).ok_or_else(Problem::wrong_token)?;
            let cx = Context { writer: self.writer, ..Context::new(&principal, &self.worker.server.config.limits) };
            let delete = Command::Delete(Delete::new(key));
            let executed = self.store.execute(&cx, CommandRef::Brief(&delete)).await?;
            self.store.barrier(executed.receipt).await?;
            executed.result.map_err(|error| ResponseBuilder::default().request_error(error))
        };
        match deleting.await {
            Ok(_) => format!("the incomplete collection `{name}` was deleted"),
            Err(problem) => {
                format!("delete the incomplete collection `{name}` before you resume, because {}", problem.detail())
            }
        }
    }
}
