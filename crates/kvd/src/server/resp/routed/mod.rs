//! Routes RESP requests in a partitioned store. The node handles connection commands itself, and sends requests with
//! keys to the leader of their partition.
//!
//! | Module | Purpose |
//! |---|---|
//! | `resp_batch` | Request batches as RPCs, and their execution on a replica |
//! | `parts` | Splitting a pipeline by partition, and ordering the responses |
//! | `placement` | Finding a request's partition |
//! | `cross_partition` | Cross-partition requests |
//! | `legacy` | Fallbacks while some node runs an older version |
//! | `keyspace` | Scans and counts over all partitions |
//! | `transaction` | WATCH and EXEC |
//! | `scripts` | Sharing scripts between nodes |
//! | `messages`, `events` | Pub/sub and keyspace notifications |
//! | `wait` | WAIT |
//! | `layout` | CLUSTER and MOVED |

mod cross_partition;
mod events;
mod keyspace;
mod layout;
mod legacy;
mod messages;
mod parts;
mod placement;
mod resp_batch;
mod scripts;
mod transaction;
mod wait;

use std::io;
use std::rc::Rc;

use kvd_resp::commands::{self, Action, CommandSpec, Flags, Messages, Plan, Tracking};
use kvd_resp::error::{NO_AUTH, RespError};
use kvd_resp::parse::{Request, Requests};
use kvd_wire::rest::reads::Reads;

pub(in crate::server) use self::events::NextChanges;
pub(super) use self::events::Relay;
pub(super) use self::messages::OnNode;
use self::parts::Pending;
use self::placement::Placement;
pub(super) use self::placement::check_call;
pub(super) use self::resp_batch::Message;
pub(in crate::server) use self::resp_batch::RespBatch;
pub(in crate::server) use self::scripts::ScriptCommand;
pub(super) use self::wait::Written;
use super::connection::{Connection, OUTPUT_BYTES_MAX};
use super::info;
use super::pushes::Screened;
use crate::server::authorize;
use crate::server::partitions::{Group, Router};

const NO_TRACKING: &str = "ERR CLIENT TRACKING is not available in a partitioned store; disable client-side caching";

