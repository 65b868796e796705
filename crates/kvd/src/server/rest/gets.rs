//! Plain GETs, those that ask for a value and nothing else: what has arrived together is looked up together, so that the store
//! asks for its memory ahead, and leaves in one write. Owns their order; whatever stands among them is `session`'s.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::SystemTime;

use bytes::Bytes;
use http::HeaderValue;
use kvd_engine::{Engine, Found};
use kvd_types::{Database, Key};
use kvd_wire::output::Output;
use kvd_wire::rest::plain_get::{Heads, Next, Value};
use tokio::time::Instant;

use super::session::Session;
use super::socket::Socket;
use crate::server::door::{self, Principal};
use crate::server::member::NoLeader;
use crate::server::timeouts::ConnectionTimer;
use crate::server::visitor::Visitor;

/// Bytes asked for in one read.
const READ_BYTES: usize = 16 << 10;

/// Keys that are looked up at once.
const CHUNK: usize = 16;

/// Answers that wait to be sent, in bytes, before more keys are looked up: a client that does not read is not served either.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// What a buffer may have that is kept, in bytes.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// What a client has sent beside plain GETs, which are answered.
pub(super) enum Left {
    Nothing,
    /// Another request, or the beginning of any.
    Other(Bytes),
    /// The end of all it sends.
    End,
}

/// What a connection needs while it is awake. A worker's connections lend it to each other.
#[derive(Default)]
pub(super) struct Buffers {
    /// What was read and not answered.
    input: Vec<u8>,
    output: Output,
}

/// What follows the GETs of a chunk.
enum Follows {
    /// More of them, maybe.
    Any,
    /// Nothing yet, or the beginning of a request.
    Part,
    Other,
    /// One that this member may answer once it has the newest.
    Late,
}

impl Session {
    /// Answers the plain GETs that a client has sent. `read` is what was read of them already.
    ///
    /// # Errors
    /// The system's.
    pub(super) async fn gets(
        &self,
        socket: &Socket,
        visitor: &Visitor,
        timer: &ConnectionTimer,
        read: Bytes,
    ) -> io::Result<Left> {
        let mut buffers = self.buffers.take();
        let Buffers { input, output } = &mut buffers;
        input.extend_from_slice(&read);
        let left = loop {
            if input.is_empty() {
                input.reserve(READ_BYTES);
                match socket.read(input).await? {
                    Some(0) => break Left::End,
                    Some(_) => {}
                    None => break Left::Nothing,
                }
            }
            timer.request_begins();
            let is_part = self.answer_gets(socket, visitor, timer, input, output).await?;
            timer.request_ends();
            if input.is_empty() {
                break Left::Nothing;
            }
            // What is missing of a request may have come by now. If not, who can wait for it is hyper.
            input.reserve(READ_BYTES);
            if !is_part || self.is_stopping() || !matches!(socket.read(input).await?, Some(1..)) {
                break Left::Other(Bytes::copy_from_slice(input));
            }
            // Others have their turn.
            tokio::task::yield_now().await;
        };
        input.clear();
        if input.capacity().max(output.capacity()) <= KEPT_BYTES_MAX {
            self.buffers.set(buffers);
        }
        Ok(left)
    }

    /// Answers the plain GETs that `input` begins with, and takes them out. Returns whether what follows may become one.
    async fn answer_gets(
        &self,
        socket: &Socket,
        visitor: &Visitor,
        timer: &ConnectionTimer,
        input: &mut Vec<u8>,
        output: &mut Output,
    ) -> io::Result<bool> {
        let (mut answered, mut sent) = (0, 0);
        let (since, mut is_newest) = (self.executor.reign(), false);
        let is_part = loop {
            let (length, follows) = self.look_up(&input[answered..], is_newest, visitor, timer, output);
            answered += length;
            match follows {
                Follows::Any if output.len() < OUTPUT_BYTES_MAX => {}
                // Where it can't be confirmed, `others` answers it.
                Follows::Any if !is_newest && !self.executor.is_confirmed(since).await => break false,
                Follows::Any => {
                    socket.send(output, &self.shared.buffers).await?;
                    sent = answered;
                }
                // It led a moment ago: what it has answered since is still to be confirmed.
                Follows::Late if answered > sent && !is_newest => break false,
                Follows::Late => match self.executor.catches_up().await {
                    Ok(true) => is_newest = true,
                    Ok(false) => break false,
                    Err(NoLeader) => {
                        visitor.has_waited();
                        break false;
                    }
                },
                Follows::Part => break true,
                Follows::Other => break false,
            }
        };
        if answered > sent && !is_newest && !self.executor.is_confirmed(since).await {
            output.truncate(0);
            input.drain(..sent);
            return Ok(false);
        }
        socket.send(output, &self.shared.buffers).await?;
        input.drain(..answered);
        Ok(is_part)
    }

