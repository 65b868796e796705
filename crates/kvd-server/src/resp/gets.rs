//! The GET fast path. Keys are looked up in chunks, and values are copied directly from the store to the output. Simple
//! GETs also bypass the parser and the command table, unless the connection's state requires special handling.

use kvd_resp::{commands, plain_get};
use kvd_store::Store;

use super::chunk::{CHUNK, can_read_visible, run_gets};
use super::session::{OUTPUT_BYTES_MAX, Session};
use crate::activity::Protocol;

/// The request bytes handled on the fast path before switching to the normal path, which yields to other connections.
const ANSWERED_BYTES_MAX: usize = 16 << 10;

/// Serves the simple GETs at the start of `input` until the output is full. Returns the number of bytes consumed.
#[inline]
pub(crate) fn answer_plain_gets(session: &mut Session<'_>, input: &[u8]) -> usize {
    let Some(store) = plain_get::read(input).and_then(|_| store_for_plain_gets(session)) else { return 0 };
    session.newest = Some(commands::GET);
    let mut answered = 0;
    while session.output.len() < OUTPUT_BYTES_MAX && answered < ANSWERED_BYTES_MAX {
        let (mut keys, mut count) = ([&[][..]; CHUNK], 0);
        while count < CHUNK
            && let Some((key, len)) = plain_get::read(&input[answered..])
        {
            keys[count] = key;
            (count, answered) = (count + 1, answered + len);
        }
        if count > 0 {
            session.service.traffic.requests.add(count);
            let recorder = &session.service.worker.recorder;
            let begun = recorder.begin_gets(Protocol::Resp);
            run_gets(session, store, &keys[..count]);
            recorder
                .end_gets(Protocol::Resp, begun, &keys[..count], || (session.database, session.client.entry.address));
        }
        if count < CHUNK {
            break;
        }
    }
    session.record_activity();
    answered
}

/// Returns the store if the session's state allows GETs to use the fast path.
fn store_for_plain_gets<'s>(session: &mut Session<'s>) -> Option<&'s Store> {
    session.refresh_auth();
    session.refresh_store();
    let is_usual = !session.needs_slow_path
        && !session.should_close
        && session.queue.is_none()
        && !session.login.is_unauthenticated();
    session.store.filter(|store| is_usual && can_read_visible(session, store))
}
