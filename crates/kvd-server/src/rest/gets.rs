//! The REST fast path for plain GETs, which request only a value. Pipelined GETs are looked up in chunks, so that the
//! store can prefetch their records, and their responses are sent in one write. `puts` serves plain PUTs between
//! them, and `dispatch` handles all other requests.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::SystemTime;

use bytes::Bytes;
use http::{HeaderValue, Method};
use kvd_engine::Found;
use kvd_rest::plain_get::{HeadWriter, Next, Value};
use kvd_rest::problem::Problem;
use kvd_store::{CLIENTS, Principal, SMALL_BYTES, Store};
use kvd_types::output::Output;
use kvd_types::{Collection, Database, Key};
use tokio::time::Instant;

use super::client::HttpClientState;
use super::held_gets::HeldGets;
use super::socket::Socket;
use crate::activity::{Protocol, RequestLabel};
use crate::net::timeouts::ConnectionTimer;
use crate::state::{State, WorkerState};

/// The buffer space reserved for each socket read, in bytes.
const READ_BYTES: usize = 16 << 10;

/// The space for each read while the clients' budget is exhausted.
const SHORT_READ_BYTES: usize = 1 << 10;

/// The number of keys that are looked up together.
const CHUNK: usize = 16;

/// The largest capacity, in bytes, of a buffer that is kept for reuse.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// The input that remains after the fast path has served all plain GETs.
pub(crate) enum Remaining {
    Nothing,
    /// A request that the fast path cannot serve, or an incomplete request.
    Other(Bytes),
    /// The client has closed its write side.
    End,
}

/// The I/O buffers of an active connection. A worker's connections share one reusable set.
#[derive(Default)]
struct Buffers {
    /// Received bytes of requests that have not been handled yet.
    input: Vec<u8>,
    output: Output,
}

/// The kind of input that follows a chunk of GETs.
enum NextInput {
    /// More plain GETs may follow.
    Any,
    /// No input, or an incomplete request.
    Part,
    Other,
    /// A GET that this follower can serve after it reaches the read index.
    Late,
}

/// One worker's state for the fast path.
pub(crate) struct FastPath {
    pub(super) worker: Rc<WorkerState>,
    buffers: Cell<Option<Box<Buffers>>>,
    pub(super) heads: CurrentHeads,
    /// The operations under which plain GETs and PUTs are recorded.
    get: RequestLabel,
    pub(super) put: RequestLabel,
}

impl FastPath {
    pub(crate) fn new(worker: &Rc<WorkerState>) -> FastPath {
        let [get, put] = [Method::GET, Method::PUT].map(|method| RequestLabel::of_key_route(&method));
        FastPath { worker: Rc::clone(worker), buffers: Cell::default(), heads: CurrentHeads::default(), get, put }
    }

    /// Serves the plain GETs and PUTs that a client has sent. `read` is input that was already received.
    pub(crate) async fn serve(
        &self,
        socket: &Socket,
        client: &HttpClientState,
        timer: &ConnectionTimer,
        read: Bytes,
    ) -> io::Result<Remaining> {
        // A client that stalls keeps the buffers, so it gets small ones while the budget is exhausted.
        let is_frugal = CLIENTS.turn_bytes() == SMALL_BYTES;
        let read_bytes = if is_frugal { SHORT_READ_BYTES } else { READ_BYTES };
        let mut buffers = if is_frugal { None } else { self.buffers.take() }.unwrap_or_default();
        let Buffers { input, output } = &mut *buffers;
        input.extend_from_slice(&read);

        let remaining = loop {
            if input.is_empty() {
                input.reserve(read_bytes);
                match socket.read(input).await? {
                    Some(0) => break Remaining::End,
                    Some(_) => {}
                    None => break Remaining::Nothing,
                }
            }

            timer.request_begins();
            let is_part = self.answer_plain(socket, client, timer, input, output).await?;
            timer.request_ends();
            if input.is_empty() {
                break Remaining::Nothing;
            }

            // The rest of an incomplete request may have arrived by now. If not, let hyper wait for it.
            input.reserve(read_bytes);
            if !is_part
                || self.worker.server.state() == State::Stopping
                || !matches!(socket.read(input).await?, Some(1..))
            {
                break Remaining::Other(Bytes::copy_from_slice(input));
            }
            // Let other connections run.
            tokio::task::yield_now().await;
        };

        input.clear();
        if input.capacity().max(output.capacity()) <= KEPT_BYTES_MAX {
            self.buffers.set(Some(buffers));
        }
        Ok(remaining)
    }

