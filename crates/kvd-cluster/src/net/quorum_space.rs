//! Limits the leader's commits to those for which a quorum has disk space. An entry that no quorum can store would block all
//! later entries, including the deletes that free space.
//!
//! This is credit-based flow control. A follower reports its preallocated space in each response to an append. No other file can
//! take that space. A commit that exceeds the credit waits until the followers have allocated more, and fails if they cannot.
//!
//! Positions and limits are values of the leader's [`used_bytes`](kvd_journal::JournalSpace::used_bytes).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvd_journal::Purpose;

use crate::log::Log;
use crate::net::peers::{Kind, Peers};
use crate::protocol::wire::{LogSpace, PeerRequest, ResponseBody};
use crate::raft::applier::LogApplier;
use crate::raft::followers::Credit;

/// Deletes leave a follower's headroom divided by this number for entries that no client writes.
const CONTROL_SHARE: u64 = 8;

/// The followers that count toward the limits.
struct Credits {
    followers: Vec<(u64, Credit)>,
    /// How many of them must have space for a write.
    required: usize,
}

enum Allocation {
    Granted,
    Refused,
    Unanswered,
}

pub(crate) struct QuorumSpace {
    /// Weak, because the applier holds the engine, which holds this value.
    applier: Weak<LogApplier>,
    log: Log,
    peers: Peers,
    /// A follower that has not responded for this long does not count.
    silence: Duration,
    /// Keeps older limits from replacing newer ones.
    updating: Mutex<()>,
    write_limit: AtomicU64,
    delete_limit: AtomicU64,
    is_full: AtomicBool,
}

impl QuorumSpace {
    pub(crate) fn new(applier: &Arc<LogApplier>, log: &Log, peers: &Peers, election_timeout: Duration) -> QuorumSpace {
        QuorumSpace {
            applier: Arc::downgrade(applier),
            log: log.clone(),
            peers: peers.clone(),
            silence: 2 * election_timeout,
            updating: Mutex::default(),
            write_limit: AtomicU64::new(u64::MAX),
            delete_limit: AtomicU64::new(u64::MAX),
            is_full: AtomicBool::new(false),
        }
    }

    /// Returns whether a quorum can store everything that this member has reserved. Only a leader has limits.
    pub(crate) fn fits(&self, purpose: Purpose) -> bool {
        let limit = if purpose == Purpose::Delete { &self.delete_limit } else { &self.write_limit };
        // Relaxed: the limit guards no other data.
        self.log.space().used_bytes() <= limit.load(Ordering::Relaxed) || !self.is_leader()
    }

