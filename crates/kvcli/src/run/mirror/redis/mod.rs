//! Mirrors a Redis or Valkey server.
//!
//! The mirror never replays the source's commands. Each primary only supplies the names of changed keys, and the mirror copies
//! the current value of each key. Copying a key twice is harmless, so the mirror can resume from any earlier position.
//!
//! Hosted services omit or invent fields of INFO, so a missing field never counts as evidence, for example of an empty database.
//!
//! | Module | Job |
//! |---|---|
//! | `check`, `hidden_commands` | Report what would not work or fit in the target |
//! | `session` | Copies the source and then its changed keys, until the first error |
//! | `history` | Stops the mirror if the source has lost writes |
//! | `cutover`, `fence` | Move the right to write to the target, and make the source refuse writes |
//! | `verify`, `repair` | Compare two stores while they change, and copy the differing keys |
//! | `feeds`, `changes` | Collect the changed keys of all primaries |
//! | `replication`, `snapshot`, `commands` | Receive a replication stream and its snapshot, and find the keys of each command |
//! | `notifications`, `schedule` | Receive keyspace notifications and schedule comparisons instead, if the source refuses PSYNC |
//! | `copier`, `import`, `large_keys` | Write keys to the target, and limit how often a large key is copied |
//! | `compare`, `digest` | Find the keys in which two stores differ |
//! | `functions` | Reads, compares and repairs function libraries |
//! | `normalize` | Converts a value to the form in which kvd stores or compares it |
//! | `databases` | Finds the databases that have keys, and draws random keys from them |
//! | `store`, `values`, `streams` | Read the keys of Redis or kvd, with DUMP or with ordinary commands |
//! | `primaries`, `cluster`, `node` | Send each command to the primary of its key |
//! | `address`, `connection`, `reader`, `info` | Parse the URL, send commands, and parse RESP and INFO |

mod address;
mod changes;
mod check;
mod cluster;
mod commands;
mod compare;
mod connection;
mod copier;
mod cutover;
mod databases;
mod digest;
mod feeds;
mod fence;
mod functions;
mod hidden_commands;
mod history;
mod import;
mod info;
mod large_keys;
mod node;
mod normalize;
mod notifications;
mod primaries;
mod reader;
mod repair;
mod replication;
mod schedule;
mod session;
mod snapshot;
mod store;
mod streams;
mod values;
mod verify;

use std::fmt::Display;

use anyhow::anyhow;

pub(super) use self::address::{Address, Role};
pub(super) use self::check::check;
use self::check::require_suitable;
pub(super) use self::compare::Pair;
pub(super) use self::cutover::cutover;
pub(super) use self::functions::repair_libraries;
pub(super) use self::primaries::Primaries;
pub(super) use self::repair::{repair_kvd, repair_redis};
use self::session::Session;
pub(super) use self::store::{Kvd, Store};
pub(super) use self::verify::compare;
use super::target::{Phase, Target};
use super::{Backoff, Stopped, repeat_sessions};
use crate::exit::{Exit, Failure};
use crate::render::Output;

/// Starts one session after another, until a cut-over or a permanent failure. `accepts_loss` applies only to the first session.
pub(super) async fn follow(
    address: &Address,
    mut target: Target,
    mut accepts_loss: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    if cutover::is_complete(address, target.client()).await? {
        return Ok(output.note("there is nothing to mirror, because the cut-over is complete")?);
    }
    Box::pin(require_suitable(address, &target, output)).await?;

    repeat_sessions(&mut target, output, async |target, output, backoff| {
        let mut session = Box::pin(Session::start(address, target, Phase::Running, accepts_loss, output)).await?;
        accepts_loss = false;
        session.show_lag(output);
        loop {
            session.step().await?;
            *backoff = Backoff::new();
        }
    })
    .await
}

/// Returns the error for a broken connection.
fn disconnected(role: Role, reason: impl Display) -> Stopped {
    Stopped::Temporarily(Failure::new(Exit::NotReachable, anyhow!("the connection to {role} was lost: {reason}")))
}

/// Returns the error for data that violates the protocol.
fn damaged(reason: impl Display) -> Stopped {
    let failure = Failure::new(Exit::BadFile, anyhow!("the data from the server is damaged: {reason}"));
    Stopped::Permanently(
        failure.hint("check that the Redis URL names a Redis or Valkey server, and repeat the command"),
    )
}
