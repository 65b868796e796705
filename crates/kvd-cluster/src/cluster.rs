//! A member at work: its store, its log, and the threads beside them. Owns how they begin and end, what is known of the cluster,
//! and what other members are answered.

use std::future::pending;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_engine::{Engine, Member};
use kvd_journal::Disk;
use kvd_types::Revision;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{Config, EntryPayload, Instant as _, RaftMetrics, SnapshotPolicy};
use tokio::sync::watch;
use tracing::warn;

use crate::clock::{Clocks, wall_ms};
use crate::helm::{Helm, OnTokens};
use crate::leader::{self, Heard, Leader};
use crate::levels;
use crate::log::Log;
use crate::log_writer::{Store, Thread};
use crate::machine::{Carried, Machine};
use crate::member_log::MemberLog;
use crate::note::{At, Ballot, Known, LEVEL, Peer, from_bytes, to_bytes};
use crate::peers::{Carrier, Network, Peers};
use crate::reads::{self, Reads};
use crate::rounds::Rounds;
use crate::transfer::{fetch, part};
use crate::types::{Proposal, Raft, Types};
use crate::wire::{Answer, Answered, Enter, Named, Question};

/// How a member behaves. All have the same.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How long a leader may be silent before another member wants to lead. Members are asked several times as often.
    pub patience: Duration,
    /// Entries that a snapshot has, and that are kept for members which are only a little behind.
    pub kept_entries: u64,
    /// Bytes of the newest entries that are kept in memory.
    pub newest_bytes: usize,
}

/// Why a member can't do what it was asked.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Refused {
    /// Another member leads, or none.
    #[error("this member does not lead")]
    NotLeading,
    /// Most members did not answer.
    #[error("most members of the cluster can't be reached")]
    NoMajority,
    /// The members were not changed.
    #[error("the members stay as they are: {0}")]
    Members(String),
    /// The member has stopped.
    #[error("this member has stopped: {0}")]
    Stopped(String),
}

/// What is known of a member.
#[derive(Clone, Debug)]
pub struct About {
    /// Its number.
    pub id: u64,
    /// Where others reach it.
    pub address: String,
    /// Whether it is the one that leads.
    pub leads: bool,
    /// Whether it counts for a majority.
    pub votes: bool,
    /// Entries of the log that it lacks. Only the member that leads knows.
    pub behind: Option<u64>,
    /// How long ago it was heard of, likewise.
    pub heard: Option<Duration>,
    /// How far its clock is ahead of this member's, in ms, as far as this one knows.
    pub clock_ahead_ms: Option<i64>,
}

/// A member of a cluster.
pub struct Cluster {
    engine: Engine,
    pub(crate) helm: Arc<Helm>,
    log: Log,
    pub(crate) raft: Raft,
    about_reads: Arc<reads::Member>,
    reads: Reads,
    pub(crate) peers: Peers,
    leader: watch::Receiver<Leader>,
    /// Set when a leader has counted on this member since it began.
    is_counted_on: watch::Sender<bool>,
    heard: Arc<Heard>,
    begun: Instant,
    /// How long a leader may be silent.
    patience: Duration,
    /// Until it ends.
    threads: Mutex<Option<Threads>>,
}

/// Longer questions than this, in bytes, need waiting.
const SHORT_BYTES: usize = 64;

struct Threads {
    log: Thread,
    rounds: Rounds,
    is_replaced: watch::Receiver<bool>,
}

struct Beside(Engine);

impl Store for Beside {
    fn snapshot_bytes(&self) -> u64 {
        self.0.snapshot_bytes()
    }

    fn note_appended(&self, bytes: u64, durable: Revision) {
        self.0.note_appended(bytes, durable);
    }

    fn now_ms(&self) -> u64 {
        self.0.now().wall_ms()
    }
}