    /// Answers as many plain GETs as are looked up at once. Returns how long they were.
    fn look_up(
        &self,
        input: &[u8],
        is_newest: bool,
        visitor: &Visitor,
        timer: &ConnectionTimer,
        output: &mut Output,
    ) -> (usize, Follows) {
        if !is_newest && !self.executor.answers_gets() {
            // A stranger costs no other member anything.
            let may_ask =
                self.executor.is_loaded() && self.shared.node().is_none() && (visitor.is_known() || !self.asks());
            let is_get = || {
                self.shared.gate.read(&self.gate, |gate, changes| {
                    matches!(visitor.reader(changes).read(input, &gate.hosts), Next::Get(..))
                })
            };
            return (0, if may_ask && is_get() { Follows::Late } else { Follows::Other });
        }
        let mut keys = [const { Key::empty() }; CHUNK];
        let (mut count, mut length, mut follows) = (0, 0, Follows::Any);
        let mut known: Option<Rc<Principal>> = None;
        self.shared.gate.read(&self.gate, |gate, changes| {
            let mut reader = visitor.reader(changes);
            while count < CHUNK {
                let (key, bytes, said) = match reader.read(&input[length..], &gate.hosts) {
                    Next::Get(key, bytes, said) => (key, bytes, said),
                    Next::Part => return follows = Follows::Part,
                    Next::Other => return follows = Follows::Other,
                };
                if gate.asks() {
                    match visitor.identify(gate, changes, said, timer.now()) {
                        // A proxy may have the requests of several clients on one connection.
                        Ok(own) if known.as_ref().is_none_or(|before| Rc::ptr_eq(before, &own)) => {
                            timer.is_known();
                            known = Some(own);
                        }
                        Ok(_) => return,
                        Err(_) => return follows = Follows::Other,
                    }
                }
                keys[count] = key;
                length += bytes;
                count += 1;
            }
        });
        let principal = known.as_deref().unwrap_or(visitor.anyone());
        if count > 0 && !self.answer_keys(principal, &keys[..count], timer.now(), output) {
            // `others` has the words for a refusal.
            return (0, Follows::Other);
        }
        (length, follows)
    }

    /// Returns whether the client may read them.
    fn answer_keys(&self, principal: &Principal, keys: &[Key<'_>], now: Instant, output: &mut Output) -> bool {
        let mut bytes: [&[u8]; CHUNK] = [&[]; CHUNK];
        bytes.iter_mut().zip(keys).for_each(|(bytes, key)| *bytes = key.as_bytes());
        let bytes = &bytes[..keys.len()];
        let Ok(inside) = self.shared.enter(principal, &door::Request::Get(Database::ZERO, bytes)) else {
            return false;
        };
        let engine = &inside.opened().engine;
        // Taken before the lookup, so a watch from this revision reports the key if it is created later.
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

fn answer_value(engine: &Engine, found: Found<'_>, heads: &Heads, output: &mut Output) {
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

/// The heads of answers, as they are at the moment.
#[derive(Default)]
pub(super) struct CurrentHeads(RefCell<Option<(Instant, Heads)>>);

impl CurrentHeads {
    /// Their date is as old as `now`, the time of connections, which moves at least once a second: no request reads a clock.
    fn see(&self, engine: &Engine, now: Instant, see: impl FnOnce(&Heads)) {
        let mut heads = self.0.borrow_mut();
        match &*heads {
            Some((as_of, heads)) if *as_of == now => see(heads),
            _ => {
                let date = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()));
                let date = date.expect("letters, digits and spaces");
                see(&heads.insert((now, Heads::new(engine.epoch(), date))).1);
            }
        }
    }
}
