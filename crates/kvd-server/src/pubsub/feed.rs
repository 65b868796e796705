//! A background thread that turns commits into keyspace notifications and cache invalidations. It uses an ordinary
//! store watch, and runs only while a connection needs it.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};

use kvd_engine::{Change, EffectCursor, Engine, Watch};
use kvd_redis::{CommandSpec, Flags};
use kvd_resp::parse::Request;
use kvd_store::locked;
use kvd_types::{Effect, Revision};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::warn;

use super::channels::Channels;
use super::tracked::{Cache, TrackedKeys};

const COMMITS_AT_ONCE: usize = 256;

/// The number of changes after which receiving connections are woken, so that they can start sending during a large
/// commit.
const EFFECTS_AT_ONCE: usize = 256;

/// A handle to the feed thread, which stops when the handle is dropped.
pub(crate) struct Feed {
    channels: Arc<Channels>,
    pub(crate) engine: Engine,
    pub(crate) keys: TrackedKeys,
    _running: oneshot::Sender<()>,
}

impl Feed {
    /// Returns the feed that runs in `slot`, or starts one. It sees every commit that becomes visible after this call.
    pub(crate) fn join(slot: &Mutex<Weak<Feed>>, channels: &Arc<Channels>, engine: &Engine) -> Arc<Feed> {
        let mut current = locked(slot);
        if let Some(feed) = current.upgrade() {
            return feed;
        }

        let (running, dropped) = oneshot::channel();
        let keys = TrackedKeys::new(&channels.mailboxes.buffers);
        let feed = Arc::new(Feed { channels: Arc::clone(channels), engine: engine.clone(), keys, _running: running });
        *current = Arc::downgrade(&feed);

        let following = follow(Arc::downgrade(&feed), feed.watch(), dropped);
        tokio::task::spawn_blocking(|| Handle::current().block_on(following));
        feed
    }

    fn watch(&self) -> Watch {
        self.engine.watch(None).expect("the next commit can always be watched")
    }

    fn dispatch(&self, commits: &[Change]) {
        let events = self.channels.events();
        let broadcasts = self.keys.broadcasts();
        let mut sender = self.channels.sender();
        let mut channel = Vec::new();
        let mut count = 0;

        for commit in commits {
            let revision = commit.revision();
            let mut cursor = EffectCursor::default();
            while let Some(effect) = commit.next_effect(&mut cursor, |_| true) {
                match &effect {
                    Effect::Put { key, .. }
                    | Effect::Patch { key, .. }
                    | Effect::Delta { key, .. }
                    | Effect::Delete { key, .. } => {
                        self.keys.changed(&mut sender, key, revision);
                        for broadcast in &broadcasts {
                            broadcast.changed(&mut sender, key, revision);
                        }
                    }
                    Effect::Clear(database) => self.keys.flush(&mut sender, Some(*database), revision),
                }
                self.channels.notify(&mut sender, events, &effect, &mut channel);

                count += 1;
                if count % EFFECTS_AT_ONCE == 0 {
                    sender.wake();
                }
            }
        }
    }

    /// Handles a gap in the commits up to `revision`: flushes client caches and disconnects notification subscribers.
    fn missed(&self, revision: Revision) {
        const REASON: &str = "notifications and tracking fell behind the writes by more than watch.retain_bytes";
        warn!("{REASON}: flushing all client-side caches");
        self.keys.flush(&mut self.channels.sender(), None, revision);
        self.channels.notifications_missed(REASON);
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
            feed.missed(watch.position());
        }
        feed.keys.set_notified_revision(watch.position());
    }
}

/// A handle for tracking a client's reads from any thread.
#[derive(Clone)]
pub(crate) struct Tracker {
    pub(crate) feed: Arc<Feed>,
    pub(crate) cache: Arc<Cache>,
    /// Longer keys cannot exist, so they are not tracked.
    pub(crate) key_bytes_max: usize,
}

impl Tracker {
    /// Tracks a key that the client is about to read.
    pub(crate) fn note(&self, key: &[u8]) {
        let Feed { channels, engine, keys, .. } = &*self.feed;
        if key.len() <= self.key_bytes_max {
            keys.note(&mut channels.sender(), &self.cache, key, engine.revision());
        }
    }

    pub(crate) fn note_request(&self, spec: &CommandSpec, request: &Request<'_>) {
        if spec.flags.has(Flags::READ) {
            spec.each_key(request, |key| self.note(key));
        }
    }
}
