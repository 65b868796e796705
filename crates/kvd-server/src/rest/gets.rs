//! The REST fast path for plain GETs, which request only a value. Pipelined GETs are looked up in chunks, so that the
//! store can prefetch their records.

use std::io;
use std::rc::Rc;

use arrayvec::ArrayVec;
use kvd_cluster::Lease;
use kvd_engine::Found;
use kvd_rest::plain_get::{HeadWriter, Next, Value};
use kvd_rest::problem::Problem;
use kvd_rest::reads::Reads;
use kvd_store::{CLIENTS, Principal, SMALL_BYTES, Store};
use kvd_types::output::Output;
use kvd_types::{CollectionRef, Database, Key};

use super::held_gets::HeldGets;
use super::turn::Turn;
use crate::activity::Protocol;

/// The number of keys that are looked up together.
const CHUNK: usize = 16;

/// The kind of input that follows a chunk of GETs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NextInput {
    /// More plain GETs may follow.
    Any,
    /// No input, or input that is not a complete plain GET.
    Other,
    /// A GET that no lease covers, and that a follower can serve after it reaches the read index.
    Late,
    /// A GET that `dispatch` must proxy, or answer with an error.
    Refused,
}

/// The fields of [`Next::Get`].
type PlainGet<'a> = (Key<'a>, usize, Option<&'a [u8]>);

/// Parses the request at the start of `input`.
#[inline]
pub(super) fn read<'a>(turn: &Turn<'_>, input: &'a [u8]) -> Next<'a> {
    turn.service
        .worker
        .auth
        .read(|authenticator| turn.client.reader(authenticator.version).read(input, &authenticator.hosts))
}

/// Serves `first`, which is at the start of `input`, and the plain GETs after it. Returns their length, and what follows them.
/// All of `output` may then be sent.
pub(super) async fn serve<'a>(
    turn: &Turn<'_>,
    first: PlainGet<'a>,
    input: &'a [u8],
    output: &mut Output,
) -> io::Result<(usize, NextInput)> {
    let Turn { service, store, client, .. } = *turn;
    let mut first = Some(first);
    let mut answered = 0;
    let mut sent = 0;
    debug_assert!(output.is_empty() || !store.confirms_reads());

    let receipt = store.receipt(service.server.reads);
    let mut lease = store.lease(service.server.reads);
    let mut is_newest = lease.is_some();
    let is_confirmed = async |output: &Output| {
        let _charge = turn.charge(output, 0);
        store.barrier(receipt).await.is_ok()
    };
    let catch_up = async |output: &Output| {
        let _charge = turn.charge(output, 0);
        if service.server.reads == Reads::Lease {
            store.count_lease_reads(1, false);
        }
        store.wait_read_index().await
    };
    let mut held = HeldGets::begin(store);

    let follows = loop {
        let (length, count, follows) = look_up(turn, &input[answered..], (is_newest, lease), &mut first, output);
        answered += length;
        held.add(count);
        match follows {
            NextInput::Any if output.len() < CLIENTS.turn_bytes() => {}
            // If leadership cannot be confirmed, leave the requests to `dispatch`.
            NextInput::Any if !is_newest && store.confirms_reads() && !is_confirmed(output).await => {
                break NextInput::Refused;
            }
            NextInput::Any => {
                held.record(&service.worker, service.get_label, client, &input[sent..answered]);
                turn.send(output).await?;
                sent = answered;
                held = HeldGets::begin(store);
            }
            // The lease does not cover the next keys, or the leadership has just ended. The buffered responses go first.
            NextInput::Late if answered > 0 => break NextInput::Other,
            NextInput::Late if lease.take().is_some() => is_newest = false,
            NextInput::Late => match catch_up(output).await {
                Ok(true) => is_newest = true,
                failed => {
                    client.is_late.set(failed.is_err());
                    held.pass_on(client);
                    break NextInput::Refused;
                }
            },
            NextInput::Other | NextInput::Refused => break follows,
        }
    };

    if answered > sent && !is_newest && store.confirms_reads() && !is_confirmed(output).await {
        output.truncate(0);
        held.pass_on(client);
        return Ok((sent, NextInput::Refused));
    }

    held.record(&service.worker, service.get_label, client, &input[sent..answered]);
    Ok((answered, follows))
}

