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
pub(crate) fn ask(ground: &RoundContext, holds_all: bool) -> Result<Tally, String> {
    thread::scope(|scope| {
        let moving = [71, 72].map(|id| scope.spawn(move || transfers::transfer(ground, id)));
        let summing = scope.spawn(|| transfers::audit(ground, 79, holds_all));
        let recording = [81, 82, 83].map(|id| scope.spawn(move || history::ask(ground, id)));
        scope.spawn(|| groups::set(ground, 91));
        scope.spawn(|| groups::delete(ground, 92, holds_all));
        let watching = scope.spawn(|| groups::read(ground, 93));

        let transfers = moving.map(|client| client.join().expect("it does not panic")).iter().sum();
        let sums = summing.join().expect("the client does not panic")?;
        watching.join().expect("the client does not panic")?;
        history::check(ground, recording.map(|client| client.join().expect("the client does not panic")))?;
        transfers::check(ground)?;
        groups::check(ground)?;
        if transfers == 0 || sums == 0 {
            return Err(format!("too few requests succeeded: {transfers} transfers and {sums} reads of all accounts"));
        }
        Ok(Tally { transfers, sums })
    })
}

/// Returns `count` keys with this prefix. Consecutive keys are in different partitions.
fn keys(ground: &RoundContext, prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|at| ground.key(ground.active[at % ground.active.len()], &format!("{prefix}{at}"))).collect()
}