impl<'s> Connection<'s> {
    fn router(&self) -> &'s Rc<Router> {
        self.session.executor.router()
    }

    /// Routes and executes requests, preserving their order within each partition. On return, their responses are
    /// buffered or sent.
    pub(super) async fn run_routed(&mut self, requests: &Requests) -> io::Result<()> {
        self.session.traffic.requests.add(requests.len());
        let mut pending = Pending::default();
        for request in requests.iter() {
            if !self.proxy_state.is_empty() {
                self.proxy_state.push(&request);
                continue;
            }
            let is_muted = self.replies.mutes(&request);
            if is_muted != self.replies.is_muted {
                Box::pin(self.answer_pending(&mut pending)).await?;
                Box::pin(self.set_muted(is_muted)).await?;
            }
            let screened = if self.needs_slow_path { self.screen(&request) } else { Screened::Run };
            let way = if matches!(screened, Screened::Run) { self.route(&request) } else { Ok(None) };
            if !matches!(way, Ok(Some((group, _))) if pending.takes(group)) {
                Box::pin(self.answer_pending(&mut pending)).await?;
            }
            match (screened, way) {
                (_, Ok(Some((group, record)))) => pending.push(group, record, &request, || self.empty_part(group)),
                (_, Err(refusal)) => self.write_error(&refusal),
                (Screened::Run, Ok(None)) => {
                    Box::pin(self.run_alone(request)).await?;
                    self.refresh_auth();
                }
                (screened, Ok(None)) => self.answer_screened(&screened),
            }
            if self.should_close {
                break;
            }
        }
        self.answer_pending(&mut pending).await?;
        self.record_activity();
        Ok(())
    }

    /// Returns the Raft group that can execute a request unchanged, or `None` if this node must handle it. Fails if the
    /// request is rejected or redirected.
    fn route(&mut self, request: &Request<'_>) -> Result<Option<(Group, &'static CommandSpec)>, RespError> {
        let Ok(record) = commands::find(request) else { return Ok(None) };
        self.newest = Some(record);
        let place = Placement::of(self.router().node().partitions, record, request);
        if record.flags.has(Flags::WRITE) || record.flags.has(Flags::MOVABLE_KEYS) {
            // After a write, switch to linearizable reads so that the client reads its own writes.
            self.reads = Reads::Linearizable;
            self.written.add(place);
        }
        if self.queue.is_some() || self.needs_auth(record) || record.flags.has(Flags::NOW) {
            return Ok(None);
        }
        let partition = match place {
            Placement::One { partition, slot } => self.check_led(partition, slot, record).map(|()| partition)?,
            Placement::Several if !self.redirects() || legacy::is_merged(record) => {
                return Ok(None);
            }
            // Report invalid arguments in preference to CROSSSLOT.
            Placement::Several => return record.plan(request).and(Err(placement::cross_slot_error(record))),
            Placement::Nowhere if record.flags.has(Flags::MOVABLE_KEYS) => self.any_partition(),
            Placement::Nowhere => return Ok(record.publishes().then_some((Group::Nodes, record))),
        };
        self.cache_script_of(record, request)?;
        Ok(Some((Group::Partition(partition), record)))
    }

    /// Executes a request to completion, without batching it with others.
    async fn run_alone(&mut self, request: Request<'_>) -> io::Result<()> {
        match commands::find(&request) {
            Err(refusal) => self.refuse_unknown(&request, &refusal),
            Ok(record) if self.needs_auth(record) => self.write_error(NO_AUTH),
            Ok(record) if self.queue.is_some() && !record.flags.has(Flags::NOW) => {
                self.enqueue_routed(record, &request)
            }
            Ok(record) => {
                if let Err(refusal) = self.plan_alone(record, request.in_database(self.database)).await? {
                    self.write_error(&refusal);
                }
            }
        }
        if self.output.len() >= OUTPUT_BYTES_MAX {
            self.send().await?;
        }
        Ok(())
    }

    /// Parses and executes one request. The outer error is an I/O failure, and the inner error is a response that the
    /// caller must write.
    async fn plan_alone(
        &mut self,
        record: &'static CommandSpec,
        request: Request<'_>,
    ) -> io::Result<Result<(), RespError>> {
        let action = match record.plan(&request) {
            Err(refusal) => return Ok(Err(refusal)),
            // These commands span several partitions, because `route` has already handled those that need only one
            // partition.
            Ok(plan @ Plan::Action(Action::Eval(_) | Action::BitOp(..) | Action::Lcs(..))) => {
                return Ok(self.answer_across(record, request, plan).await);
            }
            Ok(Plan::Action(action)) => action,
            Ok(plan) if record.keys.first != 0 => return Ok(self.answer_across(record, request, plan).await),
            Ok(plan) => return Ok(self.flush(record, &request, &plan).await),
        };
        Ok(match action {
            Action::Watch(_) if self.queue.is_none() => self.watch_routed(record, &request).await,
            Action::Exec => self.exec_routed(record).await,
            Action::Keys(_) => self.all_keys(record, &request).await,
            Action::Scan(scan) => self.scan_all(record, &request, &scan).await,
            Action::RandomKey => self.any_key(record, &request).await,
            Action::DbSize => self.count_all(record, &request).await,
            Action::SwapDb(..) => Err(placement::NO_SWAP.into()),
            Action::Messages(Messages::Subscribe(naming, names)) => {
                self.subscribe_routed(naming, &names, &request).await
            }
            Action::ConfigSet(_) => {
                let asked = self.ask_nodes_leader(record, &request).await;
                // Wait for the other nodes, so that CONFIG GET shows the new value everywhere.
                self.router().let_nodes_catch_up().await;
                asked
            }
            Action::Wait(wait) => Box::pin(self.wait_routed(record, wait)).await?,
            Action::Cluster(asked) => self.write_layout(asked),
            Action::Tracking(Tracking::On(_)) => Err(NO_TRACKING.into()),
            action => match self.act_with_nodes(record, &request, &action).await {
                Some(answered) => answered,
                None => Ok(Box::pin(self.act(action, request)).await?),
            },
        })
    }

    /// Executes a keyless action that needs special handling on a partitioned node, including inside EXEC. Returns
    /// `None` for other actions.
    async fn act_with_nodes(
        &mut self,
        record: &'static CommandSpec,
        request: &Request<'_>,
        action: &Action<'_>,
    ) -> Option<Result<(), RespError>> {
        Some(match action {
            Action::Info(sections) => self.write_info(sections).await,
            Action::Messages(Messages::Channels(..) | Messages::CountSubscribers(..) | Messages::CountPatterns) => {
                self.ask_nodes_leader(record, request).await
            }
            Action::ScriptLoad(text) => {
                self.cache_script(text, true).map(|digest| self.output.bulk(digest.to_string().as_bytes()))
            }
            Action::ScriptExists(digests) => self.script_exists(digests),
            Action::ScriptFlush => self.order(ScriptCommand::Flush).await,
            Action::ScriptKill => self.order(ScriptCommand::Kill).await,
            _ => return None,
        })
    }

    async fn write_info(&mut self, sections: &[&[u8]]) -> Result<(), RespError> {
        let (shared, inside) = (&self.session.shared, self.authorize(&authorize::Permission::Stats)?);
        let whole = self.router().stats(shared).await;
        self.output.verbatim(&info::text(shared, inside, sections, Some(whole)));
        Ok(())
    }
}
