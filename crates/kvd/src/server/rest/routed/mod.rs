//! Routes REST requests in a partitioned store. The client's node parses and authorizes each request and finds its
//! partitions. Their replicas execute it; the node's own store holds no client data.
//!
//! | Module | Purpose |
//! |---|---|
//! | `forwarded` | Single-partition requests |
//! | `wire` | Encoding errors and other values for RPCs |
//! | `many` | Cross-partition commands and deletions |
//! | `legacy` | Fallbacks while some node runs an older version |
//! | `list`, `page` | Listing keys: the merge, and the per-partition RPC |
//! | `transactions`, `bindings` | Open transactions, and the table of their partitions |
//! | `subtransactions` | Open transactions that span several partitions |
//! | `import` | Splitting an import by partition |
//! | `export`, `records` | Exports: the merge, and the per-partition RPCs |
//! | `watch`, `commits` | Watches: the merge, and the per-partition RPCs |
//! | `merged` | The streaming body of an export or a watch |

mod bindings;
mod commits;
mod export;
mod forwarded;
mod import;
mod legacy;
mod list;
mod many;
mod merged;
mod page;
mod records;
mod subtransactions;
mod transactions;
mod watch;
mod wire;

use std::ops::Range;
use std::rc::Rc;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Response, Version};
use hyper::body::Incoming;
use kvd_atomic::cbor::WireKey;
use kvd_atomic::{Change, LockSet};
use kvd_types::{Command, Key, List, ListSorted, Partitions, Revision, tag};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::request::{self, Batch, Operation, Request};
use kvd_wire::rest::response::ResponseBuilder;
use kvd_wire::rest::transaction::{KVD_TX, TransactionId};

pub(in crate::server) use self::bindings::Bindings;
pub(in crate::server) use self::commits::{Commits, Newest};
use self::forwarded::AccessKind;
pub(in crate::server) use self::forwarded::Forwarded;
pub(in crate::server) use self::import::Sets;
pub(super) use self::merged::Merged;
pub(in crate::server) use self::page::Page;
pub(in crate::server) use self::records::{KeepAlive, OpenExport, Records};
pub(in crate::server) use self::subtransactions::SubtransactionRequest;
pub(in crate::server) use self::transactions::{Bind, End};
use self::wire::WireId;
use super::session::{Outgoing, Session};
use super::socket::Socket;
use crate::server::authorize::{self, Principal};
use crate::server::blocking;
use crate::server::execute::{LONG_WORK_BYTES, is_read};
use crate::server::partitions::{Router, WirePrincipal};
use crate::server::resources::Resources;
use crate::server::state::ServerState;
use crate::server::timeouts::ConnectionTimer;

/// The client and connection of a request.
pub(super) struct RequestContext<'a> {
    pub(super) head: &'a Parts,
    pub(super) principal: Rc<Principal>,
    /// The authenticator's change counter when the client was authenticated.
    pub(super) changes: u64,
    pub(super) socket: &'a Socket,
    pub(super) connection: &'a Rc<ConnectionTimer>,
}