impl Cluster {
    /// Begins a member's work, in a runtime of several threads.
    ///
    /// # Errors
    /// Its log can't be read, or the system gives no thread.
    pub async fn start(
        member: Member,
        disk: Arc<dyn Disk>,
        carrier: Arc<dyn Carrier>,
        settings: Settings,
        on_tokens: OnTokens,
    ) -> io::Result<Cluster> {
        let Member { engine, applied, shared, writer, .. } = member;
        let known = Known::from_bytes(&shared.note)?;
        let purged = At { term: known.term, index: applied.0 };
        let started = Log::start(writer, disk, Some(purged), settings.newest_bytes, Box::new(Beside(engine.clone())));
        let (log, log_thread) = started.map_err(io::Error::other)?;
        let clocks = Arc::new(Clocks::default());
        let is_removed: Arc<watch::Sender<bool>> = Arc::default();
        let helm = Arc::new(Helm::new(engine.clone(), Arc::clone(&clocks), applied, &shared, known, on_tokens));
        engine.set_log(Arc::new(MemberLog { helm: Arc::downgrade(&helm), log: log.clone() }));
        let (replaced, is_replaced) = watch::channel(false);
        let machine = Machine { helm: Arc::clone(&helm), log: log.clone(), is_replaced: replaced };
        let peers = Peers { carrier, clocks, pause: settings.patience / 10, is_removed, levels: Arc::default() };
        let config = Arc::new(config(settings).validate().map_err(io::Error::other)?);
        let network = Network { peers: peers.clone(), helm: Arc::clone(&helm) };
        let raft = Raft::new(log.id(), config, network, log.clone(), machine).await.map_err(io::Error::other)?;
        let about_reads = Arc::new(reads::Member {
            engine: engine.clone(),
            helm: Arc::clone(&helm),
            log: log.clone(),
            raft: raft.clone(),
            peers: peers.clone(),
            patience: settings.patience / 2,
        });
        let reads = Reads::start(&about_reads, 0);
        let rounds = Rounds::start(&helm, &engine, &raft, settings.patience)?;
        let heard = Arc::new(Heard::new(settings.patience));
        let leader = leader::follow(&raft, helm.reigns(), Arc::clone(&heard));
        tokio::spawn(levels::agree(Arc::clone(&helm), raft.clone(), Arc::clone(&peers.levels), log.id()));
        let threads = Mutex::new(Some(Threads { log: log_thread, rounds, is_replaced }));
        let is_counted_on = watch::Sender::new(false);
        let (begun, patience) = (Instant::now(), settings.patience);
        Ok(Cluster {
            engine,
            helm,
            log,
            raft,
            about_reads,
            reads,
            peers,
            leader,
            is_counted_on,
            heard,
            begun,
            patience,
            threads,
        })
    }

    /// Its store.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// This member's number.
    pub fn id(&self) -> u64 {
        self.log.id()
    }

