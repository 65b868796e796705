//! WAIT with partitions. The node asks the leader of each partition that the connection has written to, and replies with the
//! lowest count.

use std::collections::BTreeSet;
use std::io;

use futures_util::future::try_join_all;
use kvd_resp::answers;
use kvd_resp::commands::{CommandSpec, Wait};
use kvd_resp::error::RespError;
use kvd_resp::parse::Requests;

use super::keyspace::UNKNOWN_FORMAT;
use super::placement::Placement;
use crate::server::resp::connection::Connection;
use crate::server::resp::wait::Deadline;

/// The partitions that a connection may have written to.
#[derive(Default)]
pub(in crate::server::resp) struct Written {
    partitions: BTreeSet<u16>,
    /// Whether any write was not limited to one partition.
    is_anywhere: bool,
}

impl Written {
    pub(super) fn add(&mut self, place: Placement) {
        match place {
            Placement::One { partition, .. } => self.partitions.extend([partition]),
            Placement::Nowhere | Placement::Several => self.is_anywhere = true,
        }
    }
}

impl Connection<'_> {
    /// Executes WAIT across partitions. The outer error is an I/O failure, and the inner error is the reply if a
    /// partition could not be queried.
    pub(super) async fn wait_routed(&mut self, record: &CommandSpec, wait: Wait) -> io::Result<Result<(), RespError>> {
        let deadline = Deadline::of(wait);
        self.send().await?;
        // Query all partitions for a proxied connection, because the client may have written through its original node
        // before proxying began.
        let asks_all = self.written.is_anywhere || self.written.partitions.is_empty() || self.is_forwarded;
        let all = 0..self.router().node().partitions.count();
        let mut lagging: Vec<_> = all.filter(|one| asks_all || self.written.partitions.contains(one)).collect();
        let mut lowest_finished = usize::MAX;
        loop {
            let counts = match self.count_followers(record, &lagging, wait.replicas, deadline).await {
                Ok(counts) => counts,
                Err(refusal) => return Ok(Err(refusal)),
            };
            let lowest = counts.iter().copied().fold(lowest_finished, usize::min);
            if lowest >= wait.replicas || !self.keeps_waiting(deadline).await? {
                self.output.count(lowest);
                return Ok(Ok(()));
            }
            lowest_finished =
                counts.iter().copied().filter(|count| *count >= wait.replicas).fold(lowest_finished, usize::min);
            lagging = lagging
                .into_iter()
                .zip(counts)
                .filter(|(_, count)| *count < wait.replicas)
                .map(|(one, _)| one)
                .collect();
        }
    }

    /// Sends a short WAIT to each partition. A long WAIT would delay a transfer of that partition's leadership.
    async fn count_followers(
        &self,
        record: &CommandSpec,
        partitions: &[u16],
        wanted: usize,
        deadline: Deadline,
    ) -> Result<Vec<usize>, RespError> {
        let (wanted, timeout_ms) = (wanted.to_string(), deadline.next_interval().as_millis().max(1).to_string());
        let mut requests = Requests::default();
        let request = requests.only(&[b"wait", wanted.as_bytes(), timeout_ms.as_bytes()]);
        let mut parts = self.parts(partitions.iter().copied(), record, &request);
        let replies = try_join_all(parts.iter_mut().map(|part| part.answer(self.session))).await?;
        let count = |reply: &[u8]| answers::integer(reply)?.try_into().ok();
        replies.iter().map(|reply| count(reply).ok_or(UNKNOWN_FORMAT.into())).collect()
    }
}
