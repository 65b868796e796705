//! Runs one engine command whose keys span several partitions. It executes against the node's own engine, which
//! supplies the limits and the epoch.

use std::rc::Rc;
use std::sync::Arc;

use kvd_atomic::Failure;
use kvd_engine::{Abort, Engine, Scope, SuppliedKeys, WriteSet};
use kvd_types::{Command, Condition, Error, Key, Reply};

use super::{Access, Executed, RequestedKeys};
use crate::server::blocking;
use crate::server::partitions::{Node, Router, WirePrincipal};

/// A command's result. The outer error means that a blocking task panicked.
type Outcome = Result<Result<Reply, Error>, blocking::Failed>;

/// A command whose ETags have been translated to the epoch of the node's own store.
pub(in crate::server) struct Runnable {
    pub(in crate::server) command: Arc<Command<'static>>,
    engine: Engine,
}

/// Calls `see` with each key of a command, and with whether the command needs that key's value.
pub(in crate::server) fn each_need(command: &Command<'_>, see: &mut impl FnMut(&Key<'_>, bool)) {
    let compares = |condition: &Condition| matches!(condition, Condition::Value(_));
    match command {
        Command::Set(set) => see(&set.key, compares(&set.condition)),
        Command::MultiSet { sets } => sets.iter().for_each(|set| see(&set.key, compares(&set.condition))),
        Command::Delete(delete) => see(&delete.key, compares(&delete.condition)),
        Command::MultiDelete { deletes, .. } => deletes.iter().for_each(|one| see(&one.key, compares(&one.condition))),
        Command::Transaction(transaction) => {
            transaction.checks.iter().for_each(|check| see(&check.key, compares(&check.condition)));
            let all = transaction.commands.iter().chain(transaction.otherwise.iter().flatten());
            all.for_each(|command| each_need(command, see));
        }
        other => other.each_key(&mut |key| see(key, true)),
    }
}

/// Translates ETags to the node's epoch, dropping any that name a different partition than their key's.
fn adopt_tags(node: &Node, command: &mut Command<'_>) {
    let adopt = |key: &Key<'_>, condition: &mut Condition| {
        if let Condition::AnyOf(tags) | Condition::NoneOf(tags) = condition {
            tags.retain(|tag| tag.epoch == node.epoch_of(node.partitions.of(key.as_bytes())));
            tags.iter_mut().for_each(|tag| tag.epoch = node.epoch);
        }
    };
    match command {
        Command::Set(set) => adopt(&set.key, &mut set.condition),
        Command::MultiSet { sets } => sets.iter_mut().for_each(|set| adopt(&set.key, &mut set.condition)),
        Command::Delete(delete) => adopt(&delete.key, &mut delete.condition),
        Command::MultiDelete { deletes, .. } => deletes.iter_mut().for_each(|one| adopt(&one.key, &mut one.condition)),
        Command::Modify(modify) => adopt(&modify.key, &mut modify.condition),
        Command::Transaction(transaction) => {
            transaction.checks.iter_mut().for_each(|check| adopt(&check.key, &mut check.condition));
            let all = transaction.commands.iter_mut().chain(transaction.otherwise.iter_mut().flatten());
            all.for_each(|command| adopt_tags(node, command));
        }
        _ => {}
    }
}

impl Runnable {
    /// Prepares a command that has passed the permission and limit checks, and returns the keys that it needs.
    pub(in crate::server) fn new(node: &Node, mut command: Command<'static>) -> (Runnable, RequestedKeys) {
        let mut wanted = RequestedKeys::new(node.partitions);
        each_need(&command, &mut |key, needs_value| wanted.add(key, needs_value));
        adopt_tags(node, &mut command);
        (Runnable { command: Arc::new(command), engine: node.cluster.engine().clone() }, wanted)
    }

    /// Runs the command on the given keys. A rejected command has no write set.
    pub(in crate::server) async fn run(&self, given: Arc<SuppliedKeys>) -> (Outcome, Option<WriteSet>) {
        let (engine, command) = (self.engine.clone(), Arc::clone(&self.command));
        let run = move |scope| {
            let mut attempt = engine.attempt();
            attempt.begin_given(scope, &given)?;
            let reply = attempt.execute_whole(&engine, &command)?.map_err(Abort::Rejected)?;
            Ok((reply, attempt.take_write_set()?))
        };
        let ran = match run(Scope::Brief) {
            Err(Abort::NotBrief) => blocking::run(move |_| run(Scope::Long)).await,
            ran => Ok(ran),
        };
        match ran {
            Ok(Ok((reply, draft))) => (Ok(Ok(reply)), Some(draft)),
            Ok(Err(Abort::Rejected(error))) => (Ok(Err(error)), None),
            Ok(Err(abort)) => unreachable!("a long transaction on fixed keys cannot conflict: {abort:?}"),
            Err(failed) => (Err(failed), None),
        }
    }

    /// Executes the command atomically across its partitions.
    pub(in crate::server) async fn across(
        &self,
        router: &Rc<Router>,
        who: WirePrincipal,
        wanted: RequestedKeys,
        access: Access,
    ) -> Result<Executed<Outcome>, Failure> {
        let ran = Box::pin(router.run_cross_partition(who, wanted, access, async |given| self.run(given).await)).await;
        if let Some(own) = router.own().filter(|_| !matches!(ran, Ok(Executed { outcome: Ok(Ok(_)), .. }))) {
            own.executor.with_worker(&self.engine, |worker| worker.count_rejected(&self.command));
        }
        ran
    }
}
