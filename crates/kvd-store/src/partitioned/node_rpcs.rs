//! Internal RPCs between nodes, which are not made on behalf of a client.

use std::time::Duration;

use kvd_rest::body::{Format, Message as _};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use tokio::time::timeout;

use super::map::{REPORT_PERIOD, Report};
use super::router::{Handler, Target};
use super::rpc::{Kind, Rpc, RpcTarget};
use crate::local::storage::Storage;

/// Long-polls for a node's status report. The call returns when the report's version differs from the given version, or
/// after `REPORT_PERIOD`.
#[derive(Debug, Encode, Decode)]
pub(crate) struct NextReport(#[n(0)] pub Option<u64>);

impl Rpc for NextReport {
    const KIND: Kind = Kind::Report;
    type Response = Report;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }
}

impl Handler for NextReport {
    async fn run(&self, at: &Target<'_>) -> Option<Report> {
        let mut reports = at.store.node.report.subscribe();
        let _ = timeout(REPORT_PERIOD, reports.wait_for(|report| Some(report.version) != self.0)).await;
        Some(reports.borrow().clone())
    }
}

/// Asks whether the replica with this ID is a member of its Raft group.
#[derive(Debug, Encode, Decode)]
pub(crate) struct IsMember(#[n(0)] pub u64);

impl Rpc for IsMember {
    const KIND: Kind = Kind::IsMember;
    type Response = bool;
}

impl Handler for IsMember {
    async fn run(&self, at: &Target<'_>) -> Option<bool> {
        at.group.member.cluster().has_member(self.0).await.ok()
    }
}

/// Asks a replica to take a snapshot if its latest one is old. Copying a snapshot is throttled, but replicating the log
/// after it is not.
#[derive(Debug, Encode, Decode)]
pub(crate) struct NewSnapshot;

/// Before a replica is copied, a new snapshot is taken if more than this much log has been written since the latest
/// snapshot.
const LOG_BYTES_MAX: u64 = 4 << 20;

impl Rpc for NewSnapshot {
    const KIND: Kind = Kind::NewSnapshot;
    /// The error says why no snapshot was taken.
    type Response = Result<(), String>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }
}

impl Handler for NewSnapshot {
    async fn run(&self, at: &Target<'_>) -> Option<Self::Response> {
        let storage = at.storage();
        if storage.engine.durability()?.journal_bytes <= LOG_BYTES_MAX {
            return Some(Ok(()));
        }
        Some(storage.snapshots.wait_for_result(storage.snapshots.request_throttled()).await)
    }
}

/// Waits until the node has applied everything that the node group has committed so far.
#[derive(Debug, Encode, Decode)]
pub(crate) struct CatchUp;

/// How long a node tries to catch up with the leader. It is shorter than the time that `kvd token` waits for a
/// response.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl Rpc for CatchUp {
    const KIND: Kind = Kind::CatchUp;
    type Response = ();

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }
}

impl Handler for CatchUp {
    async fn run(&self, at: &Target<'_>) -> Option<()> {
        timeout(CATCH_UP_TIMEOUT, at.group.sync()).await.ok()
    }
}

/// Requests the statistics of each replica on a node.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Figures;

/// The pseudo partition number for the node's own statistics, which count cross-partition operations.
const OF_NODE: u16 = u16::MAX;

/// The statistics of one replica.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Figured {
    #[n(0)]
    pub partition: u16,
    /// The body of `/v1/stats`, encoded as CBOR.
    #[n(1)]
    pub stats: ByteVec,
}

impl Rpc for Figures {
    const KIND: Kind = Kind::Figures;
    type Response = Vec<Figured>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }
}

impl Handler for Figures {
    async fn run(&self, at: &Target<'_>) -> Option<Vec<Figured>> {
        let encode = |partition, storage: &Storage| Figured {
            partition,
            stats: storage.stats().encode(Format::Cbor, false).to_vec().into(),
        };
        let replicas = at.store.node.replicas();
        let of_replicas = replicas.iter().map(|replica| encode(replica.number, &replica.storage));
        Some(of_replicas.chain([encode(OF_NODE, at.storage())]).collect())
    }
}
