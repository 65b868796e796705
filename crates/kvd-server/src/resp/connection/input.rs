//! Reserves the memory for a connection's input before it is read.

use std::io;
use std::ops::Range;

use bytes::BytesMut;
use kvd_resp::error::never_fits;
use kvd_resp::parse::{LARGE_BYTES, Parser, ProtocolError, Requests};
use kvd_store::blocking::MANY_ITEMS;
use kvd_store::{NoRoom, SMALL_BYTES, Store, TURN_BYTES_MAX};
use kvd_types::RECORD_OVERHEAD_BYTES;

use super::Connection;
use super::output::Meanwhile;
use crate::net::closings::Reason;
use crate::resp::planning;
use crate::resp::service::{IoBuffers, READ_BYTES, SHORT_READ_BYTES};

/// The bytes of a request that do not count against `limits.inbound_bytes_max`. They leave space for the framing around a
/// maximum-size value.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// The memory that a short argument needs while its request runs, besides the parser's own.
const PLANNED_ARGUMENT_BYTES: usize = 88;

/// A long request reserves its memory in steps of this size.
const STEP_BYTES: usize = 256 << 10;

/// The size of a read from a long pipeline in a cluster, where the requests of each read wait for a round trip.
const BULK_READ_BYTES: usize = 112 << 10;

/// The number of short reads after which a connection stops using large buffers.
const SHORT_READS_MAX: u8 = 64;

/// A blocked client frees its finished requests if its input exceeds this size, and the other requests do not.
const BLOCKED_INPUT_BYTES: usize = 48 << 10;

