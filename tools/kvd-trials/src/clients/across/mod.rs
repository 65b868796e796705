//! Clients that send cross-partition requests. Each workload has its own keys, so a blocked request cannot hold locks
//! that another workload needs.
//!
//! | Module | Workload | Invariant |
//! |---|---|---|
//! | `transfers` | transfers between accounts | the total is constant |
//! | `history` | reads and writes of one or more keys | strict serializability |
//! | `groups` | sets and deletes of all keys with a prefix | the keys are all equal or all absent |

mod groups;
mod history;
mod session;
mod transfers;

use std::thread;

pub(crate) use self::transfers::open;
use super::RoundContext;

/// The numbers of acknowledged cross-partition requests.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tally {
    pub(crate) transfers: u64,
    /// The number of reads of all accounts.
    pub(crate) sums: u64,
}

/// Runs all cross-partition workloads until the run is over, and checks the results. Call [`open`] first. With
/// `holds_all`, clients also export and delete by prefix, which locks all keys in all partitions.
pub(crate) fn ask(context: &RoundContext, holds_all: bool) -> Result<Tally, String> {
    thread::scope(|scope| {
        let transfer_clients = [71, 72].map(|id| scope.spawn(move || transfers::transfer(context, id)));
        let auditor = scope.spawn(|| transfers::audit(context, 79, holds_all));
        let history_clients = [81, 82, 83].map(|id| scope.spawn(move || history::ask(context, id)));
        scope.spawn(|| groups::set(context, 91));
        scope.spawn(|| groups::delete(context, 92, holds_all));
        let group_reader = scope.spawn(|| groups::read(context, 93));

        let transfers = transfer_clients.map(|client| client.join().expect("it does not panic")).iter().sum();
        let sums = auditor.join().expect("the client does not panic")?;
        group_reader.join().expect("the client does not panic")?;
        history::check(context, history_clients.map(|client| client.join().expect("the client does not panic")))?;
        transfers::check(context)?;
        groups::check(context)?;

        if transfers == 0 || sums == 0 {
            return Err(format!("too few requests succeeded: {transfers} transfers and {sums} reads of all accounts"));
        }
        Ok(Tally { transfers, sums })
    })
}

/// Returns `count` keys with this prefix. Consecutive keys are in different partitions.
fn keys(context: &RoundContext, prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|at| context.key(context.active[at % context.active.len()], &format!("{prefix}{at}"))).collect()
}
