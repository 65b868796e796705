//! Parses RESP2 from a connection, and counts the bytes, because a replica's offset includes every byte of the stream.
//! `kvd-resp` parses only requests and kvd's own replies, so it cannot check what another server sends.

use std::str::FromStr;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use kvd_client::RedisReply;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::address::Role;
use super::{damaged, disconnected};
use crate::run::mirror::Stopped;

/// The longest silence of the source. An idle primary pings its replicas every 10 s by default.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

const READ_BYTES: usize = 256 << 10;
const LINE_BYTES_MAX: usize = 64 << 10;
const DEPTH_MAX: usize = 32;

pub(super) struct Reader<R> {
    role: Role,
    stream: R,
    buffer: BytesMut,
    received_bytes: u64,
}

/// Parses a decimal number.
pub(super) fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(super) fn new(role: Role, stream: R) -> Reader<R> {
        Reader { role, stream, buffer: BytesMut::new(), received_bytes: 0 }
    }

    /// Returns the number of bytes that were parsed so far.
    pub(super) fn consumed_bytes(&self) -> u64 {
        self.received_bytes - self.buffer.len() as u64
    }

    pub(super) fn has_buffered_data(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Reads until the buffer has `length` bytes. The buffer grows as data arrives, so a damaged length allocates nothing.
    async fn fill(&mut self, length: usize) -> Result<(), Stopped> {
        while self.buffer.len() < length {
            if self.buffer.capacity() - self.buffer.len() < READ_BYTES / 4 {
                self.buffer.reserve(READ_BYTES);
            }

            let read = tokio::time::timeout(TIMEOUT, self.stream.read_buf(&mut self.buffer)).await;
            match read
                .map_err(|_| disconnected(self.role, format_args!("it has sent nothing for {} s", TIMEOUT.as_secs())))?
            {
                Ok(0) => return Err(disconnected(self.role, format_args!("{} has closed it", self.role))),
                Ok(bytes) => self.received_bytes += bytes as u64,
                Err(error) => return Err(disconnected(self.role, error)),
            }
        }
        Ok(())
    }

    /// Skips the bare newlines that a primary sends while it prepares a snapshot.
    pub(super) async fn skip_newlines(&mut self) -> Result<(), Stopped> {
        loop {
            self.fill(1).await?;
            if self.buffer[0] != b'\n' {
                return Ok(());
            }
            self.buffer.advance(1);
        }
    }

    /// Returns the next bytes, at least one and at most `bytes_max`.
    pub(super) async fn chunk(&mut self, bytes_max: usize) -> Result<Bytes, Stopped> {
        self.fill(1).await?;
        Ok(self.buffer.split_to(bytes_max.min(self.buffer.len())).freeze())
    }

    /// Returns the type byte of the next line, and the rest of that line without its CRLF.
    pub(super) async fn line(&mut self) -> Result<(u8, Bytes), Stopped> {
        let mut searched = 0;
        let end = loop {
            self.fill(searched + 1).await?;
            if let Some(position) = self.buffer[searched..].iter().position(|byte| *byte == b'\n') {
                break searched + position;
            }

            searched = self.buffer.len();
            if searched > LINE_BYTES_MAX {
                return Err(damaged("found a line that is longer than 64 KiB"));
            }
        };

        let line = self.buffer.split_to(end + 1).freeze();
        match &line[..] {
            [kind, text @ .., b'\r', b'\n'] => Ok((*kind, line.slice_ref(text))),
            _ => Err(damaged("expected a line that has a type and ends with CRLF")),
        }
    }

    async fn bulk(&mut self, length: u32) -> Result<Bytes, Stopped> {
        let length = length as usize;
        self.fill(length + 2).await?;

        let bytes = self.buffer.split_to(length).freeze();
        if self.buffer.get_u16().to_be_bytes() != *b"\r\n" {
            return Err(damaged("a string does not end at its declared length"));
        }
        Ok(bytes)
    }

    /// Reads a command of the replication stream, which is a non-empty array of bulk strings.
    pub(super) async fn command(&mut self) -> Result<Vec<Bytes>, Stopped> {
        let count = match self.line().await? {
            (b'*', text) if length_in(&text)? > 0 => length_in(&text)?,
            _ => return Err(damaged("expected a command in the replication stream")),
        };

        let mut arguments = Vec::new();
        for _ in 0..count {
            let (b'$', text) = self.line().await? else {
                return Err(damaged("expected an argument in the replication stream"));
            };
            arguments.push(self.bulk(length_in(&text)?).await?);
        }
        Ok(arguments)
    }

    pub(super) async fn reply(&mut self) -> Result<RedisReply, Stopped> {
        // The arrays that are incomplete, each with its declared length.
        let mut arrays: Vec<(Vec<RedisReply>, u32)> = Vec::new();
        loop {
            let (kind, text) = self.line().await?;
            let mut reply = match (kind, &text[..]) {
                (b'+', _) => RedisReply::Bytes(text),
                (b'-', _) => RedisReply::Error(String::from_utf8_lossy(&text).into_owned()),
                (b':', _) => RedisReply::Integer(number(&text).ok_or_else(|| damaged("found an invalid integer"))?),
                (b'$' | b'*', b"-1") => RedisReply::Null,
                (b'$', _) => RedisReply::Bytes(self.bulk(length_in(&text)?).await?),
                (b'*', b"0") => RedisReply::Array(Vec::new()),
                (b'*', _) if arrays.len() < DEPTH_MAX => {
                    arrays.push((Vec::new(), length_in(&text)?));
                    continue;
                }
                _ => return Err(damaged("expected a reply of the Redis protocol")),
            };

            loop {
                let Some((mut items, length)) = arrays.pop() else { return Ok(reply) };
                items.push(reply);
                if items.len() < length as usize {
                    arrays.push((items, length));
                    break;
                }
                reply = RedisReply::Array(items);
            }
        }
    }
}

fn length_in(text: &[u8]) -> Result<u32, Stopped> {
    number(text).ok_or_else(|| damaged("found an invalid length"))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
    }

    proptest! {
        #[test]
        fn commands_are_read_across_packets(arguments in vec(vec(any::<u8>(), 0..20), 1..5), split in any::<Index>()) {
            let bytes = kvd_testkit::resp_request(&arguments);
            let (first, second) = bytes.split_at(split.index(bytes.len()));

            let mut reader = Reader::new(Role::Source, tokio::io::AsyncReadExt::chain(first, second));
            prop_assert_eq!(block_on(reader.command()).ok().unwrap(), arguments);
            prop_assert_eq!(reader.consumed_bytes(), bytes.len() as u64);

            let truncated = block_on(Reader::new(Role::Source, first).command());
            prop_assert!(matches!(truncated, Err(Stopped::Temporarily(_))));
        }

        #[test]
        fn damaged_input_never_panics(changes in vec((any::<Index>(), any::<u8>()), 1..4)) {
            let mut bytes = b"*2\r\n$3\r\nDEL\r\n$1\r\na\r\n*4\r\n+OK\r\n*2\r\n:-2\r\n$-1\r\n*0\r\n-ERR no\r\n".to_vec();
            for (position, byte) in changes {
                *position.get_mut(&mut bytes) = byte;
            }

            let mut commands = Reader::new(Role::Source, &bytes[..]);
            while block_on(commands.command()).is_ok() {}
            let mut replies = Reader::new(Role::Source, &bytes[..]);
            while block_on(replies.reply()).is_ok() {}
            prop_assert!(commands.consumed_bytes().max(replies.consumed_bytes()) <= bytes.len() as u64);
        }
    }
}
