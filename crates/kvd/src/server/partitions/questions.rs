//! Work that nodes ask of each other for themselves, and not for a client.

use std::time::Duration;

use kvd_wire::rest::body::{Format, Message as _};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use tokio::time::timeout;

use super::map::{REPORT_PERIOD, Report};
use super::router::Sessions;
use super::work::{Kind, Needs, Work};
use crate::server::status;

/// A node's report, once it has another version than this one or is due.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct NextReport(#[n(0)] pub(super) Option<u64>);

impl Work for NextReport {
    const KIND: Kind = Kind::Report;
    type Done = Report;

    fn needs(&self) -> Needs {
        Needs::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<Report> {
        let mut reports = sessions.shared.node()?.report.subscribe();
        let _ = timeout(REPORT_PERIOD, reports.wait_for(|report| Some(report.version) != self.0)).await;
        Some(reports.borrow().clone())
    }
}

/// Whether a replica with this number is a member of its group.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct IsMember(#[n(0)] pub(super) u64);

impl Work for IsMember {
    const KIND: Kind = Kind::IsMember;
    type Done = bool;

    async fn run(&self, sessions: &Sessions) -> Option<bool> {
        sessions.shared.member()?.cluster().has_member(self.0).await.ok()
    }
}

/// Has a replica make a snapshot, if its newest is old. A copy is paced, and the log that follows it is not.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct NewSnapshot;

/// So many bytes of the log may follow a copy.
const LOG_BYTES_MAX: u64 = 4 << 20;

impl Work for NewSnapshot {
    const KIND: Kind = Kind::NewSnapshot;
    /// Why there is none.
    type Done = Result<(), String>;

    fn needs(&self) -> Needs {
        Needs::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<Self::Done> {
        let inside = &sessions.shared.inside;
        if inside.loaded()?.durability()?.journal_bytes <= LOG_BYTES_MAX {
            return Some(Ok(()));
        }
        Some(inside.snapshots.made(inside.snapshots.ask_paced()).await)
    }
}

/// Answered when a node goes by all that the nodes have agreed on so far.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct CatchUp;

/// A node that cannot reach the leader gives up after this time, before `kvd token` stops waiting for its response.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl Work for CatchUp {
    const KIND: Kind = Kind::CatchUp;
    type Done = ();

    fn needs(&self) -> Needs {
        Needs::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<()> {
        timeout(CATCH_UP_TIMEOUT, sessions.executor.sync()).await.ok()
    }
}

/// The stats of each replica on a node.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct Figures;

/// Stands for the node itself, which counts the operations of requests across partitions.
const OF_NODE: u16 = u16::MAX;

/// Of one replica.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct Figured {
    #[n(0)]
    pub(super) partition: u16,
    /// As `/v1/stats` has them in CBOR.
    #[n(1)]
    pub(super) stats: ByteVec,
}

impl Work for Figures {
    const KIND: Kind = Kind::Figures;
    type Done = Vec<Figured>;

    fn needs(&self) -> Needs {
        Needs::Any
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
