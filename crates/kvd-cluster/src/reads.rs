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
//! This is correct only because no follower learns of a commit before it is visible on the leader (see `network`).
//! Otherwise a read on the leader could return older data than an earlier read on a follower.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvd_engine::Engine;
use kvd_types::Now;
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};

use crate::cluster::Refused;
use crate::helm::{Helm, Shown};
use crate::log::Log;
use crate::note::Peer;
use crate::peers::{Kind, Peers};
use crate::planted::{self, Bug};
use crate::tickets::{Outcome, Tickets};
use crate::types::Raft;
use crate::wire::{Answered, Newest, Question, Word};

/// If the usually fastest members have not responded after this long, the remaining members are asked too.
const LATE: Duration = Duration::from_millis(5);

/// One in this many confirmations goes to all members, to learn which respond fastest.
const TO_ALL: u64 = 256;

type Asking = Pin<Box<dyn Future<Output = Outcome> + Send>>;

/// The handles needed to serve reads and other members' read index requests.
pub(crate) struct Member {
    pub(crate) engine: Engine,
    pub(crate) helm: Arc<Helm>,
    pub(crate) log: Log,
    pub(crate) raft: Raft,
    pub(crate) peers: Peers,
    /// The timeout for requests to other members.
    pub(crate) patience: Duration,
    pub(crate) lease: Duration,
}

/// Makes reads linearizable. The reads on one thread share an instance, which batches their requests to other members.
pub struct Reads {
    /// Coalesces the leader's quorum confirmations.
    confirming: Tickets,
    /// Coalesces a follower's read index requests.
    catching_up: Tickets,
    asker: Arc<Asker>,
}

struct Asker {
    member: Arc<Member>,
    kind: Kind,
    others: Mutex<Others>,
}

#[derive(Default)]
struct Others {
    /// A coalescer of term requests for each other member.
    words: BTreeMap<u64, Arc<Tickets>>,
    /// The members that responded first to the last confirmation.
    first: Vec<u64>,
    questions: u64,
}

impl Reads {
    /// Starts the background tasks on the current runtime. `number` must be unique to that runtime.
    pub(crate) fn start(member: &Arc<Member>, number: usize) -> Reads {
        let (member, kind) = (Arc::clone(member), Kind::Reads(number));
        let asker = Arc::new(Asker { member, kind, others: Mutex::default() });
        let ask = |ask: fn(Arc<Asker>) -> Asking| {
            let asker = Arc::clone(&asker);
            Tickets::start(move || ask(Arc::clone(&asker)))
        };
        let confirming = ask(|asker| Box::pin(async move { asker.confirm().await }));
        let catching_up = ask(|asker| Box::pin(async move { asker.catch_up().await }));
        Reads { confirming, catching_up, asker }
    }

    /// Confirms with a quorum that this member is still the leader, which proves that the data it has just read was
    /// current.
    pub async fn confirm(&self) -> Result<(), Refused> {
        if planted::is(Bug::ReadUnconfirmed) { Ok(()) } else { self.confirming.take().await }
    }

    /// Confirms leadership without a round trip if a quorum has recently promised not to elect another leader (a leader
    /// lease). This relies on the members' clocks. Falls back to asking a quorum.
    pub async fn has_lease(&self) -> Result<(), Refused> {
        let Member { helm, log, raft, peers, lease, .. } = &*self.asker.member;
        let (reign, members) = (helm.own_reign().ok_or(Refused::NotLeading)?, helm.members());
        // Check both: openraft tracks leadership transfers, which end a lease, but it treats late heartbeat responses
        // as recent.
        let holds =
            |id: &u64| *id == log.id() || peers.followers.with(*id, |other| other.holds_lease(reign.term, *lease));
        if !members.is_majority(&members.ids().filter(holds).collect()) {
            return self.confirm().await;
        }
        check_lease(raft).await
    }

    /// Waits on a follower until every write acknowledged before this call is visible locally.
    ///
    /// Fails with [`Refused::Members`] if this member is far behind or the leader is too old to provide a read index.
    pub async fn catch_up(&self) -> Result<(), Refused> {
        if planted::is(Bug::ReadUnconfirmed) { Ok(()) } else { self.catching_up.take().await }
    }
}

impl Member {
    /// Returns the latest term in which this member has voted.
    pub(crate) fn word(&self) -> Answered {
        Answered::Word(self.log.term())
    }

    /// Responds to a follower's read index request using only the follower's term report. Returns `None` if the two
    /// members are not a quorum, so that a full confirmation is needed.
    pub(crate) fn newest_by(&self, Word { member, term }: Word) -> Option<Answered> {
        if self.helm.own_reign().is_none_or(|reign| term.max(self.log.term()) > reign.term) {
            return Some(Answered::NotLeading);
        }
        let is_quorum = self.helm.members().is_majority(&BTreeSet::from([member, self.log.id()]));
        (is_quorum && !self.peers.followers.has_lost_log(member)).then(|| self.newest())
    }

    /// Returns the read index. The time is read first, so that it is never newer than the revision.
    pub(crate) fn newest(&self) -> Answered {
        let now_ms = self.engine.readers_now().wall_ms();
        let (revision, index) = (self.engine.revision().0, self.helm.shown().borrow().at.index);
        Answered::Newest(Newest { revision, now_ms, index })
    }

