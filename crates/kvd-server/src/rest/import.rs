//! Streams an import into the store as it is uploaded, in batches. This module bounds memory use and tracks progress, and
//! `kvd-rest` parses the records.

use bytes::Bytes;
use http::StatusCode;
use kvd_rest::body::{Format, ImportAnswer, Message as _};
use kvd_rest::collections::MemberPage;
use kvd_rest::functions::Libraries;
use kvd_rest::import::{ImportChunk, ImportMode, ImportPart, ImportReader};
use kvd_rest::problem::Problem;
use kvd_rest::request::{self, RequestHead};
use kvd_rest::response::{Response, ResponseBuilder};
use kvd_store::{Charge, CommandRef, Context, Importing, LibraryOrigin, Principal, Store, StoreRevision, blocking};
use kvd_types::{Command, Delete, KEY_BYTES_CEILING, Key};

use super::body::RequestBody;
use super::body::next_data;
use super::functions;
use super::keys::{self, Connection, Origin};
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
    connection: Connection<'a>,
    store: &'a Store,
    principal: &'a Principal,
    writer: Option<&'a str>,
    reader: ImportReader,
    progress: Importing,
    /// The collection whose first line was stored and whose last line was not.
    incomplete: Option<Key<'static>>,
    /// While `mode=insert` skips a collection, the length of the existing key and the number of members skipped so far.
    skipping: Option<(u64, u64)>,
}

/// Imports the file in `body`. After a failure, the error says how many items were imported.
pub(super) async fn import(
    (worker, connection): (&WorkerState, Connection<'_>),
    store: &Store,
    (principal, writer): (&Principal, Option<&str>),
    reader: ImportReader,
    builder: &ResponseBuilder,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let progress = store.begin_import(principal, reader.target())?;
    let mut importer =
        Importer { worker, connection, store, principal, writer, reader, progress, incomplete: None, skipping: None };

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

/// Returns the start of a key, for an error.
fn name_of(key: &Key<'_>) -> String {
    key.as_bytes()[..key.len().min(NAME_BYTES_MAX)].escape_ascii().to_string()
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
        let account = &self.connection.timer.account;
        let mut read = Pending { bytes: Vec::new(), charge: account.charge(), parsed: account.charge_for_data() };

        // Base64 makes a value one third larger in the file than in memory.
        let item_bytes_max = (server.request_bytes_max() / 3).saturating_mul(4).saturating_add(ITEM_OVERHEAD_BYTES_MAX);
        let mut enough = PIECE_BYTES;
        loop {
            let Some(data) = next_data(body, &server.config.limits, self.connection.timer).await? else {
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
            return self.skip_part(&part);
        }

        let page_request = part.page_request();
        let stored = |progress: &Importing| progress.counts.created + progress.counts.replaced;
        let before = stored(&self.progress);
        self.store(vec![part.command], request_bytes).await?;
        let is_started = !part.is_first || stored(&self.progress) > before;
        self.incomplete = (is_started && !part.is_last).then_some(part.key);

        self.skipping = None;
        if !is_started && !part.is_last && self.reader.mode() == ImportMode::Insert {
            let page = self.read_page(&page_request).await?.filter(|page| page.value_type == part.value_type);
            self.skipping = page.map(|page| (page.length, part.members));
        }
        Ok(())
    }

    /// Fails if the existing key ends exactly where this line begins. A server that stops during an import leaves such a key.
    /// A client can also have trimmed the key, so only the user can decide whether to replace it.
    fn skip_part(&mut self, part: &ImportPart) -> Result<(), Problem> {
        let Some((length, skipped)) = &mut self.skipping else { return Ok(()) };
        if length == skipped && part.members > 0 {
            return Err(Problem::truncated_collection(&name_of(&part.key), *length));
        }

        *skipped += part.members;
        Ok(())
    }

    /// Serves `page_request` as a client's request, which also reaches a collection in another node's partition. Returns `None`
    /// if the key is not a collection, or is too long for a request.
    async fn read_page(&self, page_request: &http::Request<()>) -> Result<Option<MemberPage>, Problem> {
        let head = RequestHead::of_request(page_request);
        let origin = Origin { worker: self.worker, head: &head, connection: Some(self.connection) };
        let serving = async {
            let request = request::parse_for(&head, &self.worker.server.config.limits, false)?;
            keys::serve(origin, self.store, self.principal, request, Bytes::new()).await
        };
        let answer = Box::pin(serving).await;

        // Another partition's error arrives as a response.
        let status = answer.as_ref().map_or_else(Problem::status, |response| response.status);
        if matches!(status, StatusCode::NOT_FOUND | StatusCode::CONFLICT | StatusCode::PAYLOAD_TOO_LARGE) {
            return Ok(None);
        }

        let unreadable = |_| Problem::internal().with_detail(format!("reading the existing key failed with {status}"));
        MemberPage::decode(Format::Json, &answer?.body).map(Some).map_err(unreadable)
    }

    /// Handles a collection that a failed import has stored only in part, and describes the outcome. With `mode=insert`, the
    /// collection is deleted, because resuming the import would skip it.
    async fn abandon(&mut self, key: Key<'static>) -> String {
        let name = name_of(&key);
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
