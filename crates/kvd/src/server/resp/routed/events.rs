//! Keyspace notifications in a partitioned store.
//!
//! While a subscriber needs them, its node long-polls each partition for commits. All replicas have the same commits,
//! so moving a replica loses no notifications. Notifications are ordered within each partition.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use kvd_atomic::cbor::WireKey;
use kvd_engine::EffectCursor;
use kvd_resp::commands::Naming;
use kvd_resp::error::RespError;
use kvd_types::{Effect, Reason, Revision};
use minicbor::{Decode, Encode};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::parts::failure;
use crate::server::execute::Executor;
use crate::server::partitions::{Group, Kind, Rpc, RpcTarget, Sessions};
use crate::server::resp::connection::OUTPUT_BYTES_MAX;
use crate::server::resp::mailbox::PushSender;
use crate::server::state::ServerState;

/// How long a replica waits for a commit before responding. A stopping node waits for that response.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

const COMMITS_AT_ONCE: usize = 256;

/// The number of changes after which the relay task yields, so that subscribers can run.
const CHANGES_AT_ONCE: usize = 256;

const MISSED: &str = "notifications fell behind the writes of a partition by more than its share of watch.retain_bytes";

/// Requests a partition's commits after this revision. With `None`, only the current revision is returned.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct NextChanges(#[n(0)] Option<u64>);

/// The response to `NextChanges`.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Changes {
    /// The revision to pass in the next request.
    #[n(0)]
    place: u64,
    /// `None` if commits were missed because they are no longer retained.
    #[n(1)]
    changes: Option<Vec<Change>>,
}

#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
struct Change {
    #[n(0)]
    key: WireKey,
    #[n(1)]
    event: Event,
}

#[derive(Clone, Copy, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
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

impl Change {
    fn of(effect: Effect<'_>) -> Option<Change> {
        let (key, event) = match effect {
            Effect::Put { key, .. } => (key, Event::Set),
            Effect::Delete { key, reason: Reason::Asked } => (key, Event::Deleted),
            Effect::Delete { key, reason: Reason::Expired } => (key, Event::Expired),
            Effect::Delete { key, reason: Reason::Evicted } => (key, Event::Evicted),
            Effect::Clear(_) => return None,
        };
        Some(Change { key: WireKey(key.into_owned()), event })
    }

    /// Converts the change to an effect with only the fields that notifications use.
    fn effect(self) -> Effect<'static> {
        let Change { key: WireKey(key), event } = self;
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

    async fn run(&self, sessions: &Sessions) -> Option<Changes> {
        let member = sessions.shared.member()?;
        let (engine, mut changes) = (member.cluster().engine(), Vec::new());
        let Some(mut place) = self.0 else {
            return Some(Changes { place: engine.revision().0, changes: Some(changes) });
        };
        let next = timeout(POLL_TIMEOUT, async {
            while engine.revision().0 < place {
                member.wait_for_revision(Revision(place)).await;
            }
            let mut watch = engine.watch(Some(Revision(place + 1)))?;
            poll_fn(|context| watch.poll_commits(context, COMMITS_AT_ONCE)).await
        });
        let commits = match next.await {
            Err(_) => Vec::new(),
            // The replica is being closed.
            Ok(Ok(commits)) if commits.is_empty() => return None,
            Ok(Ok(commits)) => commits,
            Ok(Err(_)) => return Some(Changes { place: engine.revision().0, changes: None }),
        };
        let mut bytes = 0;
        for commit in commits {
            let mut at = EffectCursor::default();
            while let Some(effect) = commit.next_effect(&mut at, |_| true) {
                changes.extend(Change::of(effect).inspect(|change| bytes += change.key.0.len()));
            }
            place = commit.revision().0;
            if bytes >= OUTPUT_BYTES_MAX {
                break;
            }
        }
        Some(Changes { place, changes: Some(changes) })
    }
}

/// The tasks that poll the partitions for commits. They stop when this is dropped.
pub(in crate::server::resp) struct Relay {
    _tasks: JoinSet<()>,
}

impl Relay {
    /// Returns the running relay, or starts one. It sees every commit after this call. Fails if a partition has no
    /// leader.
    pub(super) async fn join(shared: &Arc<ServerState>, executor: &Rc<Executor>) -> Result<Arc<Relay>, RespError> {
        let router = executor.router();
        let mut current = shared.channels.relay.lock().await;
        if let Some(relay) = current.upgrade() {
            return Ok(relay);
        }
        let groups = (0..router.node().partitions.count()).map(Group::Partition);
        let begins = try_join_all(groups.clone().map(|group| router.execute(group, &NextChanges(None))));
        let mut tasks = JoinSet::new();
        for (group, begin) in groups.zip(begins.await.map_err(failure)?) {
            tasks.spawn_local(follow(Arc::clone(shared), Rc::clone(executor), group, begin.place));
        }
        let relay = Arc::new(Relay { _tasks: tasks });
        *current = Arc::downgrade(&relay);
        Ok(relay)
    }
}

async fn follow(shared: Arc<ServerState>, executor: Rc<Executor>, group: Group, mut place: u64) {
    let mut channel = Vec::new();
    loop {
        // Just retry. A partition without a leader makes no commits, so nothing is missed.
        let Ok(next) = executor.router().execute(group, &NextChanges(Some(place))).await else { continue };
        place = next.place;
        let events = shared.channels.events();
        if next.changes.is_none() && events.is_on() {
            shared.channels.event_receivers(|receiver| receiver.mailbox.disconnect(&shared, MISSED));
        }
        let mut changes = next.changes.unwrap_or_default().into_iter();
        if changes.len() > 0 && events.is_on() && shared.authenticator.newest().requires_auth() {
            // The subscribers' tokens must be checked against every revocation that precedes these changes.
            executor.sync().await;
        }
        while changes.len() > 0 {
            let mut post = PushSender::new(&shared);
            for change in changes.by_ref().take(CHANGES_AT_ONCE) {
                events.of(&change.effect(), &mut channel, |key, channel, message| {
                    post.publish(Naming::Channel, channel, message, |principal| principal.sees_key(key));
                });
            }
            drop(post);
            tokio::task::yield_now().await;
        }
    }
}
