//! Reads that find whatever was answered before, on any member.
//!
//! **A member's word** is the newest term in which it has voted. When that of most members, given after a read has begun, is not
//! newer than the leader's, no other member can have decided anything before the read.
//!
//! | the read is at | what it waits for |
//! |---|---|
//! | the member that leads | the word of most, after the look into the store |
//! | another one | a question to the leader, which brings the own word along; then until it has what the leader shows |
//!
//! In a cluster of three the leader's word and that of one other are most, so a question to the leader needs no more.
//!
//! It holds only because no member hears of a commit before the leader shows it (`peers`): else a read there, and after it one at
//! the leader, would go back in time.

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

/// After so long without an answer, other members are asked beside those that are mostly the first.
const LATE: Duration = Duration::from_millis(5);

/// One question of so many goes to all members, to learn who is the first.
const TO_ALL: u64 = 256;

type Asking = Pin<Box<dyn Future<Output = Outcome> + Send>>;

/// What is known here, for reads and for the questions of other members.
pub(crate) struct Member {
    pub(crate) engine: Engine,
    pub(crate) helm: Arc<Helm>,
    pub(crate) log: Log,
    pub(crate) raft: Raft,
    pub(crate) peers: Peers,
    /// How long another member may take.
    pub(crate) patience: Duration,
    pub(crate) lease: Duration,
}

/// What reads wait for: those of one thread share it, and connections to other members.
pub struct Reads {
    /// The word of most others.
    confirming: Tickets,
    /// What the leader shows.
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
    /// The word of each.
    words: BTreeMap<u64, Arc<Tickets>>,
    /// Those that were the first to give theirs.
    first: Vec<u64>,
    questions: u64,
}

impl Reads {
    /// In this runtime, where no other has this number.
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

    /// Makes sure that what this member has shown was the newest: most members say that it leads.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn confirm(&self) -> Result<(), Refused> {
        if planted::is(Bug::ReadUnconfirmed) { Ok(()) } else { self.confirming.take().await }
    }

    /// The same without asking: most members have said not long ago that they wait before another one leads. That goes by their
    /// clocks.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn has_lease(&self) -> Result<(), Refused> {
        let Member { helm, log, raft, peers, lease, .. } = &*self.asker.member;
        let (reign, members) = (helm.own_reign().ok_or(Refused::NotLeading)?, helm.members());
        // openraft knows of leadership transfers, which end a lease, but it takes late heartbeats for recent ones.
        let holds =
            |id: &u64| *id == log.id() || peers.followers.with(*id, |other| other.holds_lease(reign.term, *lease));
        if !members.is_majority(&members.ids().filter(holds).collect()) {
            return self.confirm().await;
        }
        check_lease(raft).await
    }

    /// Waits until readers see here whatever was answered before, by any member. For one that does not lead.
    ///
    /// # Errors
    /// [`Refused`]; [`Refused::Members`] where this one is far behind, or the leader of an older version, which can't be asked.
    pub async fn catch_up(&self) -> Result<(), Refused> {
        if planted::is(Bug::ReadUnconfirmed) { Ok(()) } else { self.catching_up.take().await }
    }
}

impl Member {
    /// This member's word.
    pub(crate) fn word(&self) -> Answered {
        Answered::Word(self.log.term())
    }

    /// What another member has to have, which gives its word. None where that is not enough.
    pub(crate) fn newest_by(&self, Word { member, term }: Word) -> Option<Answered> {
        if self.helm.own_reign().is_none_or(|reign| term.max(self.log.term()) > reign.term) {
            return Some(Answered::NotLeading);
        }
        let is_quorum = self.helm.members().is_majority(&BTreeSet::from([member, self.log.id()]));
        (is_quorum && !self.peers.followers.has_lost_log(member)).then(|| self.newest())
    }

    /// The time first: it must not be newer than what it is the time of.
    pub(crate) fn newest(&self) -> Answered {
        let now_ms = self.engine.readers_now().wall_ms();
        let (revision, index) = (self.engine.revision().0, self.helm.shown().borrow().at.index);
        Answered::Newest(Newest { revision, now_ms, index })
    }

    /// Another member that leads.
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

    /// Leaves of these members as many as are needed, those that are mostly the first; returns the others.
    fn sort(&self, members: &mut Vec<u64>) -> Vec<u64> {
        let mut others = self.others();
        others.questions += 1;
        if others.questions % TO_ALL == 1 {
            // Some may be none any more.
            others.words.retain(|id, _| members.contains(id));
            return Vec::new();
        }
        members.sort_by_key(|id| !others.first.contains(id));
        members.split_off(members.len().div_ceil(2))
    }

    /// Where to ask for a member's word.
    fn words_of(self: &Arc<Asker>, id: u64) -> Arc<Tickets> {
        let start = || {
            // Each would keep the other.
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
                // What has expired for the leader's readers has for those here. Amid an entry that comes with its end.
                engine.tick_to(Now::at(now_ms));
                if engine.readers_now().wall_ms() >= now_ms || shown.changed().await.is_err() {
                    break;
                }
            }
        };
        let in_time = tokio::time::timeout(*patience, has_all).await;
        in_time.map_err(|_| Refused::Members("it is far behind".to_owned()))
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