impl Connection<'_> {
    /// Returns how much to read at once. Most clients send short requests, and a blocked client keeps its buffer.
    #[inline]
    pub(super) fn read_bytes(&self) -> usize {
        if self.short_reads_left == 0 || self.session.is_frugal() {
            SHORT_READ_BYTES
        } else if self.is_bulk && self.session.turn_bytes == TURN_BYTES_MAX {
            BULK_READ_BYTES
        } else {
            READ_BYTES
        }
    }

    #[inline]
    pub(super) fn note_read(&mut self, bytes: usize) {
        self.short_reads_left =
            if bytes >= SHORT_READ_BYTES / 2 { SHORT_READS_MAX } else { self.short_reads_left.saturating_sub(1) };
        self.is_bulk = bytes >= READ_BYTES && self.session.server.member().is_some();
        self.session.service.traffic.received_bytes.add(bytes);
        self.timer.has_moved(bytes);
        if let Some(notices) = &mut self.notices {
            notices.received_bytes += bytes as u64;
        }
    }

    /// Returns whether the next read needs a reservation, because the session keeps what it has read before.
    #[inline]
    pub(super) fn keeps_input(&self, is_amid_request: bool) -> bool {
        is_amid_request || self.session.transaction_bytes() > SMALL_BYTES
    }

    /// Waits until the client has sent more, and until the budget has memory for it. A request for which the process has no free
    /// memory is rejected and skipped.
    pub(super) async fn reserve_input(&mut self, parser: &mut Parser, buffers: &IoBuffers) -> io::Result<()> {
        // A client that has nothing to send must count as stalled, and not as waiting for memory.
        self.session.settle();
        self.socket.readable().await?;
        self.timer.request_begins();
        self.session.refresh_turn();

        let is_amid_request = parser.is_amid_request(&buffers.input);
        if let Err(no_room) = self.reserve_next_read(parser, buffers).await {
            let is_request_too_large =
                parser.announced().is_some_and(|(bytes, _)| bytes >= self.session.transaction_bytes());
            if is_amid_request && is_request_too_large {
                self.skip_request(parser, &self.session.error(no_room));
                self.send(Meanwhile::Continue).await?;
            } else if let Some(memory) = &mut self.session.memory {
                memory.no_room = Some(no_room);
            }
        }

        if is_amid_request {
            self.timer.rest_is_due();
        } else {
            // The socket may only have seemed readable.
            self.rest();
        }
        Ok(())
    }

    async fn reserve_next_read(&mut self, parser: &Parser, buffers: &IoBuffers) -> Result<(), NoRoom> {
        // A request runs with a copy of its short arguments.
        let short_bytes = buffers.input.len() + self.read_bytes();
        let mut bytes = 2 * short_bytes + self.plan_bytes(parser, &buffers.input) + parser.list_bytes();
        if bytes > STEP_BYTES {
            bytes = bytes.next_multiple_of(STEP_BYTES);
        }
        bytes += parser.announced_large_bytes();

        // EXEC needs as much again as the queue.
        let transaction_bytes = self.session.transaction_bytes();
        let used_bytes = buffers.input.len() + parser.kept_bytes() + transaction_bytes;
        let Some(memory) = &mut self.session.memory else { return Ok(()) };
        memory.buffers.reserve_beyond(used_bytes, bytes + 2 * transaction_bytes).await?;
        memory.input_bytes = bytes + transaction_bytes;
        Ok(())
    }

    /// Returns the memory for the plan of the request that is arriving, apart from the bytes of its arguments.
    fn plan_bytes(&self, parser: &Parser, input: &[u8]) -> usize {
        // The plan of a long DEL shares its keys with the request. A member cannot rely on that, because it plans the request as
        // usual if it is not the leader.
        let shares_keys = parser.arguments() > MANY_ITEMS
            && parser.name(input).is_some_and(planning::is_delete)
            && self.session.queue.is_none()
            && self.session.store.is_some_and(|store| store.has_keys() && !store.confirms_reads());
        PLANNED_ARGUMENT_BYTES * if shares_keys { MANY_ITEMS } else { parser.arguments() }
    }

    /// Records the memory of the parsed requests. They keep what was reserved while they arrived.
    #[inline]
    pub(super) fn charge_requests(&mut self, buffers: &IoBuffers) {
        let Some(memory) = &mut self.session.memory else { return };
        let value_bytes = buffers.requests.large_bytes();
        let input_bytes = memory.input_bytes.saturating_sub(value_bytes).max(buffers.input_bytes());
        memory.input_bytes = input_bytes;
        if value_bytes > 0 {
            self.session.charge_input(input_bytes, value_bytes);
        }
    }

    /// Records that the parsed requests have been freed.
    #[inline]
    pub(super) fn release_requests(&mut self, parser: &Parser, buffers: &IoBuffers) {
        let Some(memory) = &mut self.session.memory else { return };
        memory.values.set(0);
        memory.input_bytes = buffers.input_bytes() + parser.kept_bytes();
    }

    /// Returns whether the input holds much more memory than the requests in `needed` and those that are not parsed yet.
    pub(super) fn should_compact_input(&self, buffers: &IoBuffers, needed: Range<usize>) -> bool {
        let input_bytes = self.session.memory.as_ref().map_or(0, |memory| memory.input_bytes + memory.values.bytes());
        let request_bytes = needed.map(|index| buffers.requests.get(index).kept_bytes());
        input_bytes > BLOCKED_INPUT_BYTES && request_bytes.sum::<usize>() + buffers.input.len() <= BLOCKED_INPUT_BYTES
    }

    /// Replaces the buffers with copies that have only the requests in `needed` and the unparsed input.
    pub(super) fn compact_input(&mut self, parser: &mut Parser, buffers: &mut IoBuffers, needed: Range<usize>) {
        let mut arguments = Vec::new();
        let mut ends = Vec::new();
        for index in needed {
            arguments.extend(buffers.requests.get(index).from(0));
            ends.push(arguments.len());
        }
        let mut requests = Requests::default();
        requests.copy(&arguments, &ends);

        buffers.requests = requests.into();
        buffers.input = BytesMut::from(&buffers.input[..]);
        parser.shrink();
        self.session.charge_input(buffers.input_bytes() + parser.kept_bytes(), buffers.requests.large_bytes());
    }

    /// Handles the input at which the parser has stopped with the result `parsed`.
    #[inline]
    pub(super) fn check_next_request(
        &mut self,
        parsed: &Result<bool, ProtocolError>,
        parser: &mut Parser,
        input: &[u8],
    ) {
        match parsed {
            Ok(true) => self.check_partial_request(parser, input),
            Ok(false) => {}
            Err(error @ ProtocolError::TooLarge(_)) => self.skip_request(parser, &error.to_string()),
            Err(error @ ProtocolError::Malformed(_)) => {
                self.timer.note_closing(Reason::Protocol, &format!("sent an invalid request: {error}"));
                self.session.write_error(&error.to_string());
                self.session.should_close = true;
            }
            Err(ProtocolError::OtherProtocol) => self.session.should_close = true,
        }
    }

    /// Rejects and skips an incomplete request that would not fit even in an empty, idle server.
    fn check_partial_request(&mut self, parser: &mut Parser, input: &[u8]) {
        let Some((announced, value)) = parser.announced().filter(|_| parser.is_amid_request(input)) else { return };
        let bytes = input.len() + parser.kept_bytes();
        if announced.max(bytes) < LARGE_BYTES {
            return;
        }

        let is_over = bytes.saturating_sub(UNCOUNTED_BYTES) > self.session.server.request_bytes_max();
        let value_bytes_max = if is_over { 0 } else { self.request_bytes_max().saturating_sub(announced - value) };
        if value > value_bytes_max || is_over {
            self.skip_request(parser, &never_fits(value, value_bytes_max));
        }
    }

    fn skip_request(&mut self, parser: &mut Parser, error: &str) {
        self.session.fail_queue();
        self.session.write_error(error);
        self.session.replies.end_skip();
        self.session.set_input_bytes(0);
        parser.skip();
    }

    /// Returns the size in bytes of the largest request that would fit on an empty, idle server.
    fn request_bytes_max(&self) -> usize {
        let write_bytes_max = self.session.service.worker.store().map_or(u64::MAX, Store::write_bytes_max);
        let stored = write_bytes_max.saturating_sub(RECORD_OVERHEAD_BYTES);
        let inbound = self.session.server.request_bytes_max().saturating_add(UNCOUNTED_BYTES / 2);
        usize::try_from(stored).unwrap_or(usize::MAX).min(inbound)
    }
}
