//! Decides when the server must end a watch: its token is no longer valid, or this member has lost contact with its cluster.
//!
//! A watch checks its guard after it has fetched commits and before it sends them. A member applies token changes and commits in
//! log order, so that check sees every revocation that precedes the commits. With partitions, tokens and commits are in different
//! logs, so the watch first calls `Store::sync`. A periodic sweep ends idle watches.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::auth::authenticate::AuthCache;
use crate::auth::authorize::Principal;
use crate::store::Store;
use crate::util::wall_ms;

/// The reason that a watch gives when the server shuts down.
pub const STOPPING: &str = "the server is stopping";

const TOKEN_INVALID: &str = "the watch has ended: its token is missing, revoked or expired";
const TOKEN_CHANGED: &str = "the watch has ended: the permissions of its token have changed; reconnect to resume";
const NO_QUORUM: &str = "the watch has ended: this member is out of sync with its cluster; resume at another member";

/// How often a worker with watches confirms that this member is in sync with its cluster.
const SYNC_PERIOD: Duration = Duration::from_secs(1);

/// The timeout for confirming that this member is in sync with its cluster. Three election timeouts are used instead if
/// that is longer.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);

/// Watches end after this many consecutive attempts to sync with the cluster have timed out. A single timeout may only
/// mean that this process was paused.
const SYNC_ATTEMPTS: usize = 2;

/// The guards of one worker's watches.
pub struct Guards {
    auth: Rc<AuthCache>,
    guards: RefCell<Vec<Weak<Guard>>>,
    /// The time of the next check that this member is in sync with its cluster. `None` while a check is in progress.
    next_sync: Rc<Cell<Option<Instant>>>,
}

/// The conditions under which one watch may continue.
pub struct Guard {
    auth: Rc<AuthCache>,
    principal: Rc<Principal>,
    /// The version of the token set that the principal was last checked against, and the token's expiry in that version.
    checked: Cell<Option<(u64, Option<u64>)>>,
    /// The reason why the watch must end, or `None` while it may continue. Only the first reason is recorded.
    reason: Cell<Option<&'static str>>,
    /// Wakes the watch when the sweep sets `reason`.
    waker: Cell<Option<Waker>>,
}

impl Guards {
    pub fn new(auth: &Rc<AuthCache>) -> Guards {
        Guards {
            auth: Rc::clone(auth),
            guards: RefCell::default(),
            next_sync: Rc::new(Cell::new(Some(Instant::now()))),
        }
    }

    /// Creates the guard of a new watch.
    pub fn add(&self, principal: &Rc<Principal>) -> Rc<Guard> {
        let auth = Rc::clone(&self.auth);
        let principal = Rc::clone(principal);
        let (checked, reason, waker) = Default::default();
        let guard = Rc::new(Guard { auth, principal, checked, reason, waker });
        self.guards.borrow_mut().push(Rc::downgrade(&guard));
        guard
    }

    /// Ends idle watches whose tokens are no longer valid, and periodically checks that this member is in sync with its
    /// cluster.
    pub fn sweep(&self, store: &Store, now: Instant) {
        let mut guards = self.guards.borrow_mut();
        guards.retain(|guard| guard.upgrade().is_some_and(|guard| guard.reason_to_end().is_none()));
        if self.next_sync.get().is_none_or(|due| now < due) {
            return;
        }

        let needs_quorum = |guard: &&Weak<Guard>| guard.upgrade().is_some_and(|guard| guard.needs_quorum(store));
        let dependent: Vec<_> = guards.iter().filter(needs_quorum).cloned().collect();
        if dependent.is_empty() {
            return;
        }

        self.next_sync.set(None);
        let election_timeout = store.group().map_or(Duration::ZERO, |group| group.member.cluster().election_timeout());
        let limit = SYNC_TIMEOUT.max(3 * election_timeout);
        let store = store.clone();
        let next_sync = Rc::clone(&self.next_sync);
        tokio::task::spawn_local(async move {
            if !is_in_sync(&store, limit).await {
                for guard in dependent.iter().filter_map(Weak::upgrade) {
                    guard.end(NO_QUORUM);
                }
            }
            next_sync.set(Some(now + SYNC_PERIOD));
        });
    }
}

async fn is_in_sync(store: &Store, limit: Duration) -> bool {
    for _ in 0..SYNC_ATTEMPTS {
        if timeout(limit, store.sync()).await.is_ok() {
            return true;
        }
    }
    false
}

impl Guard {
    /// Returns whether the client authenticated with a token, which can be revoked.
    pub fn has_token(&self) -> bool {
        matches!(*self.principal, Principal::Authenticated(_))
    }

    /// Returns whether the watch depends on this member's Raft log, and so must end if the member loses contact with a
    /// quorum. Without partitions, that log supplies the commits. With partitions, it only supplies token changes.
    fn needs_quorum(&self, store: &Store) -> bool {
        match store {
            Store::Local(_) => false,
            Store::Replicated(_) => !matches!(*self.principal, Principal::Owner),
            Store::Partitioned(_) => self.has_token(),
        }
    }

    /// Returns why the watch must end, or `None` if it may send the commits that it has fetched so far.
    pub fn reason_to_end(&self) -> Option<&'static str> {
        let version = self.auth.version();
        let is_checked = self.checked.get().is_some_and(|(checked, expires_ms)| {
            checked == version && expires_ms.is_none_or(|expires_ms| wall_ms() < expires_ms)
        });
        if !is_checked {
            match self.auth.refresh(&self.principal) {
                None => self.end(TOKEN_INVALID),
                Some(renewed) if renewed.owner() != self.principal.owner() => self.end(TOKEN_CHANGED),
                Some(Principal::Authenticated(user)) => self.checked.set(Some((version, user.token.expires_ms))),
                Some(_) => self.checked.set(Some((version, None))),
            }
        }
        self.reason.get()
    }

    /// Polls for a reason to end the watch. If there is none yet, the task is woken when one arises.
    pub fn poll_end(&self, context: &Context<'_>) -> Poll<&'static str> {
        if let Some(reason) = self.reason_to_end() {
            return Poll::Ready(reason);
        }
        self.waker.set(Some(context.waker().clone()));
        Poll::Pending
    }

    fn end(&self, reason: &'static str) {
        self.reason.set(self.reason.get().or(Some(reason)));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}
