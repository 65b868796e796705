//! Confirms linearizable reads for all partitions at once. A worker thread asks another node for the terms of many replicas in
//! one request, so a read shares its round trip with the reads of other partitions.
//!
//! The rule for each partition is that of an unpartitioned cluster (`kvd_cluster::Reads`), and uses no clock. If this path
//! fails, the read falls back to asking each member of its own Raft group.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use kvd_cluster::{Cluster, ReadQuorum, TermReport};
use kvd_two_phase::ParticipantState;
use minicbor::{Decode, Encode};
use tokio::sync::oneshot::Receiver;

use super::batcher::{Batcher, Batchers};
use super::replica::Replica;
use super::rpc::{Batch, Kind, Rpc, RpcTarget};
use crate::replicated::handle::SharedConfirmation;

/// One in this many confirmations also goes to the slower followers, to learn whether they have become faster.
const PROBE_PERIOD: u32 = 4_096;

/// Asks a node for the term reports of its replicas of these partitions.
#[derive(Debug, Encode, Decode)]
pub(crate) struct ReportTerms(#[n(0)] pub Vec<u16>);

impl Rpc for ReportTerms {
    const KIND: Kind = Kind::ReportTerms;
    type Response = Vec<Option<TermReport>>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }
}

impl Batch for ReportTerms {
    type Item = u16;
    type Reply = TermReport;
    const FAILS_IF_LATE: bool = true;
    const ITEMS_MAX: usize = 4_096;

    fn of(partitions: Vec<u16>) -> ReportTerms {
        ReportTerms(partitions)
    }
}

/// The state that the confirmations of one worker thread share.
pub(super) struct Confirmations {
    pub(super) batchers: Batchers<ReportTerms>,
    pub(super) count: Cell<u32>,
}

/// One worker thread's view of a replica's role. It is refreshed only when the role changes, so using it takes no lock.
pub(super) struct RoleCache {
    replica: Arc<Replica>,
    /// The replica's member. Each indirection on the path of a GET costs a cache miss.
    cluster: Arc<Cluster>,
    partition: u16,
    confirmations: Rc<Confirmations>,
    cached: RefCell<Option<(u64, Role)>>,
}

#[derive(Clone)]
pub(super) struct Role {
    pub(super) is_voter: bool,
    pub(super) leadership: Option<Rc<Leadership>>,
}

/// The state of one leadership period that reads use.
pub(super) struct Leadership {
    pub(super) quorum: ReadQuorum,
    pub(super) locks: Arc<ParticipantState>,
    /// The nodes of the quorum's partners.
    partners: Vec<Rc<Batcher<ReportTerms>>>,
}

impl RoleCache {
    pub(super) fn new(replica: &Arc<Replica>, confirmations: &Rc<Confirmations>) -> RoleCache {
        RoleCache {
            replica: Arc::clone(replica),
            cluster: Arc::clone(replica.member.cluster()),
            partition: replica.number,
            confirmations: Rc::clone(confirmations),
            cached: RefCell::default(),
        }
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(super) fn get(&self) -> Role {
        let generation = self.cluster().read_generation();
        let mut cached = self.cached.borrow_mut();
        cached.take_if(|(cached_generation, _)| *cached_generation != generation);
        cached.get_or_insert_with(|| (generation, self.load())).1.clone()
    }

    #[cold]
    fn load(&self) -> Role {
        let leadership = self.cluster().read_quorum().and_then(|quorum| {
            let locks = self.replica.participant_state().filter(|locks| locks.leadership() == quorum.leadership_id)?;
            let partners = quorum.partners.iter().map(|(_, address)| self.confirmations.batchers.to(address)).collect();
            Some(Rc::new(Leadership { quorum, locks, partners }))
        });
        Role { is_voter: self.cluster().is_voter(), leadership }
    }

    /// Asks the fastest follower for its term. Returns `None` if no single follower can confirm a read.
    pub(super) fn request_report(&self, leadership: &Leadership) -> Option<Receiver<TermReport>> {
        let count = &self.confirmations.count;
        let fastest = leadership.partners.iter().min_by_key(|partner| partner.latency())?;

        if count.replace(count.get().wrapping_add(1)).is_multiple_of(PROBE_PERIOD) {
            for partner in &leadership.partners {
                drop(partner.submit(self.partition));
            }
        }
        Some(fastest.submit(self.partition))
    }

    /// Returns whether the reads that this thread has made under `leadership` are linearizable. `requested` is the result of
    /// [`request_report`](RoleCache::request_report) after those reads.
    pub(super) async fn confirm(&self, leadership: &Leadership, requested: Option<Receiver<TermReport>>) -> bool {
        let report = match requested {
            Some(requested) => match requested.await {
                Ok(report) => Some(report),
                // That follower no longer counts as the fastest, so this asks another one.
                Err(_) => async { self.request_report(leadership)?.await.ok() }.await,
            },
            None => None,
        };
        self.cluster().confirms(&leadership.quorum, report)
    }
}

impl SharedConfirmation for RoleCache {
    fn confirm(&self) -> LocalBoxFuture<'_, bool> {
        Box::pin(async {
            let Some(leadership) = self.get().leadership else { return false };
            RoleCache::confirm(self, &leadership, self.request_report(&leadership)).await
        })
    }
}
