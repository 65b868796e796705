//! Exports one partition. The export lives in a read-only transaction on the leader, which defers leadership transfers
//! until the last record is read. The transaction times out if the requesting node disappears.

use kvd_rest::body::Format;
use kvd_rest::export::Export;
use kvd_rest::reads::Reads;
use kvd_rest::transaction::Mode;
use kvd_two_phase::LockSet;
use kvd_two_phase::cbor::WireKey;
use kvd_types::Database;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use super::codec::{RpcResult, WireId, text};
use super::router::{Handler, Target};
use super::rpc::{Kind, Repetition, Rpc, RpcTarget, WirePrincipal};
use crate::auth::authorize::Owner;
use crate::blocking;
use crate::budget::claims;
use crate::context::Receipt;
use crate::error::StoreError;
use crate::local::export::{Continuation, Exporter, Keyed};
use crate::local::storage::Storage;
use crate::local::transactions::TransactionKey;

/// A request to open one partition's export. The fields match those of an export request.
#[derive(Debug, Encode, Decode)]
pub(crate) struct OpenExport {
    #[n(0)]
    pub prefix: WireKey,
    #[n(1)]
    pub(crate) all_databases: bool,
    #[n(2)]
    pub(crate) sorted: bool,
    #[n(3)]
    pub(crate) is_cbor: bool,
    #[cbor(n(4), with = "text")]
    pub reads: Reads,
    #[n(5)]
    pub principal: Option<WirePrincipal>,
    /// Whether the sender has locked the whole partition.
    #[n(6)]
    #[cbor(default)]
    pub(crate) is_held: bool,
}

/// The response to `OpenExport`.
#[derive(Debug, Encode, Decode)]
pub(crate) struct OpenedExport {
    #[n(0)]
    pub id: WireId,
    /// The revision at which all records are read.
    #[n(1)]
    pub revision: u64,
    /// The numbers of the non-empty databases.
    #[n(2)]
    pub databases: Vec<u8>,
    /// Whether the partition has collections.
    #[n(3)]
    pub(crate) has_collections: bool,
}

/// A request for about this many bytes of the next records. The export is closed after its last record.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Records {
    #[n(0)]
    pub id: WireId,
    #[n(1)]
    pub(crate) bytes_max: usize,
    /// Whether to announce a large record with its key and no bytes, instead of sending it.
    #[n(2)]
    pub(crate) defers_large: bool,
}

/// A key and its encoded export record.
pub(crate) type Record = (WireKey, ByteVec);

/// A request to keep a partition's export or subtransaction alive, or to close it.
#[derive(Debug, Encode, Decode)]
pub(crate) struct KeepAlive {
    #[n(0)]
    pub id: WireId,
    #[n(1)]
    pub(crate) is_needed: bool,
}

pub(crate) fn subtransaction_key(WireId(id): WireId) -> TransactionKey {
    TransactionKey { id, owner: Owner::default() }
}

impl Rpc for OpenExport {
    const KIND: Kind = Kind::OpenExport;
    type Response = RpcResult<OpenedExport>;

    fn needs(&self) -> RpcTarget {
        // While all keys are locked, waiting for a leadership transfer could deadlock, because the transfer may wait
        // for a commit of those keys.
        if self.is_held { RpcTarget::Leader } else { RpcTarget::LeaderForTransaction }
    }

    fn locks(&self) -> LockSet {
        if self.is_held { LockSet::NONE } else { LockSet::Whole }
    }
}

impl Handler for OpenExport {
    async fn run(&self, at: &Target<'_>) -> Option<RpcResult<OpenedExport>> {
        at.unless_moved(self.open(at).await)
    }
}

impl OpenExport {
    async fn open(&self, at: &Target<'_>) -> Result<OpenedExport, StoreError> {
        at.check(self.principal.as_ref())?;
        at.group.wait_for_revision(self.reads).await?;
        let receipt = at.group.receipt();
        let Storage { engine, transactions, buffers, .. } = &**at.storage();
        let view = engine.view()?;
        at.group.barrier(Receipt { reads: self.reads, ..receipt }).await?;

        let name = transactions.begin(engine, Mode::ReadOnly, None, Owner::default())?.name;
        let prefix = self.prefix.0.clone();
        let format = if self.is_cbor { Format::Cbor } else { Format::Json };
        let export = Export { prefix, all_databases: self.all_databases, sorted: self.sorted, format, libraries: None };
        let revision = view.revision().0;
        let databases = at.storage().used_databases().iter().map(Database::number);

        let exporter = Box::new(Exporter::new(engine, view, export, buffers));
        let has_collections = exporter.has_collections;
        *transactions.lease(name, &[])?.exporter() = Some(exporter);
        Ok(OpenedExport { id: WireId(name.id), revision, databases: databases.collect(), has_collections })
    }
}

impl Rpc for Records {
    const KIND: Kind = Kind::Records;
    /// The records, and whether they are the last ones.
    type Response = RpcResult<(Vec<Record>, bool)>;

    fn repetition(&self) -> Repetition {
        Repetition::IfNoMemory
    }
}

impl Handler for Records {
    async fn run(&self, at: &Target<'_>) -> Option<Self::Response> {
        at.unless_moved(self.respond(at).await)
    }
}

impl Records {
    async fn respond(&self, at: &Target<'_>) -> Result<(Vec<Record>, bool), StoreError> {
        let (mut records, mut continuation) = self.read(at, 0).await?;

        // A response without records would end the export, so claim the memory for the large one.
        while let Continuation::Large { bytes, .. } = continuation
            && records.is_empty()
            && !self.defers_large
        {
            if !claims::claim(bytes.div_ceil(claims::RESPONSE_COPIES)) {
                return Err(StoreError::NoResponseMemory);
            }
            (records, continuation) = self.read(at, bytes).await?;
        }

        let is_last = matches!(continuation, Continuation::End);
        if let Continuation::Large { key, .. } = continuation
            && self.defers_large
        {
            records.push((key, Vec::new()));
        }
        Ok((records.into_iter().map(|(key, record)| (WireKey(key), record.into())).collect(), is_last))
    }

    /// Reads the next records on a blocking thread. See [`Exporter::records`].
    async fn read(&self, at: &Target<'_>, reserved_bytes: usize) -> Result<(Vec<Keyed>, Continuation), StoreError> {
        let mut lease = at.storage().transactions.lease(subtransaction_key(self.id), &[])?;
        let bytes_max = self.bytes_max;

        let reading = blocking::run(move |awaited| {
            let exporter = lease.exporter().as_mut().ok_or(StoreError::TransactionEnded)?;
            let read = exporter.records(bytes_max, reserved_bytes, &awaited);

            // Close the export after an error too, because continuing would skip records.
            if matches!(read, Ok((_, Continuation::End)) | Err(_)) {
                lease.end();
            }
            Ok(read?)
        });
        reading.await?
    }
}

impl Rpc for KeepAlive {
    const KIND: Kind = Kind::HoldExport;
    type Response = RpcResult<()>;
}

impl Handler for KeepAlive {
    async fn run(&self, at: &Target<'_>) -> Option<RpcResult<()>> {
        let transactions = &at.storage().transactions;
        let key = subtransaction_key(self.id);
        transactions.touch(key);
        at.unless_moved(if self.is_needed { Ok(()) } else { transactions.roll_back(key) })
    }
}
