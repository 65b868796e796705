//! Internal RPCs between nodes, which are not made on behalf of a client.

use std::time::Duration;

use kvd_wire::rest::body::{Format, Message as _};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use tokio::time::timeout;

use super::map::{REPORT_PERIOD, Report};
use super::router::Sessions;
use super::rpc_types::{Kind, Rpc, RpcTarget};
use crate::server::status;

/// Long-polls for a node's status report. The call returns when the report's version differs from the given version, or
/// after `REPORT_PERIOD`.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct NextReport(#[n(0)] pub(super) Option<u64>);

impl Rpc for NextReport {
    const KIND: Kind = Kind::Report;
    type Response = Report;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<Report> {
        let mut reports = sessions.shared.node()?.report.subscribe();
        let _ = timeout(REPORT_PERIOD, reports.wait_for(|report| Some(report.version) != self.0)).await;
        Some(reports.borrow().clone())
    }
}

/// Asks whether the replica with this ID is a member of its Raft group.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct IsMember(#[n(0)] pub(super) u64);

impl Rpc for IsMember {
    const KIND: Kind = Kind::IsMember;
    type Response = bool;

    async fn run(&self, sessions: &Sessions) -> Option<bool> {
        sessions.shared.member()?.cluster().has_member(self.0).await.ok()
    }
}

/// Asks a replica to take a snapshot if its latest one is old. Copying a snapshot is throttled, but replicating the log
/// after it is not.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct NewSnapshot;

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

    async fn run(&self, sessions: &Sessions) -> Option<Self::Response> {
        let inside = &sessions.shared.resources;
        if inside.loaded()?.durability()?.journal_bytes <= LOG_BYTES_MAX {
            return Some(Ok(()));
        }
        Some(inside.snapshots.wait_for_result(inside.snapshots.request_throttled()).await)
    }
}

/// Waits until the node has applied everything that the node group has committed so far.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct CatchUp;

/// How long a node tries to catch up with the leader. It is shorter than the time that `kvd token` waits for a
/// response.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl Rpc for CatchUp {
    const KIND: Kind = Kind::CatchUp;
    type Response = ();

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<()> {
        timeout(CATCH_UP_TIMEOUT, sessions.executor.sync()).await.ok()
    }
}

/// Requests the statistics of each replica on a node.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct Figures;

/// The pseudo partition number for the node's own statistics, which count cross-partition operations.
const OF_NODE: u16 = u16::MAX;

/// The statistics of one replica.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct Figured {
    #[n(0)]
    pub(super) partition: u16,
    /// The body of `/v1/stats`, encoded as CBOR.
    #[n(1)]
    pub(super) stats: ByteVec,
}

impl Rpc for Figures {
    const KIND: Kind = Kind::Figures;
    type Response = Vec<Figured>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<Vec<Figured>> {
        let node = sessions.shared.node()?;
        let figured = |partition, shared, engine| Figured {
            partition,
            stats: status::stats(shared, engine).encode(Format::Cbor, false).to_vec().into(),
        };
        let replicas = node.replicas();
        let of_replicas = replicas.iter().map(|replica| figured(replica.number, &*replica.shared, replica.engine()));
        Some(of_replicas.chain([figured(OF_NODE, &sessions.shared, node.cluster.engine())]).collect())
    }
}