    /// Returns the leader, unless it is unknown or is this member.
    fn leader(&self) -> Option<(u64, Peer)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != self.log.id())?;
        Some((leader, metrics.membership_config.membership().get_node(&leader)?.clone()))
    }
}

impl Asker {
    fn others(&self) -> MutexGuard<'_, Others> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn confirm(self: Arc<Asker>) -> Outcome {
        let Member { helm, log, .. } = &*self.member;
        let reign = helm.own_reign().ok_or(Refused::NotLeading)?;
        let (members, own) = (helm.members(), log.id());
        let mut others: Vec<u64> = members.ids().filter(|id| *id != own && members.votes(*id)).collect();
        let mut later = self.sort(&mut others);
        let ask = |id: u64| {
            let words = self.words_of(id);
            async move { (id, words.take().await) }
        };
        let mut asked: FuturesUnordered<_> = others.into_iter().map(ask).collect();
        let (mut said, mut first) = (BTreeSet::from([own]), Vec::new());
        while !members.is_majority(&said) {
            let answered = match later.is_empty() {
                true => asked.next().await,
                false => tokio::time::timeout(LATE, asked.next()).await.unwrap_or(None),
            };
            match answered {
                Some((id, Ok(()))) => {
                    said.insert(id);
                    first.push(id);
                }
                Some((_, Err(Refused::NotLeading))) => return Err(Refused::NotLeading),
                _ if !later.is_empty() => asked.extend(later.drain(..).map(ask)),
                Some(_) => {}
                None => return Err(Refused::NoMajority),
            }
        }
        self.others().first = first;
        if helm.own_reign() == Some(reign) && log.term() <= reign.term { Ok(()) } else { Err(Refused::NotLeading) }
    }

    /// Keeps in `members` just enough of the usually fastest members for a quorum, and returns the rest.
    fn sort(&self, members: &mut Vec<u64>) -> Vec<u64> {
        let mut others = self.others();
        others.questions += 1;
        if others.questions % TO_ALL == 1 {
            // Forget members that have been removed.
            others.words.retain(|id, _| members.contains(id));
            return Vec::new();
        }
        members.sort_by_key(|id| !others.first.contains(id));
        members.split_off(members.len().div_ceil(2))
    }

    /// Returns the coalescer of term requests for member `id`.
    fn words_of(self: &Arc<Asker>, id: u64) -> Arc<Tickets> {
        let start = || {
            // A strong reference would form a cycle.
            let asker = Arc::downgrade(self);
            Arc::new(Tickets::start(move || {
                let asker = asker.upgrade();
                async move {
                    match asker {
                        Some(asker) => asker.ask_word(id).await,
                        None => Err(Refused::NotLeading),
                    }
                }
            }))
        };
        Arc::clone(self.others().words.entry(id).or_insert_with(start))
    }

    async fn ask_word(&self, id: u64) -> Outcome {
        let Member { helm, peers, patience, .. } = &*self.member;
        let reign = helm.own_reign().ok_or(Refused::NotLeading)?;
        let members = helm.members();
        let peer = members.peer(id).ok_or(Refused::NoMajority)?;
        match peers.ask((id, peer), self.kind, &Question::Word, *patience).await {
            Ok(Answered::Word(term)) if term <= reign.term => Ok(()),
            Ok(Answered::Word(_)) => Err(Refused::NotLeading),
            Ok(_) | Err(_) => Err(Refused::NoMajority),
        }
    }

    async fn catch_up(self: Arc<Asker>) -> Outcome {
        let Member { engine, helm, log, peers, patience, .. } = &*self.member;
        let (id, leader) = self.member.leader().ok_or(Refused::NotLeading)?;
        let question = Question::Newest(Word { member: log.id(), term: log.term() });
        let Newest { revision, now_ms, index } = match peers.ask((id, &leader), self.kind, &question, *patience).await {
            Ok(Answered::Newest(newest)) => newest,
            Ok(Answered::NotLeading) => return Err(Refused::NotLeading),
            Ok(other) => return Err(Refused::Members(other.refused().to_string())),
            Err(_) => return Err(Refused::NoMajority),
        };
        let mut shown = helm.shown();
        let has_all = async {
            let is_there = |shown: &Shown| shown.revision >= revision && shown.at.index >= index;
            while shown.wait_for(is_there).await.is_ok() && engine.has_expiries() {
                // Keys that have expired on the leader must be expired here too. While an entry is being applied, the
                // new time takes effect only when it finishes.
                engine.tick_to(Now::at(now_ms));
                if engine.readers_now().wall_ms() >= now_ms || shown.changed().await.is_err() {
                    break;
                }
            }
        };
        let in_time = tokio::time::timeout(*patience, has_all).await;
        in_time.map_err(|_| Refused::Members("this member is far behind the leader".to_owned()))
    }
}

async fn check_lease(raft: &Raft) -> Outcome {
    match raft.ensure_linearizable(ReadPolicy::LeaseRead).await {
        Ok(_) => Ok(()),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => Err(Refused::NotLeading),
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(Refused::NoMajority),
        Err(RaftError::Fatal(fatal)) => Err(Refused::Stopped(fatal.to_string())),
    }
}
