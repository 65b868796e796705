//! Linearizable reads on any member, using a variant of Raft's read index.
//!
//! Members report the latest term in which they have voted. If a quorum reports a term no newer than the leader's after
//! a read has started, no other leader can have committed anything before that read.
//!
//! | Read on | Waits for |
//! |---|---|
//! | the leader | term reports from a quorum, requested after reading the store |
//! | a follower | the leader's read index, requested with the follower's own term, and then for that index to be applied |
//!
//! In a cluster of three, the leader and the requesting follower form a quorum, so one round trip is enough.
//!
//! This is correct only because no follower learns of a commit before it is visible on the leader (see `network::appends`).
//! Otherwise a read on the leader could return older data than an earlier read on a follower.
//!
//! | Module | Contents |
//! |---|---|
//! | `coalescer` | Coalesces concurrent callers into one request |
//! | `lease` | Reads that need no other member, because this one holds a lease |

mod coalescer;
pub(crate) mod lease;

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvd_engine::Engine;
use kvd_failpoints::failpoint;
use kvd_types::Now;
use openraft::async_runtime::watch::WatchReceiver as _;

use crate::error::ClusterError;
use crate::log::Log;
use crate::net::peers::{Kind, Peers};
use crate::protocol::control::Peer;
use crate::protocol::wire::{PeerRequest, ReadIndex, ResponseBody, TermReport};
use crate::raft::applier::{LogApplier, VisibleState};
use crate::raft::machine::Raft;
use crate::reads::coalescer::{Outcome, RequestCoalescer};

/// If the usually fastest members have not responded after this long, the remaining members are asked too.
const LATE: Duration = Duration::from_millis(5);

/// One in this many confirmations goes to all members, to learn which respond fastest.
const TO_ALL: u64 = 256;

type PendingOutcome = Pin<Box<dyn Future<Output = Outcome> + Send>>;

/// The handles needed to serve reads and other members' read index requests.
pub(crate) struct ReadContext {
    pub(crate) engine: Engine,
    pub(crate) applier: Arc<LogApplier>,
    pub(crate) log: Log,
    pub(crate) raft: Raft,
    pub(crate) peers: Peers,
    /// The timeout for requests to other members.
    pub(crate) timeout: Duration,
}

/// Makes reads linearizable. The reads on one thread share an instance, which batches their requests to other members.
pub struct Reads {
    /// Coalesces the leader's quorum confirmations.
    confirming: RequestCoalescer,
    /// Coalesces a follower's read index requests.
    catching_up: RequestCoalescer,
    client: Arc<ReadIndexClient>,
    /// The number of the thread.
    thread: usize,
}

struct ReadIndexClient {
    member: Arc<ReadContext>,
    kind: Kind,
    others: Mutex<Others>,
    /// The latest read index that this member has not reached in time. Until it has, further reads fail without waiting.
    missed_index: AtomicU64,
}

#[derive(Default)]
struct Others {
    /// The members that responded first to the last confirmation.
    first: Vec<u64>,
    confirmations: u64,
}

impl Reads {
    /// Starts the background tasks on the current runtime. `number` must be unique to that runtime.
    pub(crate) fn start(member: &Arc<ReadContext>, number: usize) -> Reads {
        let member = Arc::clone(member);
        let kind = Kind::Reads(number);
        let client =
            Arc::new(ReadIndexClient { member, kind, others: Mutex::default(), missed_index: AtomicU64::new(0) });
        let coalesce = |request: fn(Arc<ReadIndexClient>) -> PendingOutcome| {
            let client = Arc::clone(&client);
            RequestCoalescer::start(move || request(Arc::clone(&client)))
        };
        let confirming = coalesce(|client| Box::pin(async move { client.confirm().await }));
        let catching_up = coalesce(|client| Box::pin(async move { client.catch_up().await }));
        Reads { confirming, catching_up, client, thread: number }
    }

    /// Confirms with a quorum that this member is still the leader, which proves that the data it has just read was
    /// current.
    pub async fn confirm(&self) -> Result<(), ClusterError> {
        if failpoint!(ReadUnconfirmed) { Ok(()) } else { self.confirming.wait().await }
    }

    /// Waits on a follower until every write acknowledged before this call is visible locally.
    ///
    /// Fails with [`ClusterError::Members`] if this member is far behind, or the leader provides no read index.
    pub async fn catch_up(&self) -> Result<(), ClusterError> {
        if failpoint!(ReadUnconfirmed) { Ok(()) } else { self.catching_up.wait().await }
    }
}

impl ReadContext {
    /// Returns the latest term in which this member has voted.
    pub(crate) fn term_report(&self) -> ResponseBody {
        ResponseBody::Word(self.log.term())
    }

    /// Responds to a follower's read index request using only the follower's term report. Returns `None` if the two
    /// members are not a quorum, so that a full confirmation is needed.
    pub(crate) fn read_index_for(&self, TermReport { member, term }: TermReport) -> Option<ResponseBody> {
        if self.applier.current_leadership().is_none_or(|leadership| term.max(self.log.term()) > leadership.term) {
            return Some(ResponseBody::NotLeader);
        }
        let is_quorum = self.applier.members().is_quorum(&BTreeSet::from([member, self.log.id()]));
        (is_quorum && !self.peers.followers.has_lost_log(member)).then(|| self.read_index(member))
    }

