//! Scans and counts over all partitions. Each partition is read at a different time, so the merged result is not a consistent
//! snapshot.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvd_redis::{Action, Scan};
use kvd_resp::answers;
use kvd_resp::error::RespError;
use kvd_resp::parse::{Request, Requests};
use kvd_store::{Access, Group, TURN_BYTES_MAX};
use std::hash::{BuildHasher as _, RandomState};

use super::layout;
use super::parts::{Part, pass, store_of};
use crate::resp::access::access_of_action;
use crate::resp::cursors;
use crate::resp::pages::FRAME_BYTES;
use crate::resp::session::Session;

/// The maximum number of partitions that are queried concurrently. It bounds the memory used by responses.
const AT_ONCE: usize = 16;

pub(crate) const UNKNOWN_FORMAT: &str =
    "ERR a partition returned a response format that this version of kvd does not support";

/// Executes DBSIZE, KEYS, RANDOMKEY or SCAN.
pub(crate) async fn merge(
    session: &mut Session<'_>,
    request: &Request<'_>,
    action: &Action<'_>,
) -> Result<(), RespError> {
    let service = session.service;
    let store = store_of(session);
    let access = access_of_action(action, session.database);
    let mut partitions = layout::covered(session);
    if let Action::Scan(scan) = action {
        return scan_all(session, partitions, request, scan).await;
    }

    let is_random = *action == Action::RandomKey;
    if is_random {
        let random = RandomState::new().hash_one(());
        let first = random as usize % partitions.len().max(1);
        partitions.rotate_left(first);
    }

    let parts: Vec<_> = partitions
        .into_iter()
        .map(|partition| Part::of(session, Group::Partition(partition), request, &access))
        .collect();
    let queries = stream::iter(parts).map(|mut part| async move { part.answer(service, store).await });
    let mut responses = queries.buffered(if is_random { 1 } else { AT_ONCE });

    let mut arrays = Vec::new();
    let mut count = 0;
    let mut bytes = 0;
    while let Some(mut answer) = responses.next().await.transpose()? {
        match action {
            Action::DbSize => count += answers::integer(&answer).ok_or(UNKNOWN_FORMAT)? as usize,
            Action::RandomKey if answers::bulk(&answer).is_none() => {}
            Action::RandomKey => {
                pass(session, answer);
                return Ok(());
            }
            _ => {
                count += answers::open(&mut answer).ok_or(UNKNOWN_FORMAT)?;
                bytes += answer.len();
                let limits = &session.server.config.limits;
                limits
                    .check_reply_bytes(bytes.saturating_sub(count * FRAME_BYTES))
                    .map_err(|exceeded| session.error(exceeded))?;
                arrays.push(answer);
            }
        }
    }

    match action {
        Action::DbSize => session.output.count(count),
        Action::RandomKey => session.output.null(),
        _ => session.output.array(count),
    }
    for array in arrays {
        pass(session, array);
    }
    Ok(())
}

/// Executes SCAN. It continues into the next partitions until it has enough keys, so that a small store needs few calls.
async fn scan_all(
    session: &mut Session<'_>,
    partitions: Vec<u16>,
    request: &Request<'_>,
    scan: &Scan<'_>,
) -> Result<(), RespError> {
    let store = store_of(session);
    let (first, first_cursor) = cursors::split(scan.cursor);
    if store.partitions().is_none_or(|all| first >= all.count()) {
        return Err("ERR invalid cursor".into());
    }

    let mut pages = Vec::new();
    let mut count = 0;
    let mut next = 0;
    for partition in partitions.into_iter().filter(|partition| *partition >= first) {
        if count >= scan.count || pages.iter().map(Bytes::len).sum::<usize>() >= TURN_BYTES_MAX {
            next = cursors::join(partition, 0);
            break;
        }

        let cursor = if partition == first { first_cursor } else { 0 }.to_string();
        let arguments: Vec<_> = [request.get(0), cursor.as_bytes()].into_iter().chain(request.from(2)).collect();
        let access = Access::Scan(session.database, b"");
        let mut part = Part::of(session, Group::Partition(partition), &Requests::default().only(&arguments), &access);
        let (cursor, keys, page) = read_page(part.answer(session.service, store).await?).ok_or(UNKNOWN_FORMAT)?;

        count += keys;
        pages.push(page);
        if cursor != 0 {
            next = cursors::join(partition, cursor);
            break;
        }
    }

    session.output.array(2);
    session.output.bulk(next.to_string().as_bytes());
    session.output.array(count);
    for page in pages {
        pass(session, page);
    }
    Ok(())
}

/// Parses a SCAN response into its cursor, its key count and the encoded keys.
fn read_page(mut answer: Bytes) -> Option<(u64, usize, Bytes)> {
    answers::open(&mut answer)?;
    let cursor = str::from_utf8(answers::bulk(&answers::take(&mut answer))?).ok()?.parse().ok()?;
    Some((cursor, answers::open(&mut answer)?, answer))
}
