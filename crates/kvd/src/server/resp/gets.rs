//! The GET fast path. Keys are looked up in chunks, and values are copied directly from the store to the output. Simple
//! GETs also bypass the parser and the command table, unless the connection's state requires special handling.

use kvd_engine::Position;
use kvd_resp::parse::LARGE_BYTES;
use kvd_resp::{commands, plain_get};

use super::batch::CHUNK;
use super::connection::{Connection, OUTPUT_BYTES_MAX};
use crate::server::authorize;

/// The request bytes handled on the fast path before switching to the normal path, which yields to other connections.
const ANSWERED_BYTES_MAX: usize = 16 << 10;

impl Connection<'_> {
    /// Serves the simple GETs at the start of `input` until the output is full. Returns the number of bytes consumed.
    #[inline]
    pub(super) fn answer_plain_gets(&mut self, input: &[u8]) -> usize {
        if plain_get::read(input).is_none() || !self.takes_plain_gets() {
            return 0;
        }
        self.newest = Some(commands::GET);
        let mut answered = 0;
        while self.output.len() < OUTPUT_BYTES_MAX && answered < ANSWERED_BYTES_MAX {
            let (mut keys, mut count) = ([&[][..]; CHUNK], 0);
            while count < CHUNK
                && let Some((key, len)) = plain_get::read(&input[answered..])
            {
                keys[count] = key;
                (count, answered) = (count + 1, answered + len);
            }
            if count > 0 {
                self.session.traffic.requests.add(count);
                self.run_gets(&keys[..count]);
            }
            if count < CHUNK {
                break;
            }
        }
        self.record_activity();
        answered
    }

    /// Returns whether the connection's state allows GETs to use the fast path.
    fn takes_plain_gets(&mut self) -> bool {
        self.refresh_auth();
        self.refresh_cluster_state();
        let is_usual =
            !self.needs_slow_path && !self.should_close && self.queue.is_none() && !self.login.is_unauthenticated();
        is_usual && self.has_store && self.session.executor.can_respond(self.pending_position)
    }

    /// Looks up keys and writes their responses. Small values are copied only once, from the store to the output.
    pub(super) fn run_gets(&mut self, keys: &[&[u8]]) {
        let session = self.session;
        let engine = match self.authorize(&authorize::Permission::Get(self.database, keys)) {
            Ok(inside) => &inside.opened().engine,
            Err(_) if keys.len() > 1 => return keys.chunks(1).for_each(|key| self.run_gets(key)),
            Err(refusal) => return self.write_error(&refusal),
        };
        session.executor.get_many(engine, self.database, keys, |found| {
            self.begin_response(Position::NONE);
            match found {
                Some(found) => match found.value() {
                    short if short.len() < LARGE_BYTES => self.output.bulk(short),
                    long => match found.shared_value() {
                        Some(shared) => self.output.value(shared),
                        None => self.output.bulk(long),
                    },
                },
                None => self.output.null(),
            }
        });
    }
}
