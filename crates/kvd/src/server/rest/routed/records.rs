//! Exports one partition. The export lives in a read-only transaction on the leader, which defers leadership transfers
//! until the last record is read. The transaction times out if the requesting node disappears.

use kvd_atomic::LockSet;
use kvd_atomic::cbor::WireKey;
use kvd_engine::Position;
use kvd_types::Database;
use kvd_wire::rest::body::Format;
use kvd_wire::rest::export::Export;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::response::ResponseBuilder;
use kvd_wire::rest::transaction::Mode;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use super::preauthorized;
use super::wire::{RpcResult, WireId, text, unless_moved};
use crate::server::authorize::{Owner, Permission};
use crate::server::export::Exporter;
use crate::server::partitions::{Kind, Rpc, RpcTarget, Sessions, WirePrincipal};
use crate::server::transactions::TransactionKey;
use crate::server::{blocking, status};

/// A request to open one partition's export. The fields match those of an export request.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct OpenExport {
    #[n(0)]
    pub(super) prefix: WireKey,
    #[n(1)]
    pub(super) all_databases: bool,
    #[n(2)]
    pub(super) sorted: bool,
    #[n(3)]
    pub(super) is_cbor: bool,
    #[cbor(n(4), with = "text")]
    pub(super) reads: Reads,
    #[n(5)]
    pub(super) who: Option<WirePrincipal>,
    /// Whether the sender has locked the whole partition.
    #[n(6)]
    #[cbor(default)]
    pub(super) is_held: bool,
}

/// The response to `OpenExport`.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Opened {
    #[n(0)]
    pub(super) id: WireId,
    /// The revision at which all records are read.
    #[n(1)]
    pub(super) revision: u64,
    /// The numbers of the non-empty databases.
    #[n(2)]
    pub(super) databases: Vec<u8>,
}

/// A request for about this many bytes of the next records. The export is closed after its last record.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Records(#[n(0)] pub(super) WireId, #[n(1)] pub(super) usize);

/// A key and its encoded export record.
pub(super) type Record = (WireKey, ByteVec);

/// A request to keep a partition's export or subtransaction alive, or to close it.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct KeepAlive {
    #[n(0)]
    pub(super) id: WireId,
    #[n(1)]
    pub(super) is_needed: bool,
}

pub(super) fn name_of(WireId(id): WireId) -> TransactionKey {
    TransactionKey { id, owner: Owner::default() }
}

impl Rpc for OpenExport {
    const KIND: Kind = Kind::OpenExport;
    type Response = RpcResult<Opened>;

    fn needs(&self) -> RpcTarget {
        // While all keys are locked, waiting for a leadership transfer could deadlock, because the transfer may wait
        // for a commit of those keys.
        if self.is_held { RpcTarget::Leader } else { RpcTarget::LeaderForTransaction }
    }

    fn footprint(&self) -> LockSet {
        if self.is_held { LockSet::NONE } else { LockSet::Whole }
    }

    async fn run(&self, sessions: &Sessions) -> Option<RpcResult<Opened>> {
        unless_moved(sessions, self.open(sessions).await)
    }
}

impl OpenExport {
    async fn open(&self, sessions @ Sessions { shared, executor, .. }: &Sessions) -> Result<Opened, Problem> {
        self.who.iter().try_for_each(|who| who.check(sessions))?;
        let refuse = |error| ResponseBuilder::default().request_error(error);
        let inside = preauthorized(shared, &Permission::Export(&self.prefix.0))?;
        executor.wait_for_revision(self.reads).await?;
        let (since, engine, transactions) = (executor.leadership(), inside.engine()?, &inside.transactions);
        let view = engine.view().map_err(refuse)?;
        executor.wait_visible(Position::NONE, self.reads, since).await?;
        let name = transactions.begin(engine, Mode::ReadOnly, None, Owner::default()).map_err(refuse)?.name;
        let (prefix, format) = (self.prefix.0.clone(), if self.is_cbor { Format::Cbor } else { Format::Json });
        let export = Export { prefix, all_databases: self.all_databases, sorted: self.sorted, format };
        let (revision, databases) = (view.revision().0, status::used_databases(engine).iter().map(Database::number));
        *transactions.lease(name, 0)?.exporter() = Some(Box::new(Exporter::new(engine, view, export, &shared.buffers)));
        Ok(Opened { id: WireId(name.id), revision, databases: databases.collect() })
    }
}

impl Rpc for Records {
    const KIND: Kind = Kind::Records;
    /// The records, and whether they are the last ones.
    type Response = RpcResult<(Vec<Record>, bool)>;

    fn is_repeatable(&self) -> bool {
        false
    }

    async fn run(&self, sessions: &Sessions) -> Option<Self::Response> {
        let inside = preauthorized(&sessions.shared, &Permission::Transaction);
        let (lease, bytes_max) = (inside.and_then(|inside| inside.transactions.lease(name_of(self.0), 0)), self.1);
        let reading = blocking::run(move |awaited| {
            let mut lease = lease?;
            let read = lease.exporter().as_mut().ok_or_else(Problem::transaction_ended)?.records(bytes_max, &awaited);
            // Close the export after an error too, because continuing would skip records.
            if !matches!(read, Ok((_, false))) {
                lease.end();
            }
            let (records, is_last) = read.map_err(|error| ResponseBuilder::default().request_error(error))?;
            Ok((records.into_iter().map(|(key, record)| (WireKey(key), record.into())).collect(), is_last))
        });
        unless_moved(sessions, reading.await.unwrap_or_else(|failed| Err(failed.into())))
    }
}

impl Rpc for KeepAlive {
    const KIND: Kind = Kind::HoldExport;
    type Response = RpcResult<()>;

    async fn run(&self, sessions: &Sessions) -> Option<RpcResult<()>> {
        let held = preauthorized(&sessions.shared, &Permission::Transaction).and_then(|inside| {
            inside.transactions.touch(name_of(self.id));
            if self.is_needed { Ok(()) } else { inside.transactions.roll_back(name_of(self.id)) }
        });
        unless_moved(sessions, held)
    }
}
