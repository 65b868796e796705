//! A running member: its store, its log, and the threads and tasks beside them. This file starts and ends them, and reports what
//! the member knows of its group.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvd_engine::{Engine, Member};
use kvd_journal::Disk;
use kvd_types::Revision;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{Instant as _, RaftMetrics};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{Instrument as _, warn};

use crate::catch_up::Download;
use crate::halt::Halt;
use crate::helm::{Helm, OnTokens};
use crate::leader::{self, Heard, Leader};
use crate::log::Log;
use crate::log_writer::{Store, Thread};
use crate::machine::{Machine, Newest};
use crate::member_log::MemberLog;
use crate::network::Network;
use crate::note::{At, Known, Peer};
use crate::peers::{Carrier, Peers};
use crate::raft_config::{Settings, raft_config};
use crate::reads::{self, Reads};
use crate::rounds::Rounds;
use crate::transfer::Uploads;
use crate::types::{Raft, Types};
use crate::{levels, supervisor};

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
    /// Whether it reports a problem, such as a full disk. Only the leader knows.
    pub has_problem: bool,
}

/// A member of a cluster.
pub struct Cluster {
    engine: Engine,
    pub(crate) helm: Arc<Helm>,
    pub(crate) log: Log,
    pub(crate) raft: Raft,
    pub(crate) about_reads: Arc<reads::Member>,
    reads: Reads,
    pub(crate) peers: Peers,
    leader: watch::Receiver<Leader>,
    /// Set when a leader has counted on this member since it began.
    pub(crate) is_counted_on: watch::Sender<bool>,
    /// Set when the member has stopped taking part in Raft, because it has halted, failed or ended.
    pub(crate) has_left: watch::Sender<bool>,
    pub(crate) heard: Arc<Heard>,
    pub(crate) begun: Instant,
    pub(crate) election_timeout: Duration,
    pub(crate) download: Mutex<Download>,
    pub(crate) uploads: Uploads,
    /// The number of snapshots that the store has taken since the log was last purged.
    unpurged_snapshots: AtomicU64,
    /// Held during a membership change.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// A follower that lacks this entry is behind.
    pub(crate) expected_index: AtomicU64,
    pub(crate) shared_settings: Mutex<BTreeMap<String, String>>,
    /// The members whose checksum differed when it was last compared.
    pub(crate) diverged: Mutex<BTreeSet<u64>>,
    /// Until it ends.
    threads: Mutex<Option<Threads>>,
}

