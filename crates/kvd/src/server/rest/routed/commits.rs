//! The next commits of one partition, for a watch. A replica keeps nothing of the watch between two questions, and all replicas
//! have the same commits. So any of them can answer the next question.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use kvd_atomic::cbor::SentKey;
use kvd_cluster::Leader;
use kvd_engine::{Change, Place, Position};
use kvd_types::{Epoch, Etag, Revision};
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::watch::{CommitText, Filter};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::judged;
use super::sent::{Done, unless_moved};
use crate::server::blocking;
use crate::server::door::Request;
use crate::server::execute::LONG_WORK_BYTES;
use crate::server::outbound;
use crate::server::partitions::{Kind, Needs, Sessions, Work};

/// How long a question waits for commits. A node that stops waits as long for its answer.
const WAIT: Duration = Duration::from_secs(2);

/// Bytes of events from which on an answer takes no more commits.
const ANSWER_BYTES: usize = 64 << 10;

/// Commits that are looked at before others have their turn.
const COMMITS_AT_ONCE: usize = 64;

/// Asks the leader for the newest revision.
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
    pub(super) key: SentKey,
    /// Whether all keys are watched that begin with `key`.
    #[n(3)]
    pub(super) is_prefix: bool,
    /// Values always in base64.
    #[n(4)]
    pub(super) base64: bool,
    /// Whether the answer waits a while for something to show.
    #[n(5)]
    pub(super) waits: bool,
}

/// What a replica has.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) enum Polled {
    /// The events without their ids, each with its revision; and the newest commit that was looked at.
    #[n(0)]
    Events(#[n(0)] Vec<(u64, ByteVec)>, #[n(1)] u64),
    /// The next commit is not kept. This is the oldest that is.
    #[n(1)]
    Gone(#[n(0)] u64),
}

impl Work for Newest {
    const KIND: Kind = Kind::Newest;
    type Done = Done<u64>;

    async fn run(&self, sessions: &Sessions) -> Option<Done<u64>> {
        let engine = judged(&sessions.shared, &Request::Figures).ok()?.loaded()?;
        let (since, revision) = (sessions.executor.reign(), engine.revision());
        let confirmed = sessions.executor.reach(Position::NONE, Reads::Linearizable, since).await;
        unless_moved(sessions, confirmed.map(|()| revision.0))
    }
}

impl Work for Commits {
    const KIND: Kind = Kind::Commits;
    type Done = Polled;

    fn is_read(&self) -> bool {
        true
    }

    fn needs(&self) -> Needs {
        Needs::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<Polled> {
        let shared = match sessions.shared.node() {
            Some(node) => Arc::clone(&node.replica(self.partition)?.shared),
            None => Arc::clone(&sessions.shared),
        };
        let engine = judged(&shared, &Request::Watch(&self.filter())).ok()?.loaded()?;
        let (member, after) = (shared.member()?, Revision(self.after));
        // It may be cut off, and would show nothing for ever.
        if self.waits && member.leader() == Leader::Unknown {
            return None;
        }
        let until = Instant::now() + if self.waits { WAIT } else { Duration::ZERO };
        if after > engine.revision() && timeout_at(until, member.shows(after)).await != Ok(true) {
            return None;
        }
        let mut watch = match engine.watch(Some(Revision(after.0 + 1))) {
            Ok(watch) => watch,
            Err(gone) => return Some(Polled::Gone(gone.oldest.0)),
        };
        let (mut events, mut bytes) = (Vec::new(), 0);
        while let Ok(commits) = timeout_at(until, poll_fn(|context| watch.poll_commits(context, COMMITS_AT_ONCE))).await
        {
            // The next question is told what is gone.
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
                    let is_shown = commit.next_effect(&mut Place::default(), |key| filter.matches(key)).is_some();
                    if is_shown && !outbound::claim(outbound::encoded_bytes(commit.bytes() as usize)) {
                        return None;
                    }
                    blocking::run(move |_| asked.event(&commit, epoch)).await.ok()?
                };
                watch.saw(revision);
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

    /// What the watch shows of a commit; empty for nothing.
    fn event(&self, commit: &Change, epoch: Epoch) -> Vec<u8> {
        let filter = self.filter();
        let etag = Etag { epoch, revision: commit.revision() };
        let mut text = CommitText::new(etag, self.base64).in_partition(self.partition);
        let (mut place, mut event) = (Place::default(), Vec::new());
        while let Some(effect) = commit.next_effect(&mut place, |key| filter.matches(key)) {
            while filter.has_database_of(&effect) && !text.write(&effect, &mut event) {}
        }
        text.end(&mut event);
        event
    }
}