    /// Returns the read index for `follower`, and has its commit announced to that follower at once. The time is read first, so
    /// that it is never newer than the revision.
    pub(crate) fn read_index(&self, follower: u64) -> ResponseBody {
        self.applier.time.refresh();
        let now_ms = self.engine.readers_now().wall_ms();
        let revision = self.engine.revision().0;
        let index = self.applier.last_applied().index;

        self.peers.followers.with(follower, |follower| follower.await_commit(index));
        ResponseBody::ReadIndex(ReadIndex { revision, now_ms, index })
    }

    /// Returns the leader, unless it is unknown or is this member.
    fn leader(&self) -> Option<(u64, Peer)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != self.log.id())?;
        Some((leader, metrics.membership_config.membership().get_node(&leader)?.clone()))
    }
}

impl ReadIndexClient {
    fn others(&self) -> MutexGuard<'_, Others> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn confirm(self: Arc<ReadIndexClient>) -> Outcome {
        let ReadContext { applier, log, .. } = &*self.member;
        let leadership = applier.current_leadership().ok_or(ClusterError::NotLeader)?;
        let members = applier.members();
        let local_id = log.id();
        let mut others: Vec<u64> = members.ids().filter(|id| *id != local_id && members.votes(*id)).collect();
        let mut later = self.sort(&mut others);

        let client = &*self;
        let request = |id: u64| async move { (id, client.request_term(id).await) };

        let mut pending: FuturesUnordered<_> = others.into_iter().map(request).collect();
        let mut confirmed = BTreeSet::from([local_id]);
        let mut first = Vec::new();
        while !members.is_quorum(&confirmed) {
            let response = if later.is_empty() {
                pending.next().await
            } else {
                tokio::time::timeout(LATE, pending.next()).await.unwrap_or(None)
            };
            match response {
                Some((id, Ok(()))) => {
                    confirmed.insert(id);
                    first.push(id);
                }
                Some((_, Err(ClusterError::NotLeader))) => return Err(ClusterError::NotLeader),
                _ if !later.is_empty() => pending.extend(later.drain(..).map(request)),
                Some(_) => {}
                None => return Err(ClusterError::NoQuorum),
            }
        }

        self.others().first = first;
        if applier.current_leadership() == Some(leadership) && log.term() <= leadership.term {
            Ok(())
        } else {
            Err(ClusterError::NotLeader)
        }
    }

    /// Keeps in `members` just enough of the usually fastest members for a quorum, and returns the rest.
    fn sort(&self, members: &mut Vec<u64>) -> Vec<u64> {
        let mut others = self.others();
        others.confirmations += 1;
        if others.confirmations % TO_ALL == 1 {
            return Vec::new();
        }
        members.sort_by_key(|id| !others.first.contains(id));
        members.split_off(members.len().div_ceil(2))
    }

    async fn request_term(&self, id: u64) -> Outcome {
        let ReadContext { applier, peers, timeout, .. } = &*self.member;
        let leadership = applier.current_leadership().ok_or(ClusterError::NotLeader)?;
        let members = applier.members();
        let peer = members.peer(id).ok_or(ClusterError::NoQuorum)?;
        match peers.request((id, peer), self.kind, &PeerRequest::Word, *timeout).await {
            Ok(ResponseBody::Word(term)) if term <= leadership.term => Ok(()),
            Ok(ResponseBody::Word(_)) => Err(ClusterError::NotLeader),
            Ok(_) | Err(_) => Err(ClusterError::NoQuorum),
        }
    }

    async fn catch_up(self: Arc<ReadIndexClient>) -> Outcome {
        let ReadContext { engine, applier, log, peers, timeout, .. } = &*self.member;
        let (id, leader) = self.member.leader().ok_or(ClusterError::NotLeader)?;
        let far_behind = || ClusterError::Members("this member is far behind the leader".to_owned());
        // Relaxed: only the coalescer's task uses the index.
        if applier.last_applied().index < self.missed_index.load(Ordering::Relaxed) {
            return Err(far_behind());
        }

        let request = PeerRequest::ReadIndex(TermReport { member: log.id(), term: log.term() });
        let ReadIndex { revision, now_ms, index } =
            match peers.request((id, &leader), self.kind, &request, *timeout).await {
                Ok(ResponseBody::ReadIndex(read_index)) => read_index,
                Ok(ResponseBody::NotLeader) => return Err(ClusterError::NotLeader),
                Ok(other) => return Err(ClusterError::Members(other.into_error().to_string())),
                Err(_) => return Err(ClusterError::NoQuorum),
            };

        let mut visible = applier.visible();
        let has_all = async {
            let is_visible = |visible: &VisibleState| visible.revision >= revision && visible.at.index >= index;
            while visible.wait_for(is_visible).await.is_ok() && engine.has_expiries() {
                // Keys that have expired on the leader must be expired here too. While an entry is being applied, the
                // new time takes effect only when it finishes.
                engine.tick_to(Now::at(now_ms));
                if engine.readers_now().wall_ms() >= now_ms || visible.changed().await.is_err() {
                    break;
                }
            }
        };
        if tokio::time::timeout(*timeout, has_all).await.is_err() {
            self.missed_index.store(index, Ordering::Relaxed); // Relaxed: as above
            return Err(far_behind());
        }
        Ok(())
    }
}
