//! The REST fast path for plain GETs, which request only a value. Pipelined GETs are looked up in chunks, so that the
//! store can prefetch their records, and their responses are sent in one write. `session` handles all other requests.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::SystemTime;

use bytes::Bytes;
use http::HeaderValue;
use kvd_engine::{Engine, Found};
use kvd_types::{Database, Key};
use kvd_wire::output::Output;
use kvd_wire::rest::plain_get::{HeadWriter, Next, Value};
use tokio::time::Instant;

use super::session::Session;
use super::socket::Socket;
use crate::server::authorize::{self, Principal};
use crate::server::http_client::HttpClientState;
use crate::server::member::NoLeader;
use crate::server::timeouts::ConnectionTimer;

/// The buffer space reserved for each socket read, in bytes.
const READ_BYTES: usize = 16 << 10;

/// The number of keys that are looked up together.
const CHUNK: usize = 16;

/// The amount of unsent output, in bytes, at which lookups pause until the client reads its responses.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The largest capacity, in bytes, of a buffer that is kept for reuse.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// The input that remains after the fast path has served all plain GETs.
pub(super) enum Remaining {
    Nothing,
    /// A request that the fast path cannot serve, or an incomplete request.
    Other(Bytes),
    /// The client has closed its write side.
    End,
}

/// The I/O buffers of an active connection. A worker's connections share one reusable set.
#[derive(Default)]
pub(super) struct Buffers {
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

impl Session {
    /// Serves the plain GETs that a client has sent. `read` is input that was already received.
    pub(super) async fn gets(
        &self,
        socket: &Socket,
        visitor: &HttpClientState,
        timer: &ConnectionTimer,
        read: Bytes,
    ) -> io::Result<Remaining> {
        let mut buffers = self.buffers.take();
        let Buffers { input, output } = &mut buffers;
        input.extend_from_slice(&read);
        let left = loop {
            if input.is_empty() {
                input.reserve(READ_BYTES);
                match socket.read(input).await? {
                    Some(0) => break Remaining::End,
                    Some(_) => {}
                    None => break Remaining::Nothing,
                }
            }
            timer.request_begins();
            let is_part = self.answer_gets(socket, visitor, timer, input, output).await?;
            timer.request_ends();
            if input.is_empty() {
                break Remaining::Nothing;
            }
            // The rest of an incomplete request may have arrived by now. If not, let hyper wait for it.
            input.reserve(READ_BYTES);
            if !is_part || self.is_stopping() || !matches!(socket.read(input).await?, Some(1..)) {
                break Remaining::Other(Bytes::copy_from_slice(input));
            }
            // Let other connections run.
            tokio::task::yield_now().await;
        };
        input.clear();
        if input.capacity().max(output.capacity()) <= KEPT_BYTES_MAX {
            self.buffers.set(buffers);
        }
        Ok(left)
    }

    /// Serves and consumes the plain GETs at the start of `input`. Returns whether the remaining input could still
    /// become a plain GET.
    async fn answer_gets(
        &self,
        socket: &Socket,
        visitor: &HttpClientState,
        timer: &ConnectionTimer,
        input: &mut Vec<u8>,
        output: &mut Output,
    ) -> io::Result<bool> {
        let (mut answered, mut sent) = (0, 0);
        let (since, mut is_newest) = (self.executor.leadership(), false);
        let is_part = loop {
            let (length, follows) = self.look_up(&input[answered..], is_newest, visitor, timer, output);
            answered += length;
            match follows {
                NextInput::Any if output.len() < OUTPUT_BYTES_MAX => {}
                // If leadership cannot be confirmed, leave the requests to the normal path in `serve_with_hyper`.
                NextInput::Any if !is_newest && !self.executor.confirm_read(since).await => break false,
                NextInput::Any => {
                    socket.send(output, &self.shared.buffers).await?;
                    sent = answered;
                }
                // This member just lost leadership, and the responses that it buffered as leader still need
                // confirmation.
                NextInput::Late if answered > sent && !is_newest => break false,
                NextInput::Late => match self.executor.wait_read_index().await {
                    Ok(true) => is_newest = true,
                    Ok(false) => break false,
                    Err(NoLeader) => {
                        visitor.set_leader_timed_out();
                        break false;
                    }
                },
                NextInput::Part => break true,
                NextInput::Other => break false,
            }
        };
        if answered > sent && !is_newest && !self.executor.confirm_read(since).await {
            output.truncate(0);
            input.drain(..sent);
            return Ok(false);
        }
        socket.send(output, &self.shared.buffers).await?;
        input.drain(..answered);
        Ok(is_part)
    }

