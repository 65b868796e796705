//! Long-polls the changed keys of a partition, for keyspace notifications.

use std::time::Duration;

use bytes::Bytes;
use kvd_engine::EffectCursor;
use kvd_resp::events;
use kvd_two_phase::cbor::WireKey;
use kvd_types::collections::{self, Edit};
use kvd_types::{Effect, Reason, Revision};
use minicbor::{Decode, Encode};
use tokio::time::Instant;

use super::commits::{NextCommits, next_commits};
use super::router::{Handler, Target};
use super::rpc::{Kind, Rpc, RpcTarget};

/// How long a replica waits for a commit before responding. A stopping node waits for that response.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// The total size of keys at which no more commits are added to a response.
const RESPONSE_BYTES: usize = 1 << 20;

/// Requests a partition's commits after this revision. With `None`, only the current revision is returned.
#[derive(Debug, Encode, Decode)]
pub(crate) struct NextChanges(#[n(0)] pub Option<u64>);

/// The response to `NextChanges`.
#[derive(Debug, Encode, Decode)]
pub struct Changes {
    /// The revision to pass in the next request.
    #[n(0)]
    pub revision: u64,
    /// `None` if commits were missed because they are no longer retained.
    #[n(1)]
    pub changes: Option<Vec<KeyChange>>,
}

/// A key, and what happened to it.
#[derive(Debug, Encode, Decode)]
pub struct KeyChange {
    #[n(0)]
    key: WireKey,
    #[n(1)]
    event: Event,
    /// The kind of a changed collection, and the names of its events. If set, it takes the place of `event`.
    #[n(2)]
    collection: Option<(u8, Vec<String>)>,
}

#[derive(Clone, Copy, Debug, Encode, Decode)]
#[cbor(index_only)]
enum Event {
    #[n(0)]
    Set,
    #[n(1)]
    Deleted,
    #[n(2)]
    Expired,
    #[n(3)]
    Evicted,
}

impl KeyChange {
    fn of(effect: Effect<'_>) -> Option<KeyChange> {
        let mut collection = None;
        if let Effect::Patch { kind, .. } = effect {
            let mut names = Vec::new();
            events::of_patch(&effect, |name| names.push(name.to_owned()));
            collection = Some((kind as u8, names));
        }

        let (key, event) = match effect {
            Effect::Put { key, .. } | Effect::Patch { key, .. } | Effect::Delta { key, .. } => (key, Event::Set),
            Effect::Delete { key, reason: Reason::Asked } => (key, Event::Deleted),
            Effect::Delete { key, reason: Reason::Expired } => (key, Event::Expired),
            Effect::Delete { key, reason: Reason::Evicted } => (key, Event::Evicted),
            Effect::Clear(_) => return None,
        };
        Some(KeyChange { key: WireKey(key.into_owned()), event, collection })
    }

    /// Converts the change to an effect with only the fields that notifications use.
    pub fn effect(self) -> Effect<'static> {
        let KeyChange { key: WireKey(key), event, collection } = self;
        if let Some((kind, names)) = collection
            && let Some(kind) = collections::Kind::from_number(kind)
        {
            // The first edit stands for the omitted edits, without which the patch would be a change of the expiry.
            let mut edits = Vec::new();
            Edit::Cut { rank: 0, count: 0 }.encode(&mut edits);
            for name in &names {
                Edit::Event(name).encode(&mut edits);
            }
            return Effect::Patch { key, kind, base: Some(Revision(0)), edits: edits.into(), expires_at_ms: None };
        }

        match event {
            Event::Set => Effect::Put { key, value: Bytes::new(), content_type: None, expires_at_ms: None },
            Event::Deleted => Effect::Delete { key, reason: Reason::Asked },
            Event::Expired => Effect::Delete { key, reason: Reason::Expired },
            Event::Evicted => Effect::Delete { key, reason: Reason::Evicted },
        }
    }
}

impl Rpc for NextChanges {
    const KIND: Kind = Kind::RespChanges;
    type Response = Changes;

    fn needs(&self) -> RpcTarget {
        // Get the starting revision from the leader. A lagging follower would replay commits from before the
        // subscription.
        if self.0.is_none() { RpcTarget::Leader } else { RpcTarget::Any }
    }
}

impl Handler for NextChanges {
    async fn run(&self, at: &Target<'_>) -> Option<Changes> {
        let replica = &at.served?.replica;
        let engine = replica.engine();
        let mut changes = Vec::new();
        let Some(mut revision) = self.0 else {
            return Some(Changes { revision: engine.revision().0, changes: Some(changes) });
        };

        let commits = match next_commits(replica, Revision(revision), Instant::now() + POLL_TIMEOUT).await {
            NextCommits::Commits(commits) => commits,
            NextCommits::Behind => Vec::new(),
            NextCommits::Gone(_) => return Some(Changes { revision: engine.revision().0, changes: None }),
            NextCommits::Closed => return None,
        };

        let mut bytes = 0;
        for commit in commits {
            let mut cursor = EffectCursor::default();
            while let Some(effect) = commit.next_effect(&mut cursor, |_| true) {
                changes.extend(KeyChange::of(effect).inspect(|change| bytes += change.key.0.len()));
            }
            revision = commit.revision().0;
            if bytes >= RESPONSE_BYTES {
                break;
            }
        }
        Some(Changes { revision, changes: Some(changes) })
    }
}
