//! Creates a backup, and starts again if the server interrupts the export.

use std::time::Duration;

use anyhow::anyhow;
use indicatif::ProgressBar;
use kvd_backup::{Manifest, Origin, Repository, Writer};
use kvd_client::blocking::{Client, Exported};
use kvd_client::{Error, ExportOptions, Format, Reads, StatusCode};
use kvd_rest::copies::{MIRROR_KEY, RESTORE_KEY, incomplete_copy};

use super::{report, tokens};
use crate::exit::{Exit, Failure};
use crate::render::Output;
use crate::run::files::styled;

/// The pauses between attempts, in seconds. Together they outlast an election and a restart of a small server.
const PAUSES_S: [u64; 5] = [1, 2, 4, 8, 16];

const WITHOUT_QUORUM: &str = "to back up a member that has no quorum, use --read local --no-tokens";

const WITH_PARTITIONS: &str = "a backup needs a leader for every partition, even with --read local; to save a node's data \
    without a quorum, stop the node and copy its data directory";

const UNKNOWN_MODE: &str = "the store has no quorum, so this backup can lack the most recent writes, and kvcli cannot check \
    whether a restore or a mirror has left the store incomplete";

/// Whether the server could report the store's access mode, which shows an unfinished copy.
#[derive(PartialEq)]
enum Mode {
    Known,
    Unknown,
}

struct Backup<'a> {
    repository: &'a Repository,
    client: &'a Client,
    reads: Option<Reads>,
    with_tokens: bool,
}

pub(super) fn create(
    repository: &Repository,
    client: &Client,
    output: &mut Output,
    reads: Option<Reads>,
    with_tokens: bool,
) -> Result<(), Failure> {
    let backup = Backup { repository, client, reads, with_tokens };

    // A wrong address or token is reported at once, without retries. Only `whoami` needs a leader, which knows the newest tokens.
    if backup.is_local() {
        client.info()?;
    } else {
        client.whoami().map_err(explained)?;
    }

    let mut pauses = PAUSES_S.into_iter();
    loop {
        let failure = match backup.attempt(output) {
            Ok(manifest) => return report(output, "created", &manifest),
            Err(Stopped::Permanently(failure)) => return Err(failure),
            Err(Stopped::Temporarily(failure)) => failure,
        };

        let Some(pause) = pauses.next() else { return Err(failure) };
        let Some(error) = &failure.error else { return Err(failure) };
        // The attempts take minutes without a quorum, so the advice for that case must not wait for the last one.
        let advice = failure.hint.as_deref().filter(|hint| [WITHOUT_QUORUM, WITH_PARTITIONS].contains(hint));
        let advice = advice.map(|advice| format!(" ({advice})")).unwrap_or_default();
        output.note(format_args!("{error:#}{advice}; starting again in {pause} s"))?;
        std::thread::sleep(Duration::from_secs(pause));
    }
}

/// The reason why an attempt failed.
enum Stopped {
    Temporarily(Failure),
    Permanently(Failure),
}

impl From<Error> for Stopped {
    fn from(error: Error) -> Stopped {
        // The server aborts an export with 410 if its memory runs low.
        if error.is_retryable() || error.status() == Some(StatusCode::GONE) {
            Stopped::Temporarily(error.into())
        } else {
            Stopped::Permanently(error.into())
        }
    }
}

impl From<kvd_backup::Error> for Stopped {
    /// The storage has already retried its own requests.
    fn from(error: kvd_backup::Error) -> Stopped {
        Stopped::Permanently(error.into())
    }
}

/// Adds advice for a cluster that has lost its quorum.
fn explained(error: Error) -> Failure {
    if error.code() == Some("no-leader") { Failure::from(error).hint(WITHOUT_QUORUM) } else { error.into() }
}