    /// The member that leads, as far as this one knows, and where others reach it.
    pub fn leader(&self) -> Option<(u64, Peer)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let peer = metrics.membership_config.membership().get_node(&leader)?.clone();
        Some((leader, peer))
    }

    /// Whether this member decides.
    pub fn leads(&self) -> bool {
        self.reign().is_some()
    }

    /// The reign of this member, if it has one. None has the number of another.
    pub fn reign(&self) -> Option<u64> {
        self.helm.own_reign().map(|reign| reign.number)
    }

    /// How often the members have voted.
    pub fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    /// The newest entry that the store has.
    pub fn applied(&self) -> u64 {
        self.helm.applied()
    }

    /// Waits until the store is to be opened again, since another member's snapshot has come.
    pub async fn is_replaced(&self) {
        let is_replaced = self.threads().as_ref().map(|threads| threads.is_replaced.clone());
        let is_so = match is_replaced {
            Some(mut is_replaced) => is_replaced.wait_for(|is_replaced| *is_replaced).await.is_ok(),
            None => false,
        };
        if !is_so {
            // It has ended.
            pending().await
        }
    }

    /// Waits until this member leads, or another one that leads counts on it.
    pub async fn is_counted(&self) {
        let (mut reigns, mut followed) = (self.helm.reigns(), self.is_counted_on.subscribe());
        // Neither ends before this.
        tokio::select! {
            _ = reigns.wait_for(Option::is_some) => {}
            _ = followed.wait_for(|is_counted_on| *is_counted_on) => {}
        }
    }

    /// Waits until this member is none any more.
    pub async fn is_removed(&self) {
        if self.peers.is_removed.subscribe().wait_for(|is_removed| *is_removed).await.is_err() {
            pending().await
        }
    }

    /// What reads wait for.
    pub fn reads(&self) -> &Reads {
        &self.reads
    }

    /// The same for a thread that has a runtime of its own, which calls this. `number` is no other thread's, and not 0.
    pub fn reads_of(&self, number: usize) -> Reads {
        Reads::start(&self.about_reads, number)
    }

    /// Waits until readers see this commit here.
    pub async fn shows(&self, revision: Revision) {
        self.helm.shows(revision).await;
    }

    /// The store has made a snapshot: what it has of the log may go.
    pub async fn snapshot_made(&self) {
        if let Err(error) = self.raft.trigger().snapshot().await {
            warn!("the log stays as long as it is: {error}");
        }
    }

    /// The member to ask instead.
    fn elsewhere(&self, refused: &Refused) -> io::Result<Answered> {
        match self.leader().filter(|(id, _)| matches!(refused, Refused::NotLeading) && *id != self.id()) {
            Some((_, leader)) => Ok(Answered::Elsewhere(leader)),
            None => Err(io::Error::other(refused.to_string())),
        }
    }

    /// Where others reach this member, as they know it.
    pub fn peer(&self) -> Option<Peer> {
        self.helm.known().1.members.peer(self.id()).cloned()
    }

    /// All members, in order of their numbers.
    pub fn members(&self) -> Vec<About> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let about = |(id, peer): (&u64, &Peer)| About {
            id: *id,
            address: peer.address.clone(),
            leads: metrics.current_leader == Some(*id),
            votes: membership.voter_ids().any(|voter| voter == *id),
            behind: sent_to(&metrics, *id).map(|sent| last.saturating_sub(sent)),
            heard: heard_of(&metrics, *id),
            clock_ahead_ms: self.peers.clocks.ahead_ms(*id),
        };
        membership.nodes().map(about).collect()
    }

    /// Who decides, and when that changes.
    pub fn leaders(&self) -> watch::Receiver<Leader> {
        self.leader.clone()
    }

    /// Answers what another member asks.
    pub async fn answer(&self, question: Bytes) -> Bytes {
        let what = match from_bytes(&question) {
            Ok(question) => self.answer_to(question).await,
            Err(error) => Err(error),
        };
        self.answer_with(what.unwrap_or_else(refuse))
    }

    /// The same for a question that needs no waiting, as reads have them. None for any other.
    pub fn answer_at_once(&self, question: &[u8]) -> Option<Bytes> {
        if question.len() > SHORT_BYTES {
            return None;
        }
        let what = match from_bytes(question) {
            Ok(Question::Word) => self.about_reads.word(),
            Ok(Question::Newest(word)) => self.about_reads.newest_by(word)?,
            _ => return None,
        };
        Some(self.answer_with(what))
    }

    fn answer_with(&self, what: Answered) -> Bytes {
        to_bytes(&Answer { member: self.id(), wall_ms: wall_ms(), what, level: LEVEL }).into()
    }

    async fn answer_to(&self, question: Question) -> io::Result<Answered> {
        Ok(match question {
            Question::Word => self.about_reads.word(),
            Question::Newest(word) => match self.about_reads.newest_by(word) {
                Some(newest) => newest,
                None => {
                    self.reads.confirm().await.map_err(io::Error::other)?;
                    self.about_reads.newest()
                }
            },
            Question::Append(append) => {
                let mut request = append.into_request()?;
                self.reserve(&mut request).await?;
                let appended = self.raft.append_entries(request).await.map_err(io::Error::other)?.into();
                if matches!(appended, Answered::Done | Answered::DoneUpTo(_)) {
                    self.heard.note();
                    self.is_counted_on.send_replace(true);
                }
                appended
            }
            Question::Vote(candidate) | Question::WouldVote(candidate) if self.has_removed(candidate.id()).await => {
                Answered::Removed
            }
            // Another member may have a lease that this one has promised before it ended.
            Question::Vote(candidate) | Question::WouldVote(candidate)
                if !candidate.is_asked_for() && self.begun.elapsed() < self.patience =>
            {
                return Err(io::Error::other("it has just begun, and votes soon"));
            }
            Question::Vote(candidate) => {
                self.raft.vote(candidate.into_request()).await.map_err(io::Error::other)?.into()
            }
            Question::WouldVote(candidate) => {
                self.raft.pre_vote(candidate.into_request()).await.map_err(io::Error::other)?.into()
            }
            Question::Lead(transfer) => {
                let led = self.raft.handle_transfer_leader(transfer.into_request()).await.map_err(io::Error::other)?;
                led.map_err(io::Error::other)?;
                Answered::Done
            }
            Question::Health => Answered::Health(self.health()),
            Question::Fetch(vote) => self.fetch(vote).await?,
            Question::Part(asked) => Answered::Part(part(self.log.snapshots(), asked)?),
            Question::Name => match self.name().await {
                Ok(id) => Answered::Named(Named { id, epoch: self.engine.epoch().0 }),
                Err(refused) => self.elsewhere(&refused)?,
            },
            Question::Tokens(tokens) => match self.decide_tokens(tokens).await {
                Ok(()) => Answered::Done,
                Err(refused) => self.elsewhere(&refused)?,
            },
            Question::Enter(Enter { level, .. }) if level < self.helm.known().1.level => {
                let why = "the members know what this version of kvd does not: install theirs";
                return Err(io::Error::other(why));
            }
            Question::Enter(Enter { id, peer, .. }) => match self.add(id, peer).await {
                Ok(()) => Answered::Done,
                Err(refused) => self.elsewhere(&refused)?,
            },
        })
    }

    /// Whether this is no member any more, for certain: it would want to lead for ever, and never hear why it can't.
    async fn has_removed(&self, id: u64) -> bool {
        self.leads() && self.members().iter().all(|member| member.id != id) && self.reads.confirm().await.is_ok()
    }

    /// Takes room for entries before openraft has them: for a log that can't take what it was given there is no way back.
    async fn reserve(&self, request: &mut AppendEntriesRequest<Types>) -> io::Result<()> {
        for entry in &mut request.entries {
            if let EntryPayload::Normal(proposal) = &mut entry.payload {
                let room = self.log.reserve(&proposal.encoded).await.map_err(io::Error::other)?;
                *proposal = Proposal::new(proposal.encoded.clone(), Some(room));
            }
        }
        Ok(())
    }

    /// Gets the leader's newest snapshot. Then the store is opened again.
    async fn fetch(&self, vote: Ballot) -> io::Result<Answered> {
        let Some(leader) = self.leader().filter(|(id, _)| *id == vote.member) else {
            return Err(io::Error::other("the member that leads is not known yet"));
        };
        let (arriving, at) = fetch(&self.peers, (leader.0, &leader.1), self.log.snapshots(), || {}).await?;
        let meta = SnapshotMetaOf::<Types> { last_log_id: Some(at.into()), ..SnapshotMetaOf::<Types>::default() };
        let snapshot = SnapshotOf::<Types, Carried> { meta, snapshot: Carried::Arriving(Box::new(arriving)) };
        tokio::select! {
            () = self.is_replaced() => Err(io::Error::other("the snapshot is there, and the member starts again with it")),
            installed = self.raft.install_full_snapshot(vote.into(), snapshot) => {
                Ok(Answered::Higher(Ballot::from(&installed.map_err(io::Error::other)?.vote)))
            }
        }
    }

    /// Ends a member's work, in order. The store is closed.
    pub async fn end(&self) {
        let Some(Threads { log, rounds, is_replaced }) = self.threads().take() else { return };
        drop(is_replaced);
        self.engine.close();
        self.helm.end();
        let ended = tokio::task::spawn_blocking(move || rounds.end()).await;
        if ended.is_err() || self.raft.shutdown().await.is_err() {
            warn!("the member did not end in order");
        }
        self.log.close();
        // It writes what is left.
        let _ = tokio::task::spawn_blocking(move || log.join()).await;
    }

    fn threads(&self) -> MutexGuard<'_, Option<Threads>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn refuse(error: io::Error) -> Answered {
    Answered::Refused(error.to_string())
}

