//! This server as a member of a cluster: where requests are carried out, here or by another member, and whether what this one
//! shows is the newest. How members agree is `kvd-cluster`'s, which has threads of its own here.

mod changes;

use std::fs;
use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use kvd_cluster::{Cluster, Leader, Lines, Links, OnTokens, Outgoing, Peer, Purpose, Refused, Settings, Tokens};
use kvd_journal::Disk;
use kvd_types::Revision;
use kvd_wire::rest::body::{ClusterAnswer, ClusterMember};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tracing::debug;

pub(super) use self::changes::{lead, remove};
use crate::config::Config;

/// How long the cluster's threads may take to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request waits for a member that leads.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a change of tokens may take. `kvd token` waits a little longer.
const TOKENS_TIMEOUT: Duration = Duration::from_secs(4);

/// Between two tries to reach the member that leads.
const PAUSE: Duration = Duration::from_millis(100);

/// Entries of the log that are kept for members which are a little behind. In a debug build they are few, so that tests have
/// members which are far behind.
const KEPT_ENTRIES: u64 = if cfg!(debug_assertions) { 200 } else { 10_000 };

/// Threads for what members say to each other.
const THREADS: usize = 2;

/// Bytes of the newest entries of the log that a server keeps in memory.
pub(super) const NEWEST_BYTES: u64 = 16 << 20;

/// The secret's file in a data directory.
pub(crate) const SECRET_FILE: &str = "cluster.secret";

/// This server's part in a cluster.
pub(super) struct Member {
    cluster: Arc<Cluster>,
    links: Links,
    leader: watch::Receiver<Leader>,
    /// Answers without an end are to end that another member gives.
    is_stopping: watch::Sender<bool>,
    /// What the cluster runs in; none when it has ended, and for a replica, which uses its node's.
    runtime: Mutex<Option<Runtime>>,
    handle: Handle,
}

/// No member of the cluster decides, or this one is not sure whether it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NoLeader;

/// The member that carries a request out.
pub(super) enum Way {
    Here,
    There(Peer),
}

/// The threads in which members speak to each other.
///
/// # Errors
/// The system gives none.
pub(super) fn runtime() -> anyhow::Result<Runtime> {
    let runtime = Builder::new_multi_thread().worker_threads(THREADS).thread_name("kvd-cluster").enable_all().build();
    runtime.context("starting the cluster's threads")
}

/// How a member behaves that keeps so many bytes of its log in memory.
pub(super) fn settings(config: &Config, newest_bytes: u64) -> Settings {
    let election_timeout = config.cluster.election_timeout;
    Settings { election_timeout, kept_entries: KEPT_ENTRIES, newest_bytes: newest_bytes as usize }
}

/// The connections to other members.
///
/// # Errors
/// The secret can't be read.
pub(super) fn links(config: &Config) -> anyhow::Result<Links> {
    let path = config.cluster.secret_file.clone().unwrap_or_else(|| config.data_dir.join(SECRET_FILE));
    let secret = fs::read(&path).with_context(|| {
        format!("can't read the cluster's secret, {}: copy that of another member there", path.display())
    })?;
    super::links_with_secret(&path, &secret)
}

impl Member {
    /// Begins its part, with a store that was just opened.
    ///
    /// # Errors
    /// Its log can't be read, or the system gives no thread.
    pub(super) fn start(
        member: kvd_engine::Member,
        disk: Arc<dyn Disk>,
        links: Links,
        config: &Config,
        runtime: Runtime,
        on_tokens: OnTokens,
    ) -> anyhow::Result<Member> {
        let links = links.of(member.engine.epoch());
        let carrier = Arc::new(Lines::new(links.clone(), None));
        let cluster =
            runtime.block_on(Cluster::start(member, disk, carrier, settings(config, NEWEST_BYTES), on_tokens))?;
        cluster.set_shared_settings(config.shared_settings.clone());
        let member = Member::new(cluster, links, runtime.handle().clone());
        Ok(Member { runtime: Mutex::new(Some(runtime)), ..member })
    }

