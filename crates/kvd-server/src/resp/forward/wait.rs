//! WAIT with partitions. The node asks the leader of each partition that the client has written to, and replies with the lowest
//! count.

use futures_util::future::try_join_all;
use kvd_redis::Wait;
use kvd_resp::answers;
use kvd_resp::error::RespError;
use kvd_resp::parse::Requests;
use kvd_store::{Access, Group};

use super::keyspace::UNKNOWN_FORMAT;
use super::parts::{Part, store_of};
use crate::resp::commands::wait::{Deadline, reply_if_done};
use crate::resp::session::Session;
use crate::resp::session::blocked::Blocked;

pub(crate) fn wait<'s>(session: &Session<'s>, wait: Wait) -> Blocked<'s> {
    // Query all partitions for a proxied connection, because the client may have written through its original node before
    // proxying began.
    let asks_all = session.written.contains(&None) || session.written.is_empty() || session.is_proxied();
    let all = 0..store_of(session).partitions().map_or(0, |partitions| partitions.count());
    let lagging = all.filter(|partition| asks_all || session.written.contains(&Some(*partition))).collect();
    round(session, lagging, usize::MAX, wait.replicas, Deadline::of(wait))
}

/// Sends a short WAIT to each lagging partition. A long WAIT would delay a transfer of that partition's leadership.
/// `lowest` is the lowest count of the partitions that have finished.
fn round<'s>(
    session: &Session<'s>,
    lagging: Vec<u16>,
    lowest: usize,
    wanted: usize,
    deadline: Deadline,
) -> Blocked<'s> {
    let service = session.service;
    let store = store_of(session);
    let mut requests = Requests::default();
    let arguments = ["wait".to_owned(), wanted.to_string(), deadline.next_interval().as_millis().max(1).to_string()];
    let request = requests.only(&arguments.each_ref().map(String::as_bytes));
    let parts: Vec<_> = lagging
        .iter()
        .map(|partition| Part::of(session, Group::Partition(*partition), &request, &Access::Connection))
        .collect();

    let count = async move |mut part: Part<'static>| {
        let count = answers::integer(&part.answer(service, store).await?).and_then(|count| usize::try_from(count).ok());
        count.ok_or(RespError::from(UNKNOWN_FORMAT))
    };
    let counting = async move { try_join_all(parts.into_iter().map(&count)).await };

    Blocked::new(counting, move |session, counts| {
        let counts = counts.inspect_err(|error| session.write_error(error)).ok()?;
        if reply_if_done(session, counts.iter().copied().fold(lowest, usize::min), wanted, deadline) {
            return None;
        }

        let lowest = counts.iter().copied().filter(|count| *count >= wanted).fold(lowest, usize::min);
        let lagging =
            lagging.into_iter().zip(counts).filter(|(_, count)| *count < wanted).map(|(partition, _)| partition);
        Some(round(session, lagging.collect(), lowest, wanted, deadline))
    })
}
