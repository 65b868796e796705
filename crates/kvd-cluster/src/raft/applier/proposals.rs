//! Turns the leader's new commits into Raft entries.

use kvd_engine::Batch;
use kvd_failpoints::failpoint;
use minicbor::bytes::ByteVec;

use super::{LogApplier, State};
use crate::protocol::control::{ControlEntry, RaftBatch};
use crate::protocol::types::Proposal;

/// The size in bytes above which a batch is split into several log entries.
const ENTRY_BYTES: usize = 1 << 20;

impl LogApplier {
    /// Collects the commits made since the previous batch, which must be committed by now, into proposals. Returns
    /// `None` on a follower or if there is nothing to replicate.
    pub(crate) fn next_batch(&self) -> Option<Vec<Proposal>> {
        let mut state = self.state();
        let State { leader, revision, .. } = &mut *state;
        let leader = leader.as_mut()?;
        assert!(leader.sealed.is_empty(), "only one batch may be in flight");

        let (_, mut batches) = self.engine.seal();
        if batches.is_empty() && !self.time.needs_entry() {
            return None;
        }

        // A follower's time must not pass an expiry that a later commit extends. Only the last entry therefore advances it.
        let now_ms = self.engine.sealed_at().wall_ms();
        let visible_ms = self.engine.readers_now().wall_ms();
        let until_ms = self.time.propose()?;
        let mut header =
            RaftBatch { leadership_id: leader.leadership_id, first: *revision + 1, last: *revision, now_ms, until_ms };
        let mut proposals = Vec::new();
        let mut rest = &mut batches[..];

        loop {
            // Take as many commits as fit into one entry, and at least one.
            let mut bytes = 0;
            let fits = |batch: &&Batch| {
                let is_first = bytes == 0;
                bytes += batch.encoded().size().bytes() + batch.mark().map_or(0, <[u8]>::len);
                is_first || bytes <= ENTRY_BYTES
            };
            let count = rest.iter().take_while(fits).count();

            let (chunk, remaining) = rest.split_at_mut(count);
            header.last = header.first + count as u64 - 1;
            header.now_ms = if remaining.is_empty() { now_ms } else { visible_ms };

            let mut reservation = None;
            for next in chunk.iter_mut().filter_map(Batch::take_reservation) {
                match &mut reservation {
                    None => reservation = Some(next),
                    Some(reservation) => reservation.join(next),
                }
            }

            let marks: Vec<ByteVec> = chunk.iter().filter_map(|batch| Some(batch.mark()?.to_vec().into())).collect();
            let control =
                if marks.is_empty() { ControlEntry::Round(header) } else { ControlEntry::MarkedBatch(header, marks) };
            let encoded = control.entry(chunk.iter().map(|batch| (batch.revision, batch.encoded())));
            proposals.push(Proposal::new(encoded, reservation));

            header.first = header.last + 1;
            rest = remaining;
            if rest.is_empty() {
                break;
            }
        }

        leader.sealed = batches;
        failpoint!(VisibleBeforeQuorum, self.engine.publish_committed(std::mem::take(&mut leader.sealed)));
        Some(proposals)
    }
}