    /// One that has begun in this runtime.
    pub(super) fn new(cluster: Arc<Cluster>, links: Links, handle: Handle) -> Member {
        let (leader, is_stopping) = (cluster.leaders(), watch::Sender::new(false));
        Member { cluster, links, leader, is_stopping, runtime: Mutex::new(None), handle }
    }

    pub(super) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.handle
    }

    /// Where others reach it: what the configuration says, else what they know, else the address by which it reaches them.
    ///
    /// # Errors
    /// None of them can be found, or they know another address.
    pub(super) fn address(&self, config: &Config) -> anyhow::Result<String> {
        match (&config.cluster.address, self.cluster.peer()) {
            (Some(address), Some(Peer { address: known })) if *address != known => bail!(
                "the other members reach this one at {known}, and would not find it at {address}: leave out --cluster \
                 (cluster.address), or remove this member and have it join with an empty data directory"
            ),
            (_, Some(Peer { address })) => Ok(address),
            (_, None) if config.cluster.join.is_empty() => bail!(
                "this server is in no cluster yet, or not any more: start it with --join, and an empty data directory where it \
                 was taken out"
            ),
            (Some(address), None) => Ok(address.clone()),
            (None, None) => own_address(&config.cluster.join)
                .context("the other members have to reach this one: say where with --cluster HOST:PORT"),
        }
    }

    /// Becomes one of those that vote, under this address, if it is none.
    ///
    /// # Errors
    /// No other member was reached, or none leads.
    pub(super) async fn enter(&self, address: &str, members: &[String]) -> io::Result<()> {
        let (cluster, members) = (Arc::clone(&self.cluster), members.to_vec());
        let peer = Peer { address: address.to_owned() };
        let entered = self.handle.spawn(async move { cluster.enter(peer, &members).await });
        entered.await.map_err(io::Error::other)?
    }

    /// Waits until this one counts for the cluster, but not for long: the others may be gone.
    pub(super) async fn is_counted(&self) {
        let _ = tokio::time::timeout(2 * self.cluster.election_timeout(), self.cluster.is_counted()).await;
    }

    /// The member that decides at the moment.
    pub(super) fn leader(&self) -> Leader {
        self.leader.borrow().clone()
    }

    /// The member that carries a request out. Waits for a while if none does. What another member has sent is sent to no third
    /// one.
    pub(super) async fn way(&self, is_forwarded: bool) -> Result<Way, NoLeader> {
        let mut leader = self.leader.clone();
        let is_known = |leader: &Leader| match leader {
            Leader::Unknown => false,
            Leader::Here => true,
            Leader::There(_) => !is_forwarded,
        };
        let known = tokio::select! {
            biased;
            known = tokio::time::timeout(LEADER_TIMEOUT, leader.wait_for(is_known)) => known,
            // A stopping member no longer hears the leader, and waiting would only delay its exit.
            () = self.watches_end() => return Err(NoLeader),
        };
        match known {
            Ok(Ok(leader)) => match &*leader {
                Leader::Here => Ok(Way::Here),
                Leader::There(peer) => Ok(Way::There(peer.clone())),
                Leader::Unknown => Err(NoLeader),
            },
            _ => Err(NoLeader),
        }
    }

    /// Waits until another member leads than the one at `peer`, or, without it, than this one.
    pub(super) async fn is_over(&self, peer: Option<&Peer>) {
        let is_over = |leader: &Leader| match (leader, peer) {
            (Leader::There(now), Some(peer)) => now != peer,
            (Leader::Here, None) => false,
            _ => true,
        };
        if self.leader.clone().wait_for(is_over).await.is_err() {
            // The member has ended, and with it the server ends.
            pending().await
        }
    }

    /// The same, and until what was asked before that has had time to be answered.
    pub(super) async fn is_long_over(&self, peer: &Peer) {
        self.is_over(Some(peer)).await;
        tokio::time::sleep(self.cluster.election_timeout()).await;
    }

    /// What the reads of a worker wait for, which calls this.
    pub(super) fn reads_of(&self, worker: usize) -> kvd_cluster::Reads {
        self.cluster.reads_of(worker + 1)
    }

    /// Makes sure that what this member has shown since then was the newest. `own` are the worker's.
    ///
    /// # Errors
    /// It does not lead, or not in the reign `since` any more; or most others don't say so.
    pub(super) async fn confirm(
        &self,
        own: &kvd_cluster::Reads,
        reads: Reads,
        since: Option<u64>,
    ) -> Result<(), NoLeader> {
        let confirmed = match reads {
            Reads::Linearizable => own.confirm().await,
            // Boxed: otherwise each connection of any server would keep 2 KB for it.
            Reads::Lease => Box::pin(own.has_lease()).await,
            Reads::Local(_) => Ok(()),
        };
        // Between two reigns another member may have changed what was read.
        let is_of_reign = || reads.is_local() || since.is_some() && since == self.reign();
        if confirmed.is_ok() && is_of_reign() { Ok(()) } else { Err(NoLeader) }
    }

    /// Waits until readers see here whatever was answered before, by any member. Returns false where only the leader can answer.
    ///
    /// # Errors
    /// No member leads for a while.
    pub(super) async fn catches_up(&self, own: &kvd_cluster::Reads) -> Result<bool, NoLeader> {
        let catching_up = async {
            loop {
                let Way::There(leader) = self.way(false).await? else { return Ok(false) };
                match own.catch_up().await {
                    Ok(()) => return Ok(true),
                    Err(Refused::Members(_)) => return Ok(false),
                    Err(_) => self.is_over_soon(&leader).await,
                }
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, catching_up).await.unwrap_or(Err(NoLeader))
    }

    /// Waits until readers see this revision here. Returns whether it has come to that in time.
    pub(super) async fn shows(&self, revision: Revision) -> bool {
        tokio::time::timeout(LEADER_TIMEOUT, self.cluster.shows(revision)).await.is_ok()
    }

    /// The time in which this member decides, by its number; none where another does.
    pub(super) fn reign(&self) -> Option<u64> {
        self.cluster.reign()
    }

    /// Ends the watches that another member answers: the server stops.
    pub(super) fn end_watches(&self) {
        self.is_stopping.send_replace(true);
    }

    /// Waits until they are to end.
    pub(super) async fn watches_end(&self) {
        // The sender is here.
        let _ = self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Connects to the member that leads; none if that is this one. Where it is gone, waits for the next one.
    ///
    /// # Errors
    /// There was none for a while.
    pub(super) async fn connect(
        &self,
        is_forwarded: bool,
        purpose: &Purpose,
    ) -> Result<Option<(Peer, Outgoing)>, NoLeader> {
        let connecting = async {
            loop {
                let Way::There(peer) = self.way(is_forwarded).await? else { return Ok(None) };
                tokio::select! {
                    connected = self.links.connect(&peer.address, purpose) => match connected {
                        Ok(stream) => return Ok(Some((peer, stream))),
                        Err(error) => debug!(%error, "cannot connect to the leader"),
                    },
                    () = self.is_over(Some(&peer)) => {}
                }
                self.is_over_soon(&peer).await;
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, connecting).await.unwrap_or(Err(NoLeader))
    }

    /// The same where this one may serve itself, as it does others.
    ///
    /// # Errors
    /// As `connect`.
    pub(super) async fn connect_anywhere(&self, purpose: &Purpose) -> Result<(Peer, Outgoing), NoLeader> {
        if let Some(connected) = self.connect(false, purpose).await? {
            return Ok(connected);
        }
        let own = self.cluster.peer().ok_or(NoLeader)?;
        let stream = self.links.connect(&own.address, purpose).await.map_err(|_| NoLeader)?;
        Ok((own, stream))
    }

    /// Waits until this member leads no more, should it ever.
    pub(super) async fn is_deposed(&self) {
        // It fails where the member has ended, and with it the server ends.
        if self.leader.clone().wait_for(|leader| *leader == Leader::Here).await.is_err() {
            pending().await
        }
        self.is_over(None).await;
    }

    /// Waits a moment for another member to lead than this one, which may lead on, and be there again.
    pub(super) async fn is_over_soon(&self, peer: &Peer) {
        let _ = tokio::time::timeout(PAUSE, self.is_over(Some(peer))).await;
    }

    /// What it knows of others before they have spoken.
    pub(super) fn links(&self) -> &Links {
        &self.links
    }

    /// Has another member lead, if this one does, so that clients need not wait until it is missed.
    pub(super) async fn hand_over(&self) {
        let cluster = Arc::clone(&self.cluster);
        let handed_over = self.handle.spawn(async move { cluster.hand_over().await });
        if matches!(handed_over.await, Ok(true)) {
            // Without a word from it the others choose one by themselves.
            let mut leader = self.leader.clone();
            let has_successor = leader.wait_for(|leader| matches!(leader, Leader::There(_)));
            let _ = tokio::time::timeout(self.cluster.election_timeout(), has_successor).await;
        }
    }

    /// Has all members know this of tokens.
    ///
    /// # Errors
    /// Nobody leads, or it is not known whether it came to that.
    pub(super) async fn change_tokens(&self, tokens: Tokens) -> Result<(), Problem> {
        let cluster = Arc::clone(&self.cluster);
        // Whoever is told that the outcome is unknown must not see it change for ever: it is given up with the time.
        let changing = async move { tokio::time::timeout(TOKENS_TIMEOUT, cluster.change_tokens(tokens)).await };
        match self.handle.spawn(changing).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(Refused::NotLeading | Refused::NoMajority))) => Err(Problem::no_leader()),
            Ok(Ok(Err(refused @ Refused::Members(_)))) => Err(Problem::members_unchanged(refused.to_string())),
            _ => Err(Problem::outcome_unknown()),
        }
    }

    /// Waits until the store is to be opened again.
    pub(super) async fn is_replaced(&self) {
        self.cluster.is_replaced().await;
    }

    /// The store has made a snapshot: the log can be shorter.
    pub(super) fn snapshot_made(&self) {
        self.handle.block_on(self.cluster.snapshot_made());
    }

    /// All members, as far as this one knows.
    pub(super) fn members(&self) -> ClusterAnswer {
        // One that most others don't hear does not lead, whatever it was.
        let has_leader = self.leader() != Leader::Unknown;
        let members = self.cluster.members().into_iter().map(|member| ClusterMember {
            id: member.id,
            address: member.address,
            role: if member.leads && has_leader {
                "leader".into()
            } else if member.votes {
                "follower".into()
            } else {
                "joining".into()
            },
            behind: member.behind,
            heard_ms: member.heard.map(|heard| heard.as_millis() as u64),
            clock_ahead_ms: member.clock_ahead_ms,
        });
        ClusterAnswer { member: Some(self.cluster.id()), members: members.collect(), term: self.cluster.term() }
    }

    /// Ends it, in order. Not in a thread that serves.
    pub(super) fn end(&self) {
        let runtime = self.runtime.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.handle.block_on(self.cluster.end());
        if let Some(runtime) = runtime {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
    }
}

/// The address by which this machine reaches one of these members, with the same port.
pub(super) fn own_address(members: &[String]) -> io::Result<String> {
    let mut failure = io::Error::other("no member is named");
    for member in members {
        match member.to_socket_addrs().and_then(|mut found| found.next().map(address_towards).transpose()) {
            Ok(Some(address)) => return Ok(address.to_string()),
            Ok(None) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Sends nothing: the system only says which way it would take.
fn address_towards(member: SocketAddr) -> io::Result<SocketAddr> {
    let anywhere: IpAddr = if member.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((anywhere, 0))?;
    socket.connect(member)?;
    Ok(SocketAddr::new(socket.local_addr()?.ip(), member.port()))
}

/// By the system clock, in ms since 1970.
pub(super) fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |wall| wall.as_millis() as u64)
}