/// Serves one chunk of plain GETs. `is_newest` says that they need no barrier, or with a lease only those that it covers.
/// Returns the numbers of bytes and requests consumed, and the kind of input that follows.
fn look_up<'a>(
    turn: &Turn<'_>,
    input: &'a [u8],
    (is_newest, lease): (bool, Option<Lease<'_>>),
    first: &mut Option<PlainGet<'a>>,
    output: &mut Output,
) -> (usize, usize, NextInput) {
    let Turn { service, store, client, .. } = *turn;
    let auth = &service.worker.auth;
    if !is_newest && store.is_follower() && !service.server.reads.is_local() {
        // An unauthenticated client must not cause work on other members.
        let may_ask = client.is_authenticated() || !auth.requires_auth();
        return (0, 0, if may_ask { NextInput::Late } else { NextInput::Refused });
    }

    let count_max = if CLIENTS.turn_bytes() == SMALL_BYTES { 1 } else { CHUNK };
    let mut keys = ArrayVec::<Key<'_>, CHUNK>::new();
    let mut length = 0;
    let mut chunk_principal: Option<Rc<Principal>> = None;
    let follows = auth.read(|authenticator| {
        let mut reader = client.reader(authenticator.version);
        while length < input.len() {
            if keys.len() == count_max {
                return NextInput::Any;
            }

            let (key, bytes, authorization) = match first.take() {
                Some(first) => first,
                None => match reader.read(&input[length..], &authenticator.hosts) {
                    Next::Get(key, bytes, authorization) => (key, bytes, authorization),
                    Next::Other(_) => break,
                },
            };
            if authenticator.requires_auth() {
                match client.identify(authenticator, authorization, client.timer.now()) {
                    // A chunk has a single identity, but a proxy may send requests of several clients on one
                    // connection.
                    Ok(principal) if chunk_principal.as_ref().is_none_or(|before| Rc::ptr_eq(before, &principal)) => {
                        client.timer.set_authenticated();
                        chunk_principal = Some(principal);
                    }
                    Ok(_) => return NextInput::Any,
                    Err(_) => return NextInput::Refused,
                }
            }
            keys.push(key);
            length += bytes;
        }
        NextInput::Other
    });

    if let Some(lease) = lease
        && !store.covers_gets(lease, Database::ZERO, &keys.iter().map(Key::as_bytes).collect::<ArrayVec<_, CHUNK>>())
    {
        return (0, 0, NextInput::Late);
    }

    let principal = chunk_principal.as_deref().unwrap_or(&client.anyone);
    if !keys.is_empty() && !answer_keys(turn, principal, &keys, output) {
        return (0, 0, NextInput::Refused);
    }
    (length, keys.len(), follows)
}

/// Writes the responses for these keys. Returns false without writing if the client may not read them.
fn answer_keys(turn: &Turn<'_>, principal: &Principal, keys: &[Key<'_>], output: &mut Output) -> bool {
    let Turn { service, store, client, .. } = *turn;
    let mut bytes: [&[u8]; CHUNK] = [&[]; CHUNK];
    for (slot, key) in bytes.iter_mut().zip(keys) {
        *slot = key.as_bytes();
    }
    let bytes = &bytes[..keys.len()];

    // Read the revision before looking up the keys, so that a watch from this revision reports a missing key if it
    // is created later.
    let missing_at = store.revision();
    // In a cluster, the responses may still have to wait, so `HeldGets` records the requests.
    let recorder = (!store.confirms_reads()).then_some(&service.worker.recorder);
    let started = recorder.and_then(|recorder| recorder.begin_gets(Protocol::Http));
    let is_answered = service.heads.see(store, client.timer.now(), |heads| {
        let looked_up = store.get_many(principal, Database::ZERO, bytes, |found| match found {
            Some(found) => match found.collection() {
                None => answer_value(store, found, heads, output),
                Some(collection) => answer_collection(turn, found, collection, heads, output),
            },
            None => heads.missing(missing_at, &service.worker.next_problem_id(), output),
        });
        looked_up.is_ok()
    });

    if is_answered && let Some(recorder) = recorder {
        recorder.end_gets(Protocol::Http, started, bytes, || (Database::ZERO, client.info.address));
    }
    is_answered
}

/// Answers with a paged string, or with the error for any other collection.
#[cold]
fn answer_collection(
    turn: &Turn<'_>,
    found: Found<'_>,
    collection: CollectionRef<'_>,
    heads: &HeadWriter,
    output: &mut Output,
) {
    let Some(len) = found.value_ref().string_len() else {
        let request_id = turn.service.worker.next_problem_id();
        return heads.failed_get(&Problem::not_a_string(collection.kind()), &request_id, output);
    };
    write_head(turn.store, found, len, heads, output);
    output.share_pages(&collection.to_collection(), 0..collection.len());
}

#[inline(always)]
fn write_head(store: &Store, found: Found<'_>, len: usize, heads: &HeadWriter, output: &mut Output) {
    let value = Value {
        revision: found.revision(),
        len,
        ttl_ms: found.expiry().map(|expiry| store.now().left_ms(expiry)),
        content_type: found.content_type(),
    };
    heads.value(&value, output);
}

fn answer_value(store: &Store, found: Found<'_>, heads: &HeadWriter, output: &mut Output) {
    write_head(store, found, found.value().len(), heads, output);
    match found.shared_value() {
        Some(shared) if shared.len() >= kvd_types::LARGE_BYTES => output.share(shared.clone()),
        _ => output.extend(found.value()),
    }
}