    /// Serves and consumes the plain GETs and PUTs at the start of `input`. Returns whether the remaining input could still
    /// become a plain GET.
    async fn answer_plain(
        &self,
        socket: &Socket,
        client: &HttpClientState,
        timer: &ConnectionTimer,
        input: &mut Vec<u8>,
        output: &mut Output,
    ) -> io::Result<bool> {
        let mut answered = 0;
        let mut sent = 0;
        let Some(store) = self.worker.store().filter(|store| store.has_keys() && store.is_ready()) else {
            return Ok(false);
        };

        let receipt = store.receipt(self.worker.server.reads);
        let mut is_newest = false;
        let input_bytes = input.capacity();
        let is_confirmed = async |output: &Output| {
            let mut charge = timer.account.charge();
            charge.set(input_bytes + output.held_bytes());
            store.barrier(receipt).await.is_ok()
        };
        let mut held = HeldGets::begin(store);

        let is_part = loop {
            let (length, count, follows) = self.look_up(store, &input[answered..], is_newest, client, timer, output);
            answered += length;
            held.add(count);
            match follows {
                NextInput::Any if output.len() < CLIENTS.turn_bytes() => {}
                // If leadership cannot be confirmed, leave the requests to the normal path in `serve_with_hyper`.
                NextInput::Any if !is_newest && store.confirms_reads() && !is_confirmed(output).await => break false,
                NextInput::Any => {
                    held.record(&self.worker, self.get, client, &input[sent..answered]);
                    socket.send(output, input_bytes).await?;
                    sent = answered;
                    held = HeldGets::begin(store);
                }
                // This member just lost leadership, and the responses that it buffered as leader still need
                // confirmation.
                NextInput::Late if answered > sent && !is_newest => break false,
                NextInput::Late => match store.wait_read_index().await {
                    Ok(true) => is_newest = true,
                    failed => {
                        client.is_late.set(failed.is_err());
                        held.pass_on(client);
                        break false;
                    }
                },
                NextInput::Part => break true,
                NextInput::Other => match self.answer_put(store, &input[answered..], client, timer, output).await {
                    Some(length) if output.len() < CLIENTS.turn_bytes() => answered += length,
                    Some(length) => {
                        socket.send(output, input_bytes).await?;
                        answered += length;
                        sent = answered;
                    }
                    None => break false,
                },
            }
        };

        if answered > sent && !is_newest && store.confirms_reads() && !is_confirmed(output).await {
            output.truncate(0);
            input.drain(..sent);
            held.pass_on(client);
            return Ok(false);
        }

        held.record(&self.worker, self.get, client, &input[sent..answered]);
        socket.send(output, input_bytes).await?;
        input.drain(..answered);
        Ok(is_part)
    }

    /// Serves one chunk of plain GETs. Returns the numbers of bytes and requests consumed, and the kind of input that follows.
    fn look_up(
        &self,
        store: &Store,
        input: &[u8],
        is_newest: bool,
        client: &HttpClientState,
        timer: &ConnectionTimer,
        output: &mut Output,
    ) -> (usize, usize, NextInput) {
        let auth = &self.worker.auth;
        if !is_newest && store.is_follower() && !self.worker.server.reads.is_local() {
            // An unauthenticated client must not cause work on other members.
            let may_ask = client.is_authenticated() || !auth.requires_auth();
            let is_get = || {
                auth.read(|authenticator| {
                    matches!(client.reader(authenticator.version).read(input, &authenticator.hosts), Next::Get(..))
                })
            };
            return (0, 0, if may_ask && is_get() { NextInput::Late } else { NextInput::Other });
        }

        let count_max = if CLIENTS.turn_bytes() == SMALL_BYTES { 1 } else { CHUNK };
        let mut keys = [const { Key::empty() }; CHUNK];
        let mut count = 0;
        let mut length = 0;
        let mut follows = NextInput::Any;
        let mut chunk_principal: Option<Rc<Principal>> = None;
        auth.read(|authenticator| {
            let mut reader = client.reader(authenticator.version);
            while count < count_max {
                let (key, bytes, authorization) = match reader.read(&input[length..], &authenticator.hosts) {
                    Next::Get(key, bytes, authorization) => (key, bytes, authorization),
                    Next::Incomplete => return follows = NextInput::Part,
                    Next::Other => return follows = NextInput::Other,
                };
                if authenticator.requires_auth() {
                    match client.identify(authenticator, authorization, timer.now()) {
                        // A chunk has a single identity, but a proxy may send requests of several clients on one
                        // connection.
                        Ok(principal)
                            if chunk_principal.as_ref().is_none_or(|before| Rc::ptr_eq(before, &principal)) =>
                        {
                            timer.set_authenticated();
                            chunk_principal = Some(principal);
                        }
                        Ok(_) => return,
                        Err(_) => return follows = NextInput::Other,
                    }
                }
                keys[count] = key;
                length += bytes;
                count += 1;
            }
        });

        let principal = chunk_principal.as_deref().unwrap_or(&client.anyone);
        if count > 0 && !self.answer_keys(store, principal, &keys[..count], client, timer.now(), output) {
            // The normal path in `serve_with_hyper` produces the error response.
            return (0, 0, NextInput::Other);
        }
        (length, count, follows)
    }