/// The newest entry that a member is known to have. Only the one that leads knows.
pub(crate) fn sent_to(metrics: &RaftMetrics<Types>, id: u64) -> Option<u64> {
    metrics.replication.as_ref()?.get(&id)?.as_ref().map(|sent| sent.index())
}

/// How long ago a member was heard of, likewise.
fn heard_of(metrics: &RaftMetrics<Types>, id: u64) -> Option<Duration> {
    metrics.heartbeat.as_ref()?.get(&id)?.as_ref().map(|heard| heard.elapsed())
}

pub(crate) fn refused(error: &RaftError<Types, ClientWriteError<Types>>) -> Refused {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Refused::NotLeading,
        RaftError::APIError(error) => Refused::Members(error.to_string()),
        RaftError::Fatal(fatal) => Refused::Stopped(fatal.to_string()),
    }
}

fn config(Settings { patience, kept_entries, .. }: Settings) -> Config {
    let patience_ms = patience.as_millis() as u64;
    Config {
        cluster_name: "kvd".to_owned(),
        heartbeat_interval: patience_ms / 6,
        // The most is also how long members wait for a leader that is silent, before they count these. Both together come to the
        // patience at least.
        election_timeout_min: patience_ms * 3 / 10,
        election_timeout_max: patience_ms * 7 / 10,
        // The store makes them when it is time.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: kept_entries,
        max_payload_entries: 1_000,
        enable_pre_vote: Some(true),
        // A member that has started again asks the others.
        enable_leader_restore: Some(false),
        ..Config::default()
    }
}
