//! One partition's part of an export. It is kept in a read-only transaction at the leader, which so keeps the lead until the last
//! record is read. The transaction ends by itself if the node that has asked is gone.

use kvd_atomic::Footprint;
use kvd_atomic::cbor::SentKey;
use kvd_engine::Position;
use kvd_types::Database;
use kvd_wire::rest::body::Format;
use kvd_wire::rest::export::Export;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::response::Answer;
use kvd_wire::rest::transaction::Mode;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use super::judged;
use super::sent::{Done, SentId, text, unless_moved};
use crate::server::door::{Owner, Request};
use crate::server::export::Exporter;
use crate::server::partitions::{Kind, Needs, Sessions, Who, Work};
use crate::server::transactions::Name;
use crate::server::{blocking, status};

/// Begins such a part. The fields are those of an export.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct OpenExport {
    #[n(0)]
    pub(super) prefix: SentKey,
    #[n(1)]
    pub(super) all_databases: bool,
    #[n(2)]
    pub(super) sorted: bool,
    #[n(3)]
    pub(super) is_cbor: bool,
    #[cbor(n(4), with = "text")]
    pub(super) reads: Reads,
    #[n(5)]
    pub(super) who: Option<Who>,
    /// The sender holds all keys of the partition.
    #[n(6)]
    #[cbor(default)]
    pub(super) is_held: bool,
}

/// A part that has begun.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Opened {
    #[n(0)]
    pub(super) id: SentId,
    /// All of it is of this one.
    #[n(1)]
    pub(super) revision: u64,
    /// The numbers of those that have keys.
    #[n(2)]
    pub(super) databases: Vec<u8>,
}

/// Asks for the next records of a part, of about so many bytes. The part ends with its last one.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Records(#[n(0)] pub(super) SentId, #[n(1)] pub(super) usize);

/// A key and its record.
pub(super) type Record = (SentKey, ByteVec);

/// Says whether a part is still needed.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct HoldExport {
    #[n(0)]
    pub(super) id: SentId,
    #[n(1)]
    pub(super) is_needed: bool,
}

pub(super) fn name_of(SentId(id): SentId) -> Name {
    Name { id, owner: Owner::default() }
}

impl Work for OpenExport {
    const KIND: Kind = Kind::OpenExport;
    type Done = Done<Opened>;

    fn needs(&self) -> Needs {
        // With all keys held it must not wait for a hand-over, which may wait for a commit of those keys.
        if self.is_held { Needs::Leader } else { Needs::LeaderForLong }
    }

    fn footprint(&self) -> Footprint {
        if self.is_held { Footprint::NONE } else { Footprint::Whole }
    }

    async fn run(&self, sessions: &Sessions) -> Option<Done<Opened>> {
        unless_moved(sessions, self.open(sessions).await)
    }
}

impl OpenExport {
    async fn open(&self, sessions @ Sessions { shared, executor, .. }: &Sessions) -> Result<Opened, Problem> {
        self.who.iter().try_for_each(|who| who.check(sessions))?;
        let refuse = |error| Answer::default().refuse_whole(error);
        let inside = judged(shared, &Request::Export(&self.prefix.0))?;
        executor.has(self.reads).await?;
        let (since, engine, transactions) = (executor.reign(), inside.engine()?, &inside.transactions);
        let view = engine.view().map_err(refuse)?;
        executor.reach(Position::NONE, self.reads, since).await?;
        let name = transactions.begin(engine, Mode::ReadOnly, None, Owner::default()).map_err(refuse)?.name;
        let (prefix, format) = (self.prefix.0.clone(), if self.is_cbor { Format::Cbor } else { Format::Json });
        let export = Export { prefix, all_databases: self.all_databases, sorted: self.sorted, format };
        let (revision, databases) = (view.revision().0, status::used_databases(engine).iter().map(Database::number));
        *transactions.lease(name, 0)?.exporter() = Some(Box::new(Exporter::new(engine, view, export, &shared.buffers)));
        Ok(Opened { id: SentId(name.id), revision, databases: databases.collect() })
    }
}

impl Work for Records {
    const KIND: Kind = Kind::Records;
    /// And whether they are the last.
    type Done = Done<(Vec<Record>, bool)>;

    fn is_repeatable(&self) -> bool {
        false
    }

    async fn run(&self, sessions: &Sessions) -> Option<Self::Done> {
        let inside = judged(&sessions.shared, &Request::Transaction);
        let (lease, bytes_max) = (inside.and_then(|inside| inside.transactions.lease(name_of(self.0), 0)), self.1);
        let reading = blocking::run(move |awaited| {
            let mut lease = lease?;
            let read = lease.exporter().as_mut().ok_or_else(Problem::transaction_ended)?.records(bytes_max, &awaited);
            // After an error, records are missing.
            if !matches!(read, Ok((_, false))) {
                lease.end();
            }
            let (records, is_last) = read.map_err(|error| Answer::default().refuse_whole(error))?;
            Ok((records.into_iter().map(|(key, record)| (SentKey(key), record.into())).collect(), is_last))
        });
        unless_moved(sessions, reading.await.unwrap_or_else(|failed| Err(failed.into())))
    }
}

impl Work for HoldExport {
    const KIND: Kind = Kind::HoldExport;
    type Done = Done<()>;

    async fn run(&self, sessions: &Sessions) -> Option<Done<()>> {
        let held = judged(&sessions.shared, &Request::Transaction).and_then(|inside| {
            inside.transactions.touch(name_of(self.id));
            if self.is_needed { Ok(()) } else { inside.transactions.roll_back(name_of(self.id)) }
        });
        unless_moved(sessions, held)
    }
}
