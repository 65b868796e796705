//! Multi-key reads and flushes during a rolling upgrade, while some node does not support prepared locks. Each
//! partition executes its part independently, so these commands are not atomic.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::StreamExt as _;
use kvd_resp::answers;
use kvd_resp::commands::{CommandSpec, Commands, Plan};
use kvd_resp::error::{RespError, refusal};
use kvd_resp::parse::Request;
use kvd_types::Error;

use super::keyspace::ask_all;
use crate::server::resp::connection::Connection;

/// Returns whether a command reads each of its keys independently.
pub(super) fn is_merged(record: &CommandSpec) -> bool {
    matches!(record.name, "mget" | "exists" | "touch")
}

impl Connection<'_> {
    /// Executes MGET, EXISTS or TOUCH on each partition and merges the results.
    pub(super) async fn merge(
        &mut self,
        record: &CommandSpec,
        request: &Request<'_>,
        plan: &Plan<'_>,
    ) -> Result<(), RespError> {
        if let Plan::Data(Commands::One(command), _) = plan {
            self.session.shared.resp_limits.check(command).map_err(|over| refusal(&Error::LimitExceeded(over)))?;
        }
        let partitions = self.router().node().partitions;
        let (asked, parts): (Vec<u16>, _) = self.split(record, request).into_iter().unzip();
        if record.name != "mget" {
            return self.add_up(parts).await;
        }
        let (arrays, count) = self.gather(parts).await?;
        let mut arrays: BTreeMap<u16, Bytes> = asked.into_iter().zip(arrays).collect();
        self.output.array(count);
        for key in request.from(1) {
            self.pass(answers::take(arrays.get_mut(&partitions.of(key)).expect("every key's partition was queried")));
        }
        Ok(())
    }

    /// Executes FLUSHDB or FLUSHALL on each partition independently.
    pub(super) async fn flush_each(&mut self, record: &CommandSpec, request: &Request<'_>) -> Result<(), RespError> {
        let count = self.router().node().partitions.count();
        let all: Vec<_> = ask_all(self.session, self.parts(0..count, record, request)).collect().await;
        let failed: Vec<_> =
            all.iter().enumerate().filter_map(|(one, answer)| Some((one, answer.as_ref().err()?))).collect();
        let Some((first, why)) = failed.first() else {
            self.ok();
            return Ok(());
        };
        let (name, flushed) = (record.name.to_ascii_uppercase(), all.len() - failed.len());
        Err(format!(
            "ERR {name} flushed only {flushed} of {count} partitions; send it again. Partition {first} failed: {why}"
        )
        .into())
    }
}
