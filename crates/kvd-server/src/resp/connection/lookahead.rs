//! Decides whether a follower sends the reads of a pipeline to the leader.
//!
//! A follower needs a round trip for the read index before it can serve a read. If a later request must go to the leader anyway,
//! the reads travel with it instead, and share its wait for a quorum. Either way gives the same guarantees.

use bytes::BytesMut;
use kvd_redis::{CommandSpec, Flags, Group};
use kvd_resp::parse::{Parser, Request, Requests};
use kvd_resp::plain_get;

use crate::resp::access::access_of;
use crate::resp::service::{IoBuffers, READ_BYTES};
use crate::resp::session::Session;

/// Returns whether the parsed request is a read that would wait for a read index, and the input has a request for the leader.
pub(super) fn should_forward_read(session: &Session<'_>, buffers: &IoBuffers) -> bool {
    let needs_read_index = !session.has_read_index && !session.receipt.reads.is_local();
    if !needs_read_index || buffers.input.is_empty() || session.login.is_unauthenticated() {
        return false;
    }

    // Under a lease, the read needs no round trip. Each read of the pipeline would also search the rest of it again.
    if session.store.is_some_and(|store| store.lease(session.receipt.reads).is_some()) {
        return false;
    }

    let spec = buffers.requests.iter().next().and_then(|request| kvd_redis::find(&request).ok());
    spec.is_some_and(reads_keys) && has_request_for_leader(session, &buffers.input)
}

fn has_request_for_leader(session: &Session<'_>, mut input: &[u8]) -> bool {
    while let Some((_, len)) = plain_get::read(input) {
        input = &input[len..];
    }

    // The limit bounds the memory of the copy.
    let mut input = BytesMut::from(&input[..input.len().min(READ_BYTES)]);
    let mut parser = Parser::new(&session.server.config.limits);
    let mut requests = Requests::default();

    // An invalid request gets its error when its turn comes.
    while parser.parse(&input, 1) == Ok(false) {
        parser.take(&mut input, &mut requests);
        if needs_leader(session, requests.get(0)) {
            return true;
        }
    }
    false
}

fn reads_keys(spec: &CommandSpec) -> bool {
    spec.flags.has(Flags::READ) && spec.has_keys()
}

/// Returns whether the leader must serve a request, and must wait for a quorum to do so.
fn needs_leader(session: &Session<'_>, request: Request<'_>) -> bool {
    let Ok(spec) = kvd_redis::find(&request) else { return false };
    if reads_keys(spec) || spec.group == Group::Connection || spec.flags.has(Flags::CONNECTION_ONLY) {
        return false;
    }

    // A command such as GEORADIUS writes only with some of its options.
    spec.plan(&request).is_ok_and(|plan| !access_of(&plan, session.database).is_key_read())
}