impl Backup<'_> {
    fn is_local(&self) -> bool {
        self.reads.is_some_and(Reads::is_local)
    }

    fn attempt(&self, output: &mut Output) -> Result<Manifest, Stopped> {
        let tokens = if self.with_tokens { self.tokens()? } else { None };
        let client = self.reads.map_or_else(|| self.client.clone(), |reads| self.client.reading(reads));
        let libraries = client.libraries()?;

        // The export's revision lies between the two checks. Without a quorum, asking for the mode again would only wait.
        let lacks_quorum = require_whole(&client)? == Mode::Unknown && self.is_local();
        let export = self.export(&client)?;
        if lacks_quorum {
            require_no_mark(&client, None)?;
            output.warn(UNKNOWN_MODE).map_err(|error| Stopped::Permanently(error.into()))?;
        } else {
            require_whole(&client)?;
        }

        let Some(store) = export.store().map(str::to_owned) else {
            let error = anyhow!("the export lacks the header Kvd-Store; connect to the server without a proxy");
            return Err(Stopped::Permanently(Failure::new(Exit::Server, error)));
        };

        let writer = self.repository.writer(Origin { store, revision: export.revision().0, tokens, libraries });
        let progress = if output.shows_progress() {
            styled(ProgressBar::no_length(), "{spinner} backed up {bytes}, {bytes_per_sec}, {elapsed}")
        } else {
            ProgressBar::hidden()
        };
        let id = writer.id().clone();
        let written = copy(export, writer, &progress);
        progress.finish_and_clear();

        // If the location rejects writes, it probably rejects this too, and the first error is the one to report.
        if written.is_err() && self.repository.remove(&id).is_err() {
            let note = output
                .note(format_args!("if backup {id} has left any files, `kvcli backup prune` deletes them in two days"));
            note.map_err(|error| Stopped::Permanently(error.into()))?;
        }
        written
    }

    fn export(&self, client: &Client) -> Result<Exported, Stopped> {
        let options = ExportOptions { format: Format::Cbor, ..ExportOptions::default() };
        client.all_databases().export(options).map_err(|error| match error.code() {
            // Only a partitioned store needs a leader for a local export.
            Some("no-leader") if self.is_local() => Stopped::Temporarily(Failure::from(error).hint(WITH_PARTITIONS)),
            _ => error.into(),
        })
    }

    /// Returns the store's tokens, or `None` if it has none.
    fn tokens(&self) -> Result<Option<String>, Stopped> {
        let list = tokens::current(self.client).map_err(|failure| match failure.exit {
            Exit::NotReachable if self.is_local() => Stopped::Temporarily(failure.hint(WITHOUT_QUORUM)),
            Exit::NotReachable => Stopped::Temporarily(failure),
            _ => Stopped::Permanently(failure),
        })?;
        Ok(if list.by_name.is_empty() { None } else { Some(list.toml) })
    }
}

/// Fails if a restore or a mirror has not finished its copy into the store.
fn require_whole(client: &Client) -> Result<Mode, Stopped> {
    let (mode, writer) = match client.access() {
        Ok(access) => (Mode::Known, access.writer),
        // A member without a quorum can still be backed up with local reads.
        Err(error) if error.code() == Some("no-leader") => (Mode::Unknown, None),
        Err(error) => return Err(error.into()),
    };
    require_no_mark(client, writer.as_deref()).map(|()| mode)
}

/// Fails if the store's keys or its only `writer` show an unfinished copy.
fn require_no_mark(client: &Client, writer: Option<&str>) -> Result<(), Stopped> {
    let has_restore_key = client.get(RESTORE_KEY)?.is_some();
    let mirror_value = if writer.is_some() { client.get(MIRROR_KEY)?.map(|value| value.bytes) } else { None };

    match incomplete_copy(writer, has_restore_key, mirror_value.as_deref()) {
        Some(reason) => Err(kvd_backup::Error::IncompleteStore(reason).into()),
        None => Ok(()),
    }
}

fn copy(export: Exported, mut writer: Writer, progress: &ProgressBar) -> Result<Manifest, Stopped> {
    for chunk in export {
        let chunk = chunk?;
        writer.write(&chunk)?;
        progress.inc(chunk.len() as u64);
    }
    Ok(writer.finish()?)
}