    /// Serves one chunk of plain GETs. Returns the number of bytes consumed and the kind of input that follows.
    fn look_up(
        &self,
        input: &[u8],
        is_newest: bool,
        visitor: &HttpClientState,
        timer: &ConnectionTimer,
        output: &mut Output,
    ) -> (usize, NextInput) {
        if !is_newest && !self.executor.serves_gets() {
            // An unauthenticated client must not cause work on other members.
            let may_ask = self.executor.is_loaded()
                && self.shared.node().is_none()
                && (visitor.is_authenticated() || !self.requires_auth());
            let is_get = || {
                self.shared.authenticator.read(&self.authenticator, |gate, changes| {
                    matches!(visitor.reader(changes).read(input, &gate.hosts), Next::Get(..))
                })
            };
            return (0, if may_ask && is_get() { NextInput::Late } else { NextInput::Other });
        }
        let mut keys = [const { Key::empty() }; CHUNK];
        let (mut count, mut length, mut follows) = (0, 0, NextInput::Any);
        let mut known: Option<Rc<Principal>> = None;
        self.shared.authenticator.read(&self.authenticator, |gate, changes| {
            let mut reader = visitor.reader(changes);
            while count < CHUNK {
                let (key, bytes, said) = match reader.read(&input[length..], &gate.hosts) {
                    Next::Get(key, bytes, said) => (key, bytes, said),
                    Next::Incomplete => return follows = NextInput::Part,
                    Next::Other => return follows = NextInput::Other,
                };
                if gate.requires_auth() {
                    match visitor.identify(gate, changes, said, timer.now()) {
                        // A chunk has a single identity, but a proxy may send requests of several clients on one
                        // connection.
                        Ok(own) if known.as_ref().is_none_or(|before| Rc::ptr_eq(before, &own)) => {
                            timer.set_authenticated();
                            known = Some(own);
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
        let principal = known.as_deref().unwrap_or(visitor.anyone());
        if count > 0 && !self.answer_keys(principal, &keys[..count], timer.now(), output) {
            // The normal path in `serve_with_hyper` produces the error response.
            return (0, NextInput::Other);
        }
        (length, follows)
    }

    /// Writes the responses for these keys. Returns false without writing if the client may not read them.
    fn answer_keys(&self, principal: &Principal, keys: &[Key<'_>], now: Instant, output: &mut Output) -> bool {
        let mut bytes: [&[u8]; CHUNK] = [&[]; CHUNK];
        bytes.iter_mut().zip(keys).for_each(|(bytes, key)| *bytes = key.as_bytes());
        let bytes = &bytes[..keys.len()];
        let Ok(inside) = self.shared.authorize(principal, &authorize::Permission::Get(Database::ZERO, bytes)) else {
            return false;
        };
        let engine = &inside.opened().engine;
        // Read the revision before looking up the keys, so that a watch from this revision reports a missing key if it
        // is created later.
        let missing_at = engine.revision();
        self.heads.see(engine, now, |heads| {
            self.executor.get_many(engine, Database::ZERO, bytes, |found| match found {
                Some(found) => answer_value(engine, found, heads, output),
                None => heads.missing(missing_at, &self.next_problem_id(), output),
            });
        });
        true
    }
}

fn answer_value(engine: &Engine, found: Found<'_>, heads: &HeadWriter, output: &mut Output) {
    let value = Value {
        revision: found.revision(),
        len: found.value().len(),
        ttl_ms: found.expiry().map(|expiry| engine.now().left_ms(expiry)),
        content_type: found.content_type(),
    };
    heads.value(&value, output);
    match found.shared_value() {
        Some(shared) => output.share(shared.clone()),
        None => output.extend(found.value()),
    }
}

/// A cache of preformatted response headers.
#[derive(Default)]
pub(super) struct CurrentHeads(RefCell<Option<(Instant, HeadWriter)>>);

impl CurrentHeads {
    /// Calls `see` with the cached headers, rebuilding them if `now` has changed. The coarse connection clock advances
    /// at least once a second, so the `Date` header stays current without a clock read per request.
    fn see(&self, engine: &Engine, now: Instant, see: impl FnOnce(&HeadWriter)) {
        let mut heads = self.0.borrow_mut();
        match &*heads {
            Some((as_of, heads)) if *as_of == now => see(heads),
            _ => {
                let date = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()));
                let date = date.expect("an HTTP date is a valid header value");
                see(&heads.insert((now, HeadWriter::new(engine.epoch(), date))).1);
            }
        }
    }
}
