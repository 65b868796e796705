//! Multi-gets and deletions during a rolling upgrade, while some node does not support prepared locks. Each partition
//! executes its part independently, so these commands are not atomic.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use http::request::Parts;
use http::{Method, Response};
use kvd_atomic::LockSet;
use kvd_types::{Command, Error};
use kvd_wire::rest::body::{DeletePrefixAnswer, Format, GetItem, MultiGetAnswer, encode_request};
use kvd_wire::rest::partitions::Revisions;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::response::ResponseBuilder;

use super::forwarded::{AccessKind, Forwarded};
use crate::server::blocking;
use crate::server::execute::LONG_WORK_BYTES;
use crate::server::rest::Session;

/// The number of partitions that a multi-get reads concurrently. Each response can be as large as the limit for the
/// whole request.
const GETS_AT_ONCE: usize = 16;

impl Session {
    /// Executes a multi-get on each partition and merges the results.
    pub(super) async fn get_each(
        &self,
        command: Command<'static>,
        answer: ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        let Command::MultiGet { keys, require_all } = &command else {
            unreachable!(
                "expected a multi-get: \
             {command:?}"
            )
        };
        let mut places: BTreeMap<u16, Vec<usize>> = BTreeMap::new();
        for (index, key) in keys.iter().enumerate() {
            places.entry(self.partitions().of(key.as_bytes())).or_default().push(index);
        }
        let reads = self.reads_of(&answer, places.len())?;
        let get = async |(partition, indexes): (u16, Vec<usize>)| {
            let part = indexes.iter().map(|index| keys[*index].borrow()).collect();
            let part = encode_request(&Command::MultiGet { keys: part, require_all: false }, Format::Cbor);
            let part = part.expect("a multi-get is a batch");
            let url = format!("{}?db={}&read={reads}", part.path, keys[0].database());
            let request = Forwarded::own(Method::POST, url, part.body, AccessKind::of_read(reads));
            (partition, indexes, request.message::<MultiGetAnswer<'static>>(self.router(), partition).await)
        };
        let mut parts = stream::iter(places).map(get).buffer_unordered(GETS_AT_ONCE);
        let (mut found, mut revisions) = (vec![None; keys.len()], Revisions::default());
        let (mut values, mut bytes) = (0, 0);
        while let Some((partition, indexes, part)) = parts.next().await {
            let part = part?;
            revisions.0.insert(partition, part.revision);
            for (index, item) in indexes.into_iter().zip(part.items) {
                values += usize::from(item.found.is_some());
                bytes += item.found.as_ref().map_or(0, |found| found.value.len());
                found[index] = item.found;
            }
            self.shared.limits.check_answer(values, bytes)?;
        }
        if *require_all && values < keys.len() {
            let missing = (0..keys.len()).filter(|index| found[*index].is_none()).collect();
            return Err(answer.command_error(&command, Error::Missing { missing, total: keys.len() }));
        }
        let items = keys.iter().cloned().zip(found).map(|(key, found)| GetItem { key, found }).collect();
        let respond = move || answer.merged(&revisions, &MultiGetAnswer { revision: revisions.highest(), items });
        Ok(if bytes < LONG_WORK_BYTES { respond() } else { blocking::run(move |_| respond()).await? })
    }

    /// Executes an already authorized deletion on each of these partitions independently.
    pub(super) async fn delete_each(
        &self,
        head: &Parts,
        partitions: Range<u16>,
        answer: &ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        let delete = |partition| {
            Forwarded::of(head, Bytes::new(), AccessKind::Write, LockSet::Whole)
                .message::<DeletePrefixAnswer>(self.router(), partition)
        };
        let (mut deleted, mut revisions, mut failure) = (0, Revisions::default(), None);
        for (partition, part) in partitions.clone().zip(join_all(partitions.clone().map(delete)).await) {
            match part {
                Ok(part) => {
                    deleted += part.deleted;
                    revisions.0.insert(partition, part.revision);
                }
                Err(problem) => drop(failure.get_or_insert((partition, problem))),
            }
        }
        match failure {
            None => Ok(answer.merged(&revisions, &DeletePrefixAnswer { deleted, revision: revisions.highest() })),
            Some((_, problem)) if partitions.len() == 1 => Err(problem),
            Some((partition, problem)) => {
                let detail = format!(
                    "the deletion is partial: {} of {} partitions completed it and deleted {deleted} keys; send it \
                     again to finish. Partition {partition} failed: {}",
                    revisions.0.len(),
                    partitions.len(),
                    problem.detail()
                );
                // Do not return `no-leader`, because that code promises that nothing was changed.
                Err(if problem.is_no_leader() { Problem::outcome_unknown() } else { problem }.with_detail(detail))
            }
        }
    }
}
