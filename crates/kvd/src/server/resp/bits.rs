//! Bit reads outside a transaction. They need only a GET, so any cluster member can serve them. Bit writes use an
//! optimistic transaction.

use kvd_resp::bits::Bits;
use kvd_resp::encode::Output;
use kvd_resp::error::RespError;
use kvd_types::{Command, Key, Reply};

use super::connection::Connection;
use crate::server::blocking;
use crate::server::execute::LONG_WORK_BYTES;

impl Connection<'_> {
    pub(super) async fn read_bits(&mut self, key: Key<'_>, bits: Bits) {
        let (value, position) = match self.read(Command::Get { key }) {
            Ok((Reply::Got { entry, .. }, position)) => (entry.map(|entry| entry.value), position),
            Ok(_) => unreachable!("Get returns Got"),
            Err(refusal) => return self.write_error(&refusal),
        };
        self.begin_response(position);
        if bits.work_bytes(value.as_deref().map_or(0, <[u8]>::len)) < LONG_WORK_BYTES {
            bits.answer(value.as_deref(), &mut self.output);
            return;
        }
        let mut answer = Output::new(self.output.protocol());
        let answered = blocking::run(move |_| {
            bits.answer(value.as_deref(), &mut answer);
            (answer.len(), answer)
        });
        match answered.await {
            Ok((len, mut answer)) => self.output.take_from(&mut answer, len),
            Err(failed) => self.output.error(&RespError::from(failed)),
        }
    }
}