    /// Writes the responses for these keys. Returns false without writing if the client may not read them.
    fn answer_keys(
        &self,
        store: &Store,
        principal: &Principal,
        keys: &[Key<'_>],
        client: &HttpClientState,
        now: Instant,
        output: &mut Output,
    ) -> bool {
        let mut bytes: [&[u8]; CHUNK] = [&[]; CHUNK];
        for (slot, key) in bytes.iter_mut().zip(keys) {
            *slot = key.as_bytes();
        }
        let bytes = &bytes[..keys.len()];

        // Read the revision before looking up the keys, so that a watch from this revision reports a missing key if it
        // is created later.
        let missing_at = store.revision();
        // In a cluster, the responses may still have to wait, so `HeldGets` records the requests.
        let recorder = (!store.confirms_reads()).then_some(&self.worker.recorder);
        let started = recorder.and_then(|recorder| recorder.begin_gets(Protocol::Http));
        let is_answered = self.heads.see(store, now, |heads| {
            let looked_up = store.get_many(principal, Database::ZERO, bytes, |found| match found {
                Some(found) => match found.collection() {
                    None => answer_value(store, found, heads, output),
                    Some(collection) => self.answer_collection(store, found, collection, heads, output),
                },
                None => heads.missing(missing_at, &self.worker.next_problem_id(), output),
            });
            looked_up.is_ok()
        });

        if is_answered && let Some(recorder) = recorder {
            recorder.end_gets(Protocol::Http, started, bytes, || (Database::ZERO, client.info.address));
        }
        is_answered
    }

    /// Answers with a paged string, or with the error for any other collection.
    #[cold]
    fn answer_collection(
        &self,
        store: &Store,
        found: Found<'_>,
        collection: &Collection,
        heads: &HeadWriter,
        output: &mut Output,
    ) {
        let Some(len) = found.value_ref().string_len() else {
            return heads.failed_get(&Problem::not_a_string(collection.kind()), &self.worker.next_problem_id(), output);
        };
        write_head(store, found, len, heads, output);
        output.share_pages(collection, 0..collection.len());
    }
}

#[inline(always)]
fn write_head(store: &Store, found: Found<'_>, len: usize, heads: &HeadWriter, output: &mut Output) {
    let value = Value {
        revision: found.revision(),
        len,
        ttl_ms: found.expiry().map(|expiry| store.command_time().left_ms(expiry)),
        content_type: found.content_type(),
    };
    heads.value(&value, output);
}

fn answer_value(store: &Store, found: Found<'_>, heads: &HeadWriter, output: &mut Output) {
    write_head(store, found, found.value().len(), heads, output);
    match found.shared_value() {
        Some(shared) if shared.len() >= kvd_types::LARGE_BYTES => output.share(shared.clone()),
        _ => output.extend(found.value()),
    }
}

/// A cache of preformatted response headers.
#[derive(Default)]
pub(super) struct CurrentHeads(RefCell<Option<(Instant, HeadWriter)>>);

impl CurrentHeads {
    /// Calls `see` with the cached headers, rebuilding them if `now` has changed. The coarse connection clock advances
    /// at least once a second, so the `Date` header stays current without a clock read per request.
    pub(super) fn see<T>(&self, store: &Store, now: Instant, see: impl FnOnce(&HeadWriter) -> T) -> T {
        let mut heads = self.0.borrow_mut();
        match &*heads {
            Some((as_of, heads)) if *as_of == now => see(heads),
            _ => {
                let date = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()));
                let date = date.expect("an HTTP date is a valid header value");
                see(&heads.insert((now, HeadWriter::new(store.epoch(), date))).1)
            }
        }
    }
}
