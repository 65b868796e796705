//! Scans and counts over all partitions. Each partition is read at a different time, so the merged result is not a
//! consistent snapshot.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use kvd_resp::answers;
use kvd_resp::commands::{CommandSpec, Scan};
use kvd_resp::error::{RespError, refusal};
use kvd_resp::parse::{Request, Requests};
use kvd_types::Error;

use super::parts::Part;
use crate::server::partitions::Group;
use crate::server::resp::Session;
use crate::server::resp::connection::Connection;
use crate::server::resp::cursors;

/// The maximum number of partitions that are queried concurrently. It bounds the memory used by responses.
const AT_ONCE: usize = 16;

/// The maximum RESP framing overhead of one key or value, in bytes.
const FRAME_BYTES: usize = 16;

pub(super) const UNKNOWN_FORMAT: &str = "ERR a partition returned a response format that this version of kvd does not \
     support";

/// Sends all parts, and returns their responses in order.
pub(super) fn ask_all(session: &Session, parts: Vec<Part>) -> impl Stream<Item = Result<Bytes, RespError>> + Unpin {
    stream::iter(parts).map(move |mut part| async move { part.answer(session).await }).buffered(AT_ONCE)
}

impl Connection<'_> {
    /// Creates a part with the same request for each of these partitions.
    pub(super) fn parts(
        &self,
        partitions: impl IntoIterator<Item = u16>,
        record: &CommandSpec,
        request: &Request<'_>,
    ) -> Vec<Part> {
        partitions.into_iter().map(|partition| self.part(Group::Partition(partition), record, request)).collect()
    }

    /// Splits a request whose arguments are all keys into one part per partition.
    pub(super) fn split(&self, record: &CommandSpec, request: &Request<'_>) -> BTreeMap<u16, Part> {
        let (partitions, mut asked) = (self.router().node().partitions, BTreeMap::new());
        for key in request.from(1) {
            asked.entry(partitions.of(key)).or_insert_with(|| vec![request.get(0)]).push(key);
        }
        let part = |(partition, words): (u16, Vec<&[u8]>)| {
            (partition, self.part(Group::Partition(partition), record, &Requests::default().only(&words)))
        };
        asked.into_iter().map(part).collect()
    }

    /// Writes the sum of the parts' integer responses.
    pub(super) async fn add_up(&mut self, parts: Vec<Part>) -> Result<(), RespError> {
        let (mut all, mut sum) = (ask_all(self.session, parts), 0);
        while let Some(answer) = all.next().await {
            sum += answers::integer(&answer?).ok_or(UNKNOWN_FORMAT)?;
        }
        self.output.integer(sum);
        Ok(())
    }

    /// Collects the parts' array responses. Returns each array's encoded elements, and the total element count.
    pub(super) async fn gather(&self, parts: Vec<Part>) -> Result<(Vec<Bytes>, usize), RespError> {
        let (mut all, mut arrays, mut count, mut bytes) = (ask_all(self.session, parts), Vec::new(), 0, 0);
        while let Some(answer) = all.next().await {
            let mut array = answer?;
            count += answers::open(&mut array).ok_or(UNKNOWN_FORMAT)?;
            bytes += array.len();
            let is_within = self.session.shared.limits.check_batch_bytes(bytes.saturating_sub(count * FRAME_BYTES));
            is_within.map_err(|over| refusal(&Error::LimitExceeded(over)))?;
            arrays.push(array);
        }
        Ok((arrays, count))
    }

    /// Executes DBSIZE.
    pub(super) async fn count_all(&mut self, record: &CommandSpec, request: &Request<'_>) -> Result<(), RespError> {
        self.add_up(self.parts(self.covered(), record, request)).await
    }

    /// Executes KEYS.
    pub(super) async fn all_keys(&mut self, record: &CommandSpec, request: &Request<'_>) -> Result<(), RespError> {
        let (arrays, count) = self.gather(self.parts(self.covered(), record, request)).await?;
        self.output.array(count);
        arrays.into_iter().for_each(|array| self.pass(array));
        Ok(())
    }

    /// Executes RANDOMKEY.
    pub(super) async fn any_key(&mut self, record: &CommandSpec, request: &Request<'_>) -> Result<(), RespError> {
        let random = getrandom::u32().map_err(|error| {
            format!(
                "ERR cannot get random numbers from the operating \
             system: {error}"
            )
        })?;
        let mut partitions = self.covered();
        let first = random as usize % partitions.len().max(1);
        partitions.rotate_left(first);
        for partition in partitions {
            let answer = self.part(Group::Partition(partition), record, request).answer(self.session).await?;
            if answers::bulk(&answer).is_some() {
                self.pass(answer);
                return Ok(());
            }
        }
        self.output.null();
        Ok(())
    }

    /// Executes SCAN. It continues into the next partitions until it has enough keys, so that a small store needs few
    /// calls.
    pub(super) async fn scan_all(
        &mut self,
        record: &CommandSpec,
        request: &Request<'_>,
        scan: &Scan<'_>,
    ) -> Result<(), RespError> {
        let (first, place) = cursors::split(scan.cursor);
        if first >= self.router().node().partitions.count() {
            return Err("ERR invalid cursor".into());
        }
        let (mut pages, mut count, mut next) = (Vec::new(), 0, 0);
        for partition in self.covered().into_iter().filter(|partition| *partition >= first) {
            let is_full = pages.iter().map(Bytes::len).sum::<usize>() >= super::OUTPUT_BYTES_MAX;
            if count >= scan.count || is_full {
                next = cursors::join(partition, 0);
                break;
            }
            let cursor = if partition == first { place } else { 0 }.to_string();
            let arguments: Vec<_> = [request.get(0), cursor.as_bytes()].into_iter().chain(request.from(2)).collect();
            let mut part = self.part(Group::Partition(partition), record, &Requests::default().only(&arguments));
            let (cursor, keys, page) = read_page(part.answer(self.session).await?).ok_or(UNKNOWN_FORMAT)?;
            count += keys;
            pages.push(page);
            if cursor != 0 {
                next = cursors::join(partition, cursor);
                break;
            }
        }
        self.output.array(2);
        self.output.bulk(next.to_string().as_bytes());
        self.output.array(count);
        pages.into_iter().for_each(|page| self.pass(page));
        Ok(())
    }
}

/// Parses a SCAN response into its cursor, its key count and the encoded keys.
fn read_page(mut answer: Bytes) -> Option<(u64, usize, Bytes)> {
    answers::open(&mut answer)?;
    let cursor = str::from_utf8(answers::bulk(&answers::take(&mut answer))?).ok()?.parse().ok()?;
    Some((cursor, answers::open(&mut answer)?, answer))
}