/// Where a command is executed.
#[derive(Clone)]
enum Plan {
    /// In the partition of this key, or in any partition if the command has no key.
    One(Option<Placed>, AccessKind, LockSet),
    /// Across several partitions.
    Several(Command<'static>),
}

/// A key, or a prefix with a hash tag, together with its partition.
type Placed = (Key<'static>, u16);

impl Session {
    /// Returns whether a request is routed to partitions rather than to the leader of the node group.
    pub(super) fn is_routed(&self, head: &Parts) -> bool {
        self.shared.node().is_some() && request::is_about_keys(&head.method, &head.uri)
    }

    /// Routes and executes a request that operates on keys.
    pub(super) async fn routed(
        &self,
        Request { operation, mut response_builder, transaction, .. }: Request<'_>,
        incoming: &mut Incoming,
        mut asker: RequestContext<'_>,
    ) -> Result<Response<Outgoing>, Problem> {
        // Keep the body's memory reservation until the command has been executed.
        let (body, _reserved) = match operation.body_limit() {
            Some(limit) => {
                let (body, reserved) = self.read_body(incoming, limit, &mut asker.principal, asker.changes).await?;
                (body, Some(reserved))
            }
            None => (Bytes::new(), None),
        };
        let (principal, is_in_transaction) = (&*asker.principal, transaction.is_some());
        let plan_of =
            |command| plan(&self.shared, self.partitions(), principal, command, &response_builder, is_in_transaction);
        let planned = match operation {
            Operation::Run(command) => plan_of(command)?,
            Operation::Put(put) => plan_of(put.command(body.clone()))?,
            Operation::Rollback(rollback) => plan_of(rollback.command(&body)?)?,
            Operation::Batch(batch) => {
                self.plan_batch(principal, batch, &body, &mut response_builder, is_in_transaction).await?
            }
            Operation::Watch(watch) => return self.watch_all(watch, &response_builder, &asker).await,
            Operation::Export(export) => return self.export_all(export, &response_builder, &asker).await,
            other => {
                let response = match other {
                    Operation::Import(file, db) => {
                        self.import_all(principal, file, db, &response_builder, incoming).await
                    }
                    Operation::DeletePrefix(prefix) => {
                        self.shared.authorize(principal, &authorize::Permission::DeletePrefix(&prefix))?;
                        let partitions = spanned(self.partitions(), &prefix);
                        let change = Change::DeletePrefix(WireKey(prefix.into_owned()));
                        self.delete_all(&asker, partitions, change, &response_builder).await
                    }
                    Operation::Begin(begin) => self.begin(principal, begin, body, &response_builder).await,
                    Operation::Commit(id) => {
                        self.end(principal, id, true).await.map(|at| response_builder.committed(at))
                    }
                    Operation::RollBack(id) => self.end(principal, id, false).await.map(|_| response_builder.done()),
                    about => unreachable!("`about` handles operations without keys: {about:?}"),
                };
                return response.map(|response| self.buffered(response));
            }
        };
        // Writes in an open transaction, and writes that return no values, do not wait for the response budget.
        let is_bounded = match &planned {
            Plan::One(_, manner, _) => manner.is_read() || !is_in_transaction,
            Plan::Several(command) => {
                is_read(command) || !is_in_transaction && matches!(command, Command::Transaction(_))
            }
        };
        let response = if is_bounded {
            let run = async || {
                self.execute(planned.clone(), body.clone(), response_builder.clone(), transaction, &asker).await
            };
            Box::pin(self.bounded(asker.connection, run)).await?
        } else {
            let response = self.execute(planned, body, response_builder, transaction, &asker).await?;
            response.map(|body| asker.connection.account(&self.shared.outbound).track(body))
        };
        Ok(self.buffered(response))
    }

    async fn plan_batch(
        &self,
        principal: &Principal,
        batch: Batch,
        body: &Bytes,
        response_builder: &mut ResponseBuilder,
        is_in_transaction: bool,
    ) -> Result<Plan, Problem> {
        let partitions = self.partitions();
        if body.len() < LONG_WORK_BYTES {
            let command = batch.command(body, response_builder)?;
            return plan(&self.shared, partitions, principal, command, response_builder, is_in_transaction);
        }
        let (shared, principal, body, mut own) =
            (Arc::clone(&self.shared), principal.clone(), body.clone(), response_builder.clone());
        let planning = blocking::run(move |_| {
            let command = batch.command(&body, &mut own)?;
            plan(&shared, partitions, &principal, command, &own, is_in_transaction).map(|planned| (planned, own))
        });
        let planned;
        (planned, *response_builder) = planning.await??;
        Ok(planned)
    }

    async fn execute(
        &self,
        planned: Plan,
        body: Bytes,
        response_builder: ResponseBuilder,
        transaction: Option<TransactionId>,
        asker: &RequestContext<'_>,
    ) -> Result<Response<Bytes>, Problem> {
        let (principal, who) = (&*asker.principal, WirePrincipal::of(&asker.principal));
        match (planned, transaction) {
            (Plan::One(placed, manner, footprint), None) => {
                let mut request = Forwarded::of(asker.head, body, manner, footprint);
                request.who = Some(who);
                request.send(self.router(), placed.map_or(0, |(_, partition)| partition)).await
            }
            (Plan::One(placed, manner, _), Some(id)) => {
                // No latch is needed, because reads use the snapshot that was pinned when the transaction began, and
                // writes are buffered until the commit.
                let mut request = Forwarded::of(asker.head, body, manner, LockSet::NONE);
                request.sender = Some(who);
                // If neither the request nor the transaction has a key yet, any partition can serve the request.
                let bound = self.bind(principal, id, placed).await?;
                if let Some((_, WireId(there))) = bound {
                    request.headers.0.insert(
                        KVD_TX,
                        HeaderValue::try_from(there.to_string()).expect(
                            "a transaction ID is a \
                             valid header value",
                        ),
                    );
                }
                request.send(self.router(), bound.map_or(0, |(partition, _)| partition)).await
            }
            (Plan::Several(command @ (Command::List(_) | Command::ListSorted(_))), _) => {
                let list = self.list_all(asker, command, response_builder);
                asker.socket.while_connected(asker.head.version == Version::HTTP_11, list).await
            }
            (Plan::Several(command), transaction) => match (Change::clear(&command), transaction) {
                (Some(change), _) => {
                    self.delete_all(asker, 0..self.partitions().count(), change, &response_builder).await
                }
                (None, Some(id)) => Box::pin(self.run_in_parts(principal, id, command, response_builder)).await,
                (None, None)
                    if matches!(command, Command::MultiGet { .. })
                        && !self.router().node().supports_prepared_locks() =>
                {
                    self.get_each(command, response_builder).await
                }
                (None, None) => self.run_across(who, command, response_builder).await,
            },
        }
    }

    fn router(&self) -> &Rc<Router> {
        self.executor.router()
    }

    fn partitions(&self) -> Partitions {
        self.router().node().partitions
    }

    /// Returns the consistency level for a read of this many partitions. A minimum revision is valid for only one
    /// partition.
    fn reads_of(&self, response_builder: &ResponseBuilder, partitions: usize) -> Result<Reads, Problem> {
        match response_builder.reads(self.shared.reads) {
            Reads::Local(Revision(1..)) if partitions > 1 => Err(Problem::read_across_partitions()),
            reads => Ok(reads),
        }
    }
}

/// Accesses a replica without checking permissions, because the client's node has already authorized and logged the
/// whole request.
pub(super) fn preauthorized<'s>(
    replica: &'s ServerState,
    request: &authorize::Permission<'_>,
) -> Result<&'s Resources, Problem> {
    Ok(replica.authorize(&Principal::Anyone, request)?)
}

