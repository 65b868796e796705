//! The GET fast path. Keys are looked up in chunks, and values are copied directly from the store to the output. Simple
//! GETs also bypass the parser and the command table, unless the connection's state requires special handling.

use std::time::Instant;

use kvd_resp::plain_get;
use kvd_store::{GETS_MAX, SMALL_BYTES, Store};

use super::chunk::{CHUNK, can_read_visible, run_gets};
use super::session::Session;
use crate::activity::{Finished, Protocol, RequestLabel, SeeKey};

/// The request bytes handled on the fast path before switching to the normal path, which yields to other connections.
const ANSWERED_BYTES_MAX: usize = 16 << 10;

/// After the fast path of a partitioned store has given up, a connection skips it this many times. A client that reads large
/// values from other nodes would otherwise read each of them twice.
const SKIPS: u8 = 32;

/// A value from another node exists about this many times while it is received, decoded and added to the output.
const IN_FLIGHT_COPIES: usize = 4;

/// Serves the simple GETs at the start of `input` until the output is full. Returns the number of bytes consumed.
#[inline]
pub(crate) fn answer_plain_gets(session: &mut Session<'_>, input: &[u8]) -> usize {
    if plain_get::read(input).is_none() {
        return 0;
    }
    let lease = session.store.and_then(|store| store.lease(session.receipt.reads));
    let store = if lease.is_some() { store_for_leased_gets(session) } else { store_for_plain_gets(session) };
    let Some(store) = store else { return 0 };
    session.last_command = Some(kvd_redis::GET);

    let mut answered = 0;
    while !session.is_output_full() && answered < ANSWERED_BYTES_MAX {
        let mut keys = [&[][..]; CHUNK];
        let mut count = 0;
        while count < CHUNK
            && let Some((key, len)) = plain_get::read(&input[answered..])
            && lease.is_none_or(|lease| store.covers_gets(lease, session.database, &[key]))
        {
            keys[count] = key;
            count += 1;
            answered += len;
        }

        if count > 0 {
            session.service.traffic.requests.add(count);
            let recorder = &session.service.worker.recorder;
            let started = recorder.begin_gets(Protocol::Resp);
            run_gets(session, store, &keys[..count]);
            recorder
                .end_gets(Protocol::Resp, started, &keys[..count], || (session.database, session.client.entry.address));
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
    session.resume();
    session.refresh_store();
    let is_usual = !session.needs_slow_path
        && !session.should_close
        && session.queue.is_none()
        && !session.login.is_unauthenticated();
    session.store.filter(|store| is_usual && can_read_visible(session, store))
}

/// Works like [`store_for_plain_gets`] on a member that holds a lease, whether it leads or follows.
fn store_for_leased_gets<'s>(session: &mut Session<'s>) -> Option<&'s Store> {
    session.resume();
    // A proxied connection needs the request loop, which returns it to its follower.
    let is_usual = !session.has_unusual_state()
        && !session.is_no_touch
        && !session.should_close
        && !session.is_in_transaction()
        && !session.login.is_unauthenticated()
        && !session.is_proxied();
    let store = session.store.filter(|store| is_usual && store.is_visible(session.receipt.position))?;

    // The lease replaces the barrier. The request loop refreshes this flag.
    session.confirms = false;
    Some(store)
}

/// Returns the store if it is partitioned, and `input` starts with a simple GET that can use its fast path.
#[inline]
pub(crate) fn store_for_partitioned_gets<'s>(session: &mut Session<'s>, input: &[u8]) -> Option<&'s Store> {
    // `answer_plain_gets` has refreshed the session.
    let store = session.store.filter(|store| !store.has_keys())?;
    let is_usual = !session.has_unusual_state() && !session.should_close && session.queue.is_none();
    let is_skipped = session.gets_to_skip > 0;
    session.gets_to_skip = session.gets_to_skip.saturating_sub(1);
    (is_usual && !is_skipped && plain_get::read(input).is_some()).then_some(store)
}

/// Like [`answer_plain_gets`], in a partitioned store. Stops at the first GETs that must be routed like other requests.
pub(crate) async fn answer_partitioned_gets(session: &mut Session<'_>, store: &Store, input: &[u8]) -> usize {
    let mut answered = 0;
    let mut keys = Vec::new();
    while !session.is_output_full() && answered < ANSWERED_BYTES_MAX {
        let mut end = answered;
        keys.clear();
        let get_bytes = IN_FLIGHT_COPIES * usize::from(session.value_bytes_max);
        while keys.len() < GETS_MAX
            && keys.len() * get_bytes < session.turn_bytes
            && let Some((key, len)) = plain_get::read(&input[end..])
        {
            keys.push(key);
            end += len;
        }

        // If another request follows, the GETs share its batch, instead of taking a round trip of their own.
        let rest = &input[end..];
        if keys.is_empty() || rest.ends_with(b"\r\n") && plain_get::read(rest).is_none() {
            break;
        }

        // The values of all waiting clients can arrive at once, so they are charged in advance.
        session.settle();
        let mut in_flight = session.account().map(|account| account.charge_for_data());
        if let Some(charge) = &mut in_flight {
            charge.set(keys.len() * get_bytes);
        }

        let started = Instant::now();
        let get = async |session: &mut Session<'_>| {
            store.get_in_partitions(&session.login.principal, session.database, &keys, session.receipt.reads).await
        };
        let Some(values) = session.wait(get).await else {
            session.gets_started = Some(started);
            session.gets_to_skip = SKIPS;
            break;
        };
        let longest_bytes = values.iter().flatten().map(|value| value.len()).max().unwrap_or(0);
        session.value_bytes_max = longest_bytes.max(usize::from(session.value_bytes_max) / 2).min(SMALL_BYTES) as u16;
        for value in values {
            match value {
                Some(value) => session.output.value(&value),
                None => session.output.null(),
            }
        }

        // These GETs can wait for another node, so all of them are timed.
        session.service.worker.recorder.record(&Finished {
            operation: RequestLabel::of_command(Some(kvd_redis::GET)),
            count: keys.len(),
            duration: started.elapsed(),
            client: session.client.entry.address,
            keys: Some(&|index, see: SeeKey<'_>| see(session.database, keys[index])),
        });
        session.service.traffic.requests.add(keys.len());
        session.last_command = Some(kvd_redis::GET);
        session.refresh_turn();
        answered = end;
    }

    session.record_activity();
    answered
}
