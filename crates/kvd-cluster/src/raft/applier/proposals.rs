//! Turns the leader's new commits into Raft entries.

use kvd_engine::Batch;
use kvd_failpoints::failpoint;
use minicbor::bytes::ByteVec;

use super::{LeaderState, LogApplier, State};
use crate::protocol::control::{ControlEntry, RaftBatch};
use crate::protocol::types::Proposal;

/// The size in bytes above which a batch is split into several log entries.
const ENTRY_BYTES: usize = 1 << 20;

/// No further batch is proposed, and no further append is sent to a follower, while this many bytes are in flight.
pub(crate) const BYTES_IN_FLIGHT_MAX: usize = 1 << 20;

/// The commits of one batch in flight.
pub(super) struct SealedGroup {
    pub(super) commits: Vec<Batch>,
    /// The revision of the last commit.
    pub(super) last: u64,
    bytes: usize,
}

impl LogApplier {
    /// Returns whether a batch may follow those in flight. A transfer of the leadership waits for all of them, because only an
    /// entry that goes alone can lower the time grant.
    pub(crate) fn may_overlap(&self) -> bool {
        let has_room = |leader: &LeaderState| {
            let bytes: usize = leader.in_flight.iter().map(|group| group.bytes).sum();
            bytes < BYTES_IN_FLIGHT_MAX || failpoint!(BytesInFlightUnbounded)
        };
        self.state().leader.as_ref().is_some_and(has_room) && !self.time.is_frozen()
    }

    /// Collects the commits made since the previous batch into proposals. `is_alone` says that all earlier batches are committed.
    /// Returns `None` on a follower or if there is nothing to replicate.
    pub(crate) fn next_batch(&self, is_alone: bool) -> Option<Vec<Proposal>> {
        let mut state = self.state();
        let State { leader, revision, .. } = &mut *state;
        let leader = leader.as_mut()?;

        let (last, mut batches) = self.engine.seal_overlapping();
        if batches.is_empty() && !self.time.needs_entry() {
            return None;
        }

        // A follower's time must not pass an expiry that a later commit extends. Only the last entry therefore advances it.
        let now_ms = self.engine.sealed_at().wall_ms();
        let proposed_ms = std::mem::replace(&mut leader.proposed_ms, now_ms);
        let proposed_ms = if failpoint!(SplitEntriesAtReaderTime) { 0 } else { proposed_ms };
        let earlier_ms = proposed_ms.max(self.engine.readers_now().wall_ms());
        let until_ms = self.time.propose(is_alone)?;

        let previous = leader.in_flight.back().filter(|_| !failpoint!(BatchAfterApplied));
        let previous_last = previous.map_or(*revision, |group| group.last);
        let leadership_id = leader.leadership_id;
        let mut header = RaftBatch { leadership_id, first: previous_last + 1, last: previous_last, now_ms, until_ms };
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
            header.now_ms = if remaining.is_empty() { now_ms } else { earlier_ms };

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

        failpoint!(VisibleBeforeQuorum, self.engine.publish_committed(std::mem::take(&mut batches)));
        if last.0 > previous_last {
            let bytes = proposals.iter().map(|proposal| proposal.encoded.size().bytes()).sum();
            leader.in_flight.push_back(SealedGroup { commits: batches, last: last.0, bytes });
        }
        Some(proposals)
    }
}

#[cfg(test)]
mod tests;