/// Authorizes a command, checks its limits and finds its partitions.
fn plan(
    shared: &ServerState,
    partitions: Partitions,
    principal: &Principal,
    command: Command<'_>,
    response_builder: &ResponseBuilder,
    is_in_transaction: bool,
) -> Result<Plan, Problem> {
    let entered = shared.authorize(principal, &authorize::Permission::Run(slice::from_ref(&command)));
    entered.map_err(|denied| response_builder.forbid(&command, denied.part(), denied.detail()))?;
    shared.limits.check(&command).map_err(|exceeded| response_builder.command_error(&command, exceeded.into()))?;
    let place = |key: &Key<'_>| (key.borrow().into_owned(), partitions.of(key.as_bytes()));
    let manner = AccessKind::of(&command, response_builder.reads(shared.reads));
    match &command {
        Command::List(List { prefix, .. }) | Command::ListSorted(ListSorted { prefix, .. }) if is_in_transaction => {
            tag(prefix.as_bytes()).ok_or_else(Problem::list_across_partitions)?;
            return Ok(Plan::One(Some(place(prefix)), manner, LockSet::NONE));
        }
        Command::List(_) | Command::ListSorted(_) | Command::Clear | Command::ClearDatabases(_) => {
            return Ok(Plan::Several(command.into_owned()));
        }
        _ => {}
    }
    let (mut first, mut is_several, mut footprint) = (None::<Placed>, false, LockSet::NONE);
    command.each_key(&mut |key| {
        footprint.add(key.as_bytes());
        match &first {
            None => first = Some(place(key)),
            Some((_, partition)) => is_several = is_several || partitions.of(key.as_bytes()) != *partition,
        }
    });
    Ok(if is_several { Plan::Several(command.into_owned()) } else { Plan::One(first, manner, footprint) })
}

/// Returns the partitions that can contain keys with this prefix.
fn spanned(partitions: Partitions, prefix: &Key<'_>) -> Range<u16> {
    match tag(prefix.as_bytes()) {
        Some(_) => only(partitions, prefix),
        None => 0..partitions.count(),
    }
}

/// Returns a range that contains only the key's partition.
fn only(partitions: Partitions, key: &Key<'_>) -> Range<u16> {
    let partition = partitions.of(key.as_bytes());
    partition..partition + 1
}
