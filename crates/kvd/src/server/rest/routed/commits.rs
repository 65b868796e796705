//! Long-polls one partition's commits for a watch. A replica keeps no state between polls, and all replicas have the
//! same commits, so any replica can serve the next poll.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use kvd_atomic::cbor::WireKey;
use kvd_cluster::Leader;
use kvd_engine::{Change, EffectCursor, Position};
use kvd_types::{Epoch, Etag, Revision};
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::watch::{CommitEncoder, Filter};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::preauthorized;
use super::wire::{RpcResult, unless_moved};
use crate::server::authorize::Permission;
use crate::server::blocking;
use crate::server::execute::LONG_WORK_BYTES;
use crate::server::outbound;
use crate::server::partitions::{Kind, Rpc, RpcTarget, Sessions};

/// How long a poll waits for commits. A stopping node may wait this long for the response.
const WAIT: Duration = Duration::from_secs(2);

/// The response size in bytes at which no more commits are added.
const ANSWER_BYTES: usize = 64 << 10;

/// The number of commits processed before yielding to other tasks.
const COMMITS_AT_ONCE: usize = 64;

/// Asks the leader for the latest revision.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Newest;

/// Asks a replica, or the node that has one, for the commits after a revision.
#[derive(Clone, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Commits {
    #[n(0)]
    pub(super) partition: u16,
    #[n(1)]
    pub(super) after: u64,
    #[n(2)]
    pub(super) key: WireKey,
    /// Whether `key` is a prefix rather than a single key.
    #[n(3)]
    pub(super) is_prefix: bool,
    /// Whether values are always encoded in base64.
    #[n(4)]
    pub(super) base64: bool,
    /// Whether to wait for new events if there are none yet.
    #[n(5)]
    pub(super) waits: bool,
}

/// The result of a poll.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) enum Polled {
    /// The events, each with its revision but without an event ID, and the last revision that was examined.
    #[n(0)]
    Events(#[n(0)] Vec<(u64, ByteVec)>, #[n(1)] u64),
    /// The next commit is no longer retained. Contains the oldest revision that is.
    #[n(1)]
    Gone(#[n(0)] u64),
}

impl Rpc for Newest {
    const KIND: Kind = Kind::Newest;
    type Response = RpcResult<u64>;

    async fn run(&self, sessions: &Sessions) -> Option<RpcResult<u64>> {
        let engine = preauthorized(&sessions.shared, &Permission::Stats).ok()?.loaded()?;
        let (since, revision) = (sessions.executor.leadership(), engine.revision());
        let confirmed = sessions.executor.wait_visible(Position::NONE, Reads::Linearizable, since).await;
        unless_moved(sessions, confirmed.map(|()| revision.0))
    }
}

impl Rpc for Commits {
    const KIND: Kind = Kind::Commits;
    type Response = Polled;

    fn is_read(&self) -> bool {
        true
    }

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<Polled> {
        let shared = match sessions.shared.node() {
            Some(node) => Arc::clone(&node.replica(self.partition)?.shared),
            None => Arc::clone(&sessions.shared),
        };
        let engine = preauthorized(&shared, &Permission::Watch(&self.filter())).ok()?.loaded()?;
        let (member, after) = (shared.member()?, Revision(self.after));
        // A replica without a leader may be isolated and never see new commits, so let another replica serve the poll.
        if self.waits && member.leader() == Leader::Unknown {
            return None;
        }
        let until = Instant::now() + if self.waits { WAIT } else { Duration::ZERO };
        if after > engine.revision() && timeout_at(until, member.wait_for_revision(after)).await != Ok(true) {
            return None;
        }
        let mut watch = match engine.watch(Some(Revision(after.0 + 1))) {
            Ok(watch) => watch,
            Err(gone) => return Some(Polled::Gone(gone.oldest.0)),
        };
        let (mut events, mut bytes) = (Vec::new(), 0);
        while let Ok(commits) = timeout_at(until, poll_fn(|context| watch.poll_commits(context, COMMITS_AT_ONCE))).await
        {
            // The next poll reports the missing commits.
            let Ok(commits) = commits else { break };
            // The replica is closed.
            if commits.is_empty() {
                return None;
            }
            let is_all = commits.len() < COMMITS_AT_ONCE;
            for commit in commits {
                let (revision, epoch) = (commit.revision(), engine.epoch());
                let event = if commit.bytes() < LONG_WORK_BYTES as u64 {
                    self.event(&commit, epoch)
                } else {
                    let (asked, filter) = (self.clone(), self.filter());
                    let is_shown =
                        commit.next_effect(&mut EffectCursor::default(), |key| filter.matches(key)).is_some();
                    if is_shown && !outbound::claim(outbound::encoded_bytes(commit.bytes() as usize)) {
                        return None;
                    }
                    blocking::run(move |_| asked.event(&commit, epoch)).await.ok()?
                };
                watch.advance_past(revision);
                bytes += event.len();
                events.extend((!event.is_empty()).then(|| (revision.0, event.into())));
                if bytes >= ANSWER_BYTES {
                    break;
                }
            }
            if bytes >= ANSWER_BYTES || is_all && bytes > 0 || Instant::now() >= until {
                break;
            }
            yield_now().await;
        }
        Some(Polled::Events(events, watch.place().0))
    }
}

impl Commits {
    fn filter(&self) -> Filter<'_> {
        if self.is_prefix { Filter::Prefix(self.key.0.borrow()) } else { Filter::Key(self.key.0.borrow()) }
    }

    /// Formats a commit as a watch event. Returns an empty buffer if no change matches the filter.
    fn event(&self, commit: &Change, epoch: Epoch) -> Vec<u8> {
        let filter = self.filter();
        let etag = Etag { epoch, revision: commit.revision() };
        let mut text = CommitEncoder::new(etag, self.base64).in_partition(self.partition);
        let (mut place, mut event) = (EffectCursor::default(), Vec::new());
        while let Some(effect) = commit.next_effect(&mut place, |key| filter.matches(key)) {
            while filter.has_database_of(&effect) && !text.write(&effect, &mut event) {}
        }
        text.end(&mut event);
        event
    }
}
