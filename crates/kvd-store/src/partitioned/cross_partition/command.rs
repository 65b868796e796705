//! Runs one engine command whose keys span several partitions. It executes against the node's own engine, which
//! supplies the limits and the epoch.

use std::rc::Rc;
use std::slice;
use std::sync::Arc;

use kvd_engine::{Abort, Engine, Scope, SuppliedKeys, WriteSet};
use kvd_types::{ANY_COLLECTION, ANY_STRING, Command, Condition, Error, Key, Reply};

use super::read_set::RequestedKeys;
use super::{CrossResult, Intent};
use crate::access::Access;
use crate::blocking;
use crate::error::StoreError;
use crate::partitioned::node::Node;
use crate::partitioned::router::Partitioned;
use crate::partitioned::rpc::WirePrincipal;

/// A command's result. The outer error means that a blocking task panicked.
type Outcome = Result<Result<Reply, Error>, StoreError>;

/// A command whose ETags have been translated to the epoch of the node's own store.
pub(crate) struct Runnable {
    command: Arc<Command<'static>>,
    engine: Engine,
}

/// Translates ETags to the node's epoch, dropping any that name a different partition than their key's.
fn adopt_tags(node: &Node, command: &mut Command<'_>) {
    let adopt = |key: &Key<'_>, condition: &mut Condition| {
        if let Condition::AnyOf(tags) | Condition::NoneOf(tags) = condition
            && !matches!(tags[..], [ANY_STRING | ANY_COLLECTION])
        {
            tags.retain(|tag| tag.epoch == node.epoch_of(node.partitions.of(key.as_bytes())));
            for tag in tags.iter_mut() {
                tag.epoch = node.epoch;
            }
        }
    };

    match command {
        Command::Set(set) => adopt(&set.key, &mut set.condition),
        Command::MultiSet { sets } => {
            for set in sets {
                adopt(&set.key, &mut set.condition);
            }
        }
        Command::Delete(delete) => adopt(&delete.key, &mut delete.condition),
        Command::MultiDelete { deletes, .. } => {
            for delete in deletes {
                adopt(&delete.key, &mut delete.condition);
            }
        }
        Command::Modify(modify) => adopt(&modify.key, &mut modify.condition),
        Command::Transaction(transaction) => {
            for check in &mut transaction.checks {
                adopt(&check.key, &mut check.condition);
            }
            let all = transaction.commands.iter_mut().chain(transaction.otherwise.iter_mut().flatten());
            for command in all {
                adopt_tags(node, command);
            }
        }
        _ => {}
    }
}

impl Runnable {
    /// Prepares a command that has passed the permission and limit checks, and returns the keys that it needs.
    pub(crate) fn new(
        node: &Node,
        mut command: Command<'static>,
        needs_values: &dyn Fn(usize) -> bool,
    ) -> (Runnable, RequestedKeys) {
        let mut wanted = RequestedKeys::new(node.partitions);
        let (checks, commands, otherwise) = match &command {
            Command::Transaction(transaction) => (
                &transaction.checks[..],
                &transaction.commands[..],
                transaction.otherwise.as_deref().unwrap_or_default(),
            ),
            command => (&[][..], slice::from_ref(command), &[][..]),
        };

        wanted.add(&Access::Checks(checks), true);
        for (index, command) in commands.iter().chain(otherwise).enumerate() {
            wanted.add(&Access::Commands(slice::from_ref(command)), needs_values(index));
        }

        adopt_tags(node, &mut command);
        (Runnable { command: Arc::new(command), engine: node.cluster.engine().clone() }, wanted)
    }

    /// Runs the command on the given keys. A rejected command has no write set.
    pub(crate) async fn run(&self, supplied: Arc<SuppliedKeys>) -> (Outcome, Option<WriteSet>) {
        let engine = self.engine.clone();
        let command = Arc::clone(&self.command);
        let run = move |scope| {
            let mut attempt = engine.attempt();
            attempt.begin_supplied(scope, &supplied)?;
            let reply = attempt.execute_whole(&engine, &command)?.map_err(Abort::Rejected)?;
            Ok((reply, attempt.take_write_set()?))
        };

        let result = match run(Scope::Brief) {
            Err(Abort::Deferred(_)) => blocking::run_metered(move |_| run(Scope::Long)).await,
            result => Ok(result),
        };
        match result {
            Ok(Ok((reply, write_set))) => (Ok(Ok(reply)), Some(write_set)),
            Ok(Err(Abort::Rejected(error))) => (Ok(Err(error)), None),
            Ok(Err(abort)) => unreachable!("a long transaction on fixed keys cannot conflict: {abort:?}"),
            Err(failed) => (Err(failed), None),
        }
    }

    /// Executes the command atomically across its partitions.
    pub(crate) async fn across(
        &self,
        store: &Rc<Partitioned>,
        sender: (WirePrincipal, Option<&str>),
        wanted: RequestedKeys,
        intent: Intent,
    ) -> Result<CrossResult<Outcome>, StoreError> {
        let result = store.run_cross_partition(sender, wanted, intent, async |supplied| self.run(supplied).await).await;
        if !matches!(result, Ok(CrossResult { outcome: Ok(Ok(_)), .. })) {
            store.nodes.local.with_worker(|worker| worker.count_rejected(&self.command));
        }
        result
    }
}
