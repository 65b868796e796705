//! A background thread that turns commits into keyspace notifications and cache invalidations. It uses an ordinary
//! store watch, and runs only while a connection needs it.

use std::future::poll_fn;
use std::sync::{Arc, Weak};

use kvd_engine::{Change, EffectCursor, Engine, Watch};
use kvd_resp::commands::Naming;
use kvd_types::{Effect, Revision};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::warn;

use super::clients::locked;
use super::mailbox::PushSender;
use super::tracked::TrackedKeys;
use crate::server::state::ServerState;

const COMMITS_AT_ONCE: usize = 256;

/// The number of changes after which receiving connections are woken, so that they can start sending during a large
/// commit.
const EFFECTS_AT_ONCE: usize = 256;

/// A handle to the feed thread, which stops when the handle is dropped.
pub(super) struct Feed {
    pub(super) shared: Arc<ServerState>,
    pub(super) engine: Engine,
    pub(super) keys: TrackedKeys,
    _running: oneshot::Sender<()>,
}

impl Feed {
    /// Returns the running feed, or starts one. It sees every commit that becomes visible after this call.
    pub(super) fn join(shared: &Arc<ServerState>, engine: &Engine) -> Arc<Feed> {
        let mut current = locked(&shared.channels.feed);
        if let Some(feed) = current.upgrade() {
            return feed;
        }
        let (running, dropped) = oneshot::channel();
        let keys = TrackedKeys::new(&shared.buffers);
        let feed = Arc::new(Feed { shared: Arc::clone(shared), engine: engine.clone(), keys, _running: running });
        *current = Arc::downgrade(&feed);
        let following = follow(Arc::downgrade(&feed), feed.watch(), dropped);
        tokio::task::spawn_blocking(|| Handle::current().block_on(following));
        feed
    }

    fn watch(&self) -> Watch {
        self.engine.watch(None).expect("the next commit can always be watched")
    }

    fn dispatch(&self, commits: &[Change]) {
        let (events, broadcasts) = (self.shared.channels.events(), self.keys.broadcasts());
        let (mut post, mut channel, mut count) = (PushSender::new(&self.shared), Vec::new(), 0);
        for commit in commits {
            let (revision, mut place) = (commit.revision(), EffectCursor::default());
            while let Some(effect) = commit.next_effect(&mut place, |_| true) {
                match &effect {
                    Effect::Put { key, .. } | Effect::Delete { key, .. } => {
                        self.keys.changed(&mut post, key, revision);
                        broadcasts.iter().for_each(|broadcast| broadcast.changed(&mut post, key, revision));
                    }
                    Effect::Clear(database) => self.keys.flush(&mut post, Some(*database), revision),
                }
                events.of(&effect, &mut channel, |key, channel, message| {
                    post.publish(Naming::Channel, channel, message, |principal| principal.sees_key(key));
                });
                count += 1;
                if count % EFFECTS_AT_ONCE == 0 {
                    post.wake();
                }
            }
        }
    }

    /// Handles a gap in the commits up to `revision`: flushes client caches and disconnects notification subscribers.
    fn missed(&self, revision: Revision) {
        const WHY: &str = "notifications and tracking fell behind the writes by more than watch.retain_bytes";
        warn!("{WHY}: flushing all client-side caches");
        self.keys.flush(&mut PushSender::new(&self.shared), None, revision);
        if self.shared.channels.events().is_on() {
            self.shared.channels.event_receivers(|receiver| receiver.mailbox.disconnect(&self.shared, WHY));
        }
    }
}

async fn follow(feed: Weak<Feed>, mut watch: Watch, mut dropped: oneshot::Receiver<()>) {
    loop {
        let commits = tokio::select! {
            commits = poll_fn(|context| watch.poll_commits(context, COMMITS_AT_ONCE)) => commits,
            _ = &mut dropped => return,
        };
        let Some(feed) = feed.upgrade() else { return };
        if let Ok(commits) = commits {
            // An empty batch means that the server is stopping.
            let Some(last) = commits.last() else { return };
            feed.dispatch(&commits);
            watch.advance_past(last.revision());
        } else {
            // Restart the watch before flushing, because a client may refill its cache immediately.
            watch = feed.watch();
            feed.missed(watch.place());
        }
        feed.keys.set_notified_revision(watch.place());
    }
}