struct Threads {
    log: Thread,
    rounds: Rounds,
    supervisor: JoinHandle<()>,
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
    ) -> io::Result<Arc<Cluster>> {
        let Member { engine, applied, shared, writer, .. } = member;
        let known = Known::from_bytes(&shared.note)?;
        let purged = At { term: known.term, index: applied.0 };
        let started = Log::start(writer, disk, Some(purged), settings.newest_bytes, Box::new(Beside(engine.clone())));
        let (log, log_thread) = started.map_err(io::Error::other)?;
        let (peers, election_timeout) = (Peers::new(carrier), settings.election_timeout);
        let helm = Arc::new(Helm::new(engine.clone(), Arc::clone(&peers.clocks), applied, &shared, known, on_tokens));
        engine.set_log(Arc::new(MemberLog { helm: Arc::downgrade(&helm), log: log.clone() }));
        let (replaced, is_replaced) = watch::channel(false);
        let newest = Newest::new(log.clone());
        let machine = Machine { helm: Arc::clone(&helm), log: log.clone(), is_replaced: replaced, newest };
        let config = Arc::new(raft_config(settings).validate().map_err(io::Error::other)?);
        let campaigns_from = Instant::now() + settings.lease();
        let network = Network { peers: peers.clone(), helm: Arc::clone(&helm), election_timeout, campaigns_from };
        let raft = Raft::new(log.id(), config, network, log.clone(), machine).await.map_err(io::Error::other)?;
        let about_reads = Arc::new(reads::Member {
            engine: engine.clone(),
            helm: Arc::clone(&helm),
            log: log.clone(),
            raft: raft.clone(),
            peers: peers.clone(),
            patience: election_timeout,
            lease: settings.lease(),
        });
        let reads = Reads::start(&about_reads, 0);
        let rounds = Rounds::start(&helm, &engine, &raft, election_timeout)?;
        let heard = Arc::new(Heard::new(election_timeout));
        let leader = leader::follow(&raft, helm.reigns(), Arc::clone(&heard));
        tokio::spawn(levels::agree(Arc::clone(&helm), raft.clone(), Arc::clone(&peers.levels), log.id()));
        let cluster = Arc::new(Cluster {
            engine,
            helm,
            log,
            raft,
            about_reads,
            reads,
            peers,
            leader,
            is_counted_on: watch::Sender::new(false),
            has_left: watch::Sender::new(false),
            heard,
            begun: Instant::now(),
            election_timeout,
            download: Mutex::default(),
            uploads: Uploads::default(),
            unpurged_snapshots: AtomicU64::new(0),
            changing: tokio::sync::Mutex::default(),
            expected_index: AtomicU64::new(0),
            shared_settings: Mutex::default(),
            diverged: Mutex::default(),
            threads: Mutex::default(),
        });
        let supervisor = supervisor::run(Arc::downgrade(&cluster), election_timeout / 2);
        let supervisor = tokio::spawn(supervisor.instrument(cluster.helm.span.clone()));
        *cluster.threads() = Some(Threads { log: log_thread, rounds, supervisor, is_replaced });
        Ok(cluster)
    }

    /// How long the leader must be silent before a follower starts an election.
    pub fn election_timeout(&self) -> Duration {
        self.election_timeout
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

    /// Records that the store has taken a snapshot, and purges the log if that is due.
    pub async fn snapshot_made(&self) {
        self.unpurged_snapshots.fetch_add(1, Ordering::Relaxed); // no partner: the count stands for nothing else
        self.purge_if_due().await;
    }

    /// A member that downloads a snapshot needs the entries after it, so the purge waits for one more snapshot if the disk
    /// allows.
    pub(crate) async fn purge_if_due(&self) {
        let tolerated = u64::from(self.uploads.are_active() && !self.log.is_full());
        let due = |count| (count > tolerated).then_some(0);
        // Relaxed: no partner, as in `snapshot_made`.
        if self.unpurged_snapshots.fetch_update(Ordering::Relaxed, Ordering::Relaxed, due).is_ok()
            && let Err(error) = self.raft.trigger().snapshot().await
        {
            warn!("cannot purge the log: {error}");
        }
    }

    /// Returns why this member has left Raft permanently, if it has.
    pub fn halt(&self) -> Option<Halt> {
        self.log.halt()
    }

    /// Waits until this member has left Raft permanently.
    pub async fn halted(&self) -> Halt {
        self.has_left().await;
        match self.halt() {
            Some(halt) => halt,
            None => pending().await,
        }
    }

    pub(crate) async fn has_left(&self) {
        // The sender is here.
        let _ = self.has_left.subscribe().wait_for(|has_left| *has_left).await;
    }

    /// Stops taking part in Raft.
    pub(crate) async fn leave_raft(&self) {
        self.helm.end();
        self.has_left.send_replace(true);
        if let Err(error) = self.raft.shutdown().await {
            warn!("Raft did not stop cleanly: {error}");
        }
    }

    /// Whether the newest membership is a joint configuration.
    pub(crate) fn is_joint(&self) -> bool {
        self.raft.server_metrics().borrow_watched().membership_config.membership().get_joint_config().len() > 1
    }

    /// Where others reach this member, as they know it.
    pub fn peer(&self) -> Option<Peer> {
        self.helm.members().peer(self.id()).cloned()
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
            behind: metrics.replication.as_ref().map(|_| last.saturating_sub(sent_to(&metrics, *id).unwrap_or(0))),
            heard: heard_of(&metrics, *id),
            clock_ahead_ms: self.peers.clocks.ahead_ms(*id),
            has_problem: self.peers.followers.has_problem(*id, self.silence()) || self.has_other_data(*id),
        };
        membership.nodes().map(about).collect()
    }

    /// Who decides, and when that changes.
    pub fn leaders(&self) -> watch::Receiver<Leader> {
        self.leader.clone()
    }

    /// Ends a member's work, in order. The store is closed.
    pub async fn end(&self) {
        let Some(Threads { log, rounds, supervisor, is_replaced }) = self.threads().take() else { return };
        supervisor.abort();
        drop(is_replaced);
        self.log.stop_waiting_for_space();
        self.engine.close();
        self.helm.end();
        if tokio::task::spawn_blocking(move || rounds.end()).await.is_err() {
            warn!("the thread that proposes entries did not stop cleanly");
        }
        self.leave_raft().await;
        self.log.close();
        // It writes what is left.
        let _ = tokio::task::spawn_blocking(move || log.join()).await;
    }

    fn threads(&self) -> MutexGuard<'_, Option<Threads>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }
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
