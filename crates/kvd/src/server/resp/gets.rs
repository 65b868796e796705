//! GETs as readers see them: looked up in chunks, their values copied from the store to the output. Plain ones are also read
//! here, past the parser and the table of commands, as long as the connection is in no state that gives them another meaning.

use kvd_engine::Position;
use kvd_wire::resp::parse::LARGE_BYTES;
use kvd_wire::resp::{commands, plain_get};

use super::batch::CHUNK;
use super::connection::{Connection, OUTPUT_BYTES_MAX};
use crate::server::door;

/// Bytes of requests that are answered before the rest goes the usual way, which lets other connections have their turn.
const ANSWERED_BYTES_MAX: usize = 16 << 10;

impl Connection<'_> {
    /// Answers the plain GETs that `input` begins with, until the output is full. Returns how long they were.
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
        self.note();
        answered
    }

    /// Whether `step` would do nothing with a GET but to look it up.
    fn takes_plain_gets(&mut self) -> bool {
        self.look_again();
        self.look_at_cluster();
        let is_usual = !self.is_unusual && !self.is_ending && self.queue.is_none() && !self.login.is_stranger();
        is_usual && self.has_store && self.session.executor.may_leave(self.unanswered)
    }

    /// Small values are copied from the store to the output, and nowhere else.
    pub(super) fn run_gets(&mut self, keys: &[&[u8]]) {
        let session = self.session;
        let engine = match self.enter(&door::Request::Get(self.database, keys)) {
            Ok(inside) => &inside.opened().engine,
            Err(_) if keys.len() > 1 => return keys.chunks(1).for_each(|key| self.run_gets(key)),
            Err(refusal) => return self.refuse(&refusal),
        };
        session.executor.get_many(engine, self.database, keys, |found| {
            self.begin_answer(Position::NONE);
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
