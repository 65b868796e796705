//! Implements openraft's storage traits for the log.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};

use kvd_types::Revision;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::inbox::Command;
use super::{Log, READ_BYTES, ended};
use crate::protocol::control::{LogPosition, WireVote, to_bytes};
use crate::protocol::entry::to_log;
use crate::protocol::types::{Entry, LogId, Types, Vote};

pub(super) fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<Types> for Log {
    /// Returns entries with a placeholder for each proposal. `outline` explains why.
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (start, end) = bounds(&range);
        let state = self.state();
        Ok(state.outline.entries(state.existing(start, end)))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.state().hard_state.vote.map(Vote::from))
    }

    /// Returns the last entry of each term. openraft calls this only at startup.
    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> io::Result<Vec<LogId>> {
        let first = range.start().index();
        let last = range.end();
        let state = self.state();
        let ends = state.outline.term_ends().filter(|end| first <= end.index && end.index < last.index());
        Ok(ends.map(LogId::from).chain([*last]).collect())
    }

    /// Returns whole entries, up to about `READ_BYTES`. openraft uses only this method for replication.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        if start >= end {
            return Ok(Vec::new());
        }
        let entries = self.read(start, end, READ_BYTES);

        // A replication task that is about to end can ask for purged entries. Later entries would leave a gap in the follower's
        // log, and an error would stop Raft. Without entries, openraft sends a heartbeat.
        if start <= self.purged() { Ok(Vec::new()) } else { entries }
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.state();
        let last_purged_log_id = state.purged.map(LogId::from);
        let last_log_id = state.last.map(LogId::from);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.save(|hard_state| hard_state.vote = Some(WireVote::from(vote))).await.map_err(|_| ended())?
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.state();
        state.hard_state.committed = committed.as_ref().map(LogPosition::from);
        self.send(Command::StageHardState(to_bytes(&state.hard_state).into()));
        self.save_commit_index_when_idle(&mut state);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let state = self.state();
        let is_in_log = |committed: &LogPosition| state.last.is_some_and(|last| committed.index <= last.index);
        Ok(state.hard_state.committed.filter(is_in_log).map(LogId::from))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let reservation = |entry: &Entry| match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.note_appended(),
            _ => None,
        };
        let appended: Vec<Entry> = entries.into_iter().collect();
        let entries: Vec<_> = appended.iter().map(|entry| (to_log(entry), reservation(entry))).collect();

        let mut state = self.state();
        state.has_rejected_entry = false;
        for entry in &appended {
            state.outline.push(entry);
        }
        for (entry, _) in &entries {
            state.newest_bytes += entry.encoded.memory_bytes();
            state.last = Some(LogPosition { term: entry.term.into(), index: entry.index.0 });
            state.newest.push_back(entry.clone());
        }
        self.send(Command::Append { entries, done: callback });
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let (done, truncated) = oneshot::channel();
        {
            let mut state = self.state();
            let after = last_log_id.as_ref().map(LogPosition::from);
            let end = state.last.map_or(0, |last| last.index);
            let last = after.map_or(0, |after| after.index);
            if last >= end {
                return Ok(());
            }

            state.last = after;
            state.outline.truncate_after(last);
            while let Some(newest) = state.newest.pop_back_if(|newest| newest.index.0 > last) {
                state.newest_bytes -= newest.encoded.memory_bytes();
            }
            state.durable = state.durable.min(last);
            self.send(Command::Truncate { after: Revision(last), done });
        }

        let truncated = truncated.await.map_err(|_| ended())?;
        // The read-ahead buffer may have been filled with the truncated entries in the meantime.
        self.0.older.forget();
        truncated
    }

    /// Forgets the entries up to `log_id`. `compaction` removes their files.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let purged = LogPosition::from(&log_id);
        let mut state = self.state();
        state.purged = Some(purged);
        state.outline.purge(purged.index);
        if state.last.is_none_or(|last| last.index < purged.index) {
            state.last = state.purged;
        }
        while state.newest.front().is_some_and(|oldest| oldest.index.0 <= purged.index.min(state.durable)) {
            state.drop_oldest();
        }
        Ok(())
    }
}