    /// Returns whether this member is the leader, and too many followers cannot allocate more space.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed) && self.is_leader() // Relaxed: the flag guards no other data
    }

    /// Returns the followers that must each have space for a write, because the others are too few.
    pub(crate) fn needed_followers(&self) -> Vec<u64> {
        let Some(Credits { mut followers, required }) = self.update() else { return Vec::new() };
        followers.retain(|(_, credit)| !credit.is_stuck);
        if followers.len() > required {
            return Vec::new();
        }
        followers.into_iter().map(|(id, _)| id).collect()
    }

    fn is_leader(&self) -> bool {
        self.applier.upgrade().is_some_and(|applier| applier.current_leadership().is_some())
    }

    /// Updates the limits after a follower's response.
    pub(crate) fn note_response(&self, id: u64) {
        let term = self.log.term();
        let space = self.peers.followers.with(id, |follower| follower.space);
        let credit = self.credit_for(space);
        let applied = self.applier.upgrade().map_or(u64::MAX, |applier| applier.last_applied().index);
        let is_current = space.is_some_and(|space| space.last >= applied);

        self.peers.followers.with(id, |follower| {
            // The response to a heartbeat can arrive after the response to a later append.
            if space.is_none_or(|space| !follower.has_acknowledged(term, space.last + 1)) {
                // Large entries in flight can leave the cache. The previous credit still holds, as its limits are absolute.
                let previous = follower.credit.filter(|_| is_current).map(|(_, credit)| credit);
                follower.credit = credit.or(previous).map(|credit| (Instant::now(), credit));
            }
        });
        self.update();
    }

    /// Returns `None` if the entries that the follower lacks are not all cached.
    fn credit_for(&self, space: Option<LogSpace>) -> Option<Credit> {
        let Some(LogSpace { last, free_bytes, headroom_bytes, is_full, is_stuck }) = space else {
            return Some(Credit { write_limit: u64::MAX, delete_limit: u64::MAX, ..Credit::default() });
        };
        if is_stuck {
            return Some(Credit { is_full: true, is_stuck, ..Credit::default() });
        }

        let position = self.log.position_of(last)?;
        let write_limit = (position + free_bytes).saturating_sub(headroom_bytes);
        let delete_limit = (position + free_bytes).saturating_sub(headroom_bytes / CONTROL_SHARE);
        Some(Credit { position, write_limit, delete_limit, is_full, is_stuck })
    }

    /// Computes the limits from the followers' credits. Without a quorum there are no limits, because Raft handles that case.
    fn update(&self) -> Option<Credits> {
        let members = self.applier.upgrade()?.members();
        let _updating = self.updating.lock().unwrap_or_else(PoisonError::into_inner);

        let mut followers = Vec::new();
        let mut with_spare_disk = 0;
        for id in members.ids().filter(|id| members.votes(*id) && *id != self.log.id()) {
            self.peers.followers.with(id, |follower| {
                let Some(credit) = follower.recent_credit(self.silence) else { return };
                let has_shortage = follower.status.as_ref().is_some_and(|(_, status)| status.shortage.is_some());
                with_spare_disk += usize::from(!has_shortage && !credit.is_full);
                followers.push((id, credit));
            });
        }

        // If the other disks are about to fill too, leaving a follower behind would gain only a few writes.
        let quorum = members.voters_count() / 2;
        let current = followers.iter().filter(|(_, credit)| !credit.is_stuck).count();
        let required = if with_spare_disk >= quorum { quorum } else { quorum.max(current) };
        let not_full = followers.iter().filter(|(_, credit)| !credit.is_full).count();

        // Relaxed: the limits guard no other data.
        self.write_limit.store(shared_limit(&followers, required, |credit| credit.write_limit), Ordering::Relaxed);
        self.delete_limit.store(shared_limit(&followers, quorum, |credit| credit.delete_limit), Ordering::Relaxed);
        self.is_full.store(not_full < required && required <= followers.len(), Ordering::Relaxed);
        (required <= followers.len()).then_some(Credits { followers, required })
    }

    /// Asks the followers for `bytes` more space. Returns `false` if too many refuse, and `true` if the commit may try again.
    pub(crate) async fn allocate(&self, bytes: u64) -> bool {
        let Some(Credits { followers, mut required }) = self.update() else { return true };
        let limit = self.log.space().used_bytes() + bytes;
        let mut allocations: FuturesUnordered<_> =
            followers.into_iter().map(|(id, credit)| self.allocate_on(id, credit, limit)).collect();

        let mut is_refused = false;
        while required > 0
            && let Some(allocation) = allocations.next().await
        {
            match allocation {
                Allocation::Granted => required -= 1,
                Allocation::Refused => is_refused = true,
                Allocation::Unanswered => {}
            }
        }
        required == 0 || !is_refused
    }

    async fn allocate_on(&self, id: u64, credit: Credit, limit: u64) -> Allocation {
        if credit.write_limit >= limit {
            return Allocation::Granted;
        }
        if credit.is_full {
            return Allocation::Refused;
        }
        let Some(peer) = self.applier.upgrade().and_then(|applier| applier.members().peer(id).cloned()) else {
            return Allocation::Unanswered;
        };

        let request = PeerRequest::Allocate(limit.saturating_sub(credit.position));
        let Ok(response) = self.peers.request((id, &peer), Kind::Log, &request, self.silence).await else {
            self.peers.followers.with(id, |follower| follower.credit = None);
            self.update();
            return Allocation::Unanswered;
        };

        self.note_response(id);
        if matches!(response, ResponseBody::Done) { Allocation::Granted } else { Allocation::Refused }
    }
}

/// Returns the highest limit that `count` followers reach, or `u64::MAX` if none is needed or there are too few.
fn shared_limit(followers: &[(u64, Credit)], count: usize, limit: fn(&Credit) -> u64) -> u64 {
    let reaching = |bound: u64| followers.iter().filter(|(_, credit)| limit(credit) >= bound).count();
    let limits = followers.iter().map(|(_, credit)| limit(credit));
    limits.filter(|bound| count > 0 && reaching(*bound) >= count).max().unwrap_or(u64::MAX)
}
