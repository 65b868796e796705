//! Keyspace notifications in a partitioned store.
//!
//! While a subscriber needs them, its node long-polls each partition for commits. All replicas have the same commits, so moving
//! a replica loses no notifications. Notifications are ordered within each partition.

use std::rc::Rc;
use std::sync::{Arc, Weak};

use futures_util::future::try_join_all;
use kvd_store::{AuthCache, Store, StoreError};
use tokio::task::JoinSet;

use super::channels::Channels;
use crate::time_slice;

/// The number of changes after which the relay task yields, so that subscribers can run.
const CHANGES_AT_ONCE: usize = 256;

const MISSED: &str = "notifications fell behind a node's writes by more than watch.retain_bytes";

/// The tasks that poll the partitions for commits. They stop when this is dropped.
pub(crate) struct Relay {
    _tasks: JoinSet<()>,
}

impl Relay {
    /// Returns the relay that runs in `slot`, or starts one. It sees every commit after this call. Fails if a partition has no
    /// leader.
    pub(crate) async fn join(
        slot: &tokio::sync::Mutex<Weak<Relay>>,
        channels: &Arc<Channels>,
        store: &Store,
        auth: &Rc<AuthCache>,
    ) -> Result<Arc<Relay>, StoreError> {
        let mut current = slot.lock().await;
        if let Some(relay) = current.upgrade() {
            return Ok(relay);
        }

        let partitions = 0..store.partitions().map_or(0, |partitions| partitions.count());
        let starts = try_join_all(partitions.clone().map(|partition| store.changes(partition, None))).await?;
        let mut tasks = JoinSet::new();
        for (partition, start) in partitions.zip(starts) {
            tasks.spawn_local(follow(Arc::clone(channels), store.clone(), Rc::clone(auth), partition, start.revision));
        }

        let relay = Arc::new(Relay { _tasks: tasks });
        *current = Arc::downgrade(&relay);
        Ok(relay)
    }
}

async fn follow(channels: Arc<Channels>, store: Store, auth: Rc<AuthCache>, partition: u16, mut revision: u64) {
    let mut channel = Vec::new();
    loop {
        // Just retry. A partition without a leader makes no commits, so nothing is missed.
        let Ok(next) = store.changes(partition, Some(revision)).await else { continue };
        revision = next.revision;
        if next.changes.is_none() {
            channels.notifications_missed(MISSED);
        }

        let events = channels.events();
        let mut changes = next.changes.unwrap_or_default().into_iter();
        if changes.len() > 0 && events.is_on() && auth.requires_auth() {
            // The subscribers' tokens must be checked against every revocation that precedes these changes.
            store.sync().await;
        }

        while changes.len() > 0 {
            let mut sender = channels.sender();
            for change in changes.by_ref().take(CHANGES_AT_ONCE) {
                channels.notify(&mut sender, events, &change.effect(), &mut channel);
            }
            drop(sender);
            time_slice::end().await;
        }
    }
}
