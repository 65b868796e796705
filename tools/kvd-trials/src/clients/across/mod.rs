//! Clients whose requests have keys of several partitions. Each kind has keys of its own, so a request that waits for a partition
//! holds no key of another kind.
//!
//! | file | who | what must be true |
//! |---|---|---|
//! | `transfers` | move amounts between accounts, and read all accounts | the sum is always the same |
//! | `history` | read and write one key or several | strictly serializable |
//! | `groups` | set, delete and read the keys of one prefix | all keys have the same value, or none has one |
//! | `session` | any of them: its connections, and its pace | |

mod groups;
mod history;
mod session;
mod transfers;

use std::thread;

pub(crate) use self::transfers::open;
use super::Ground;

/// What was acknowledged.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tally {
    pub(crate) transfers: u64,
    /// Reads of all accounts.
    pub(crate) sums: u64,
}

/// Asks until the run is over, and checks the answers. The accounts must be [`open`]. With `holds_all` some clients export and
/// delete by prefix, which holds all keys of all partitions.
///
/// # Errors
/// What was wrong.
pub(crate) fn ask(ground: &Ground, holds_all: bool) -> Result<Tally, String> {
    thread::scope(|scope| {
        let moving = [71, 72].map(|id| scope.spawn(move || transfers::transfer(ground, id)));
        let summing = scope.spawn(|| transfers::audit(ground, 79, holds_all));
        let recording = [81, 82, 83].map(|id| scope.spawn(move || history::ask(ground, id)));
        scope.spawn(|| groups::set(ground, 91));
        scope.spawn(|| groups::delete(ground, 92, holds_all));
        let watching = scope.spawn(|| groups::read(ground, 93));

        let transfers = moving.map(|client| client.join().expect("it does not panic")).iter().sum();
        let sums = summing.join().expect("as above")?;
        watching.join().expect("as above")?;
        history::check(ground, recording.map(|client| client.join().expect("as above")))?;
        transfers::check(ground)?;
        groups::check(ground)?;
        if transfers == 0 || sums == 0 {
            return Err(format!("{transfers} transfers were made and {sums} sums were read, which shows nothing"));
        }
        Ok(Tally { transfers, sums })
    })
}

/// So many keys under a prefix. Neighbours are in different partitions.
fn keys(ground: &Ground, prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|at| ground.key(ground.active[at % ground.active.len()], &format!("{prefix}{at}"))).collect()
}
