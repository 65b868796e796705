//! Mirrors a Redis or Valkey server.
//!
//! The mirror connects as a replica, and imports the snapshot. It never replays the commands that follow. It only collects their
//! keys, and copies the current value of each key with DUMP. Copying a key twice is harmless, so the mirror can resume from any
//! earlier position.
//!
//! | Module | Job |
//! |---|---|
//! | `check` | Reports what would not work or fit in the target |
//! | `hidden_commands` | Finds the commands that the source has disabled or renamed |
//! | `session` | Copies the source and then its changed keys, until the first error |
//! | `cutover`, `fence` | Move the right to write to the target, and make the source refuse writes |
//! | `large_keys` | Limits how often a large key is copied |
//! | `replication`, `snapshot` | Receive the replication stream and the snapshot |
//! | `commands` | Finds the keys that a command changes |
//! | `source` | Reads the source's keys and INFO |
//! | `import` | Writes keys to the target |
//! | `address`, `connection`, `reader` | Parse the URL, send commands, and parse RESP |

mod address;
mod check;
mod commands;
mod connection;
mod cutover;
mod fence;
mod hidden_commands;
mod import;
mod large_keys;
mod reader;
mod replication;
mod session;
mod snapshot;
mod source;

use std::fmt::Display;

use anyhow::anyhow;

pub(super) use self::address::Address;
pub(super) use self::check::check;
use self::check::require_suitable;
pub(super) use self::cutover::cutover;
use self::session::Session;
use super::target::{Phase, Target};
use super::{Backoff, Stopped, repeat_sessions};
use crate::exit::{Exit, Failure};
use crate::render::Output;

const USE_IMPORT: &str = "if a hosted service forbids replication, stop the writers, download a snapshot, and load it with \
    `kvcli import FILE`";

/// Starts one session after another, until a cut-over or a permanent failure.
pub(super) async fn follow(address: &Address, mut target: Target, output: &mut Output) -> Result<(), Failure> {
    if cutover::is_complete(address, &target).await? {
        return Ok(output.note("there is nothing to mirror, because the cut-over is complete")?);
    }
    require_suitable(address, &target, output).await?;

    repeat_sessions(&mut target, output, async |target, output, backoff| {
        let mut session = Session::start(address, target, Phase::Running, output).await?;
        loop {
            session.step().await?;
            *backoff = Backoff::new();
        }
    })
    .await
}

/// Returns the error for a broken connection to the source.
fn disconnected(reason: impl Display) -> Stopped {
    Stopped::Temporarily(Failure::new(Exit::NotReachable, anyhow!("the connection to the source was lost: {reason}")))
}

/// Returns the error for data that violates the protocol.
fn damaged(reason: impl Display) -> Stopped {
    let failure = Failure::new(Exit::BadFile, anyhow!("the data from the source is damaged: {reason}"));
    Stopped::Permanently(failure.hint("check that --from names a Redis or Valkey server, and start the mirror again"))
}
