//! The `watch` command.

use std::io::{self, Write as _};

use kvd_client::{Error, Revision, StatusCode, WatchCommit, WatchLagged, WatchOptions, Watched, blocking};
use kvd_types::Database;

use super::Connection;
use crate::exit::{Exit, Failure};
use crate::flags::Watch;
use crate::render::{self, Output, View};

pub(super) const GAP_HINT: &str = "to continue after such a gap, add --allow-gaps";

pub(super) type Events = Box<dyn Iterator<Item = Result<Watched, Error>> + Send>;

/// Connects, and returns the events that the arguments select.
pub(super) fn open(client: &blocking::Client, prefix: Vec<u8>, arguments: &Watch) -> Result<Events, Error> {
    if arguments.initial {
        return Ok(Box::new(client.watch_with_initial(prefix)?));
    }
    let options = WatchOptions { prefix, from: arguments.from.map(Revision) };
    Ok(Box::new(client.open_watch(options)?))
}

/// Prints changes until the process is interrupted, standard output is closed, or the watch misses changes.
pub(super) fn watch(
    connection: &Connection,
    output: &mut Output,
    prefix: Vec<u8>,
    arguments: &Watch,
) -> Result<Exit, Failure> {
    let database = connection.selected_database().unwrap_or_default();
    let client = if arguments.allow_gaps { connection.client.clone() } else { connection.resuming_exactly() };

    for event in open(&client, prefix, arguments)? {
        match event.map_err(explain)? {
            Watched::Initial(initial) => render::initial_key(output, database, &initial)?,
            Watched::InitialEnd(revision) if arguments.mark_end => render::initial_end(output, revision)?,
            Watched::InitialEnd(_) => output.out.flush()?,
            Watched::Commit(commit) => print(output, database, &commit)?,
            Watched::Lagged(lagged) if arguments.allow_gaps => output.warn(describe_gap(lagged))?,
            Watched::Lagged(lagged) => {
                return Err(Failure::new(Exit::Conflict, anyhow::Error::msg(describe_gap(lagged))).hint(GAP_HINT));
            }
            other => return Err(Failure::new(Exit::Server, anyhow::anyhow!("unexpected event in a watch: {other:?}"))),
        }
    }
    Ok(Exit::Ok)
}

fn explain(error: Error) -> Failure {
    if error.status() != Some(StatusCode::GONE) {
        return error.into();
    }
    let error = anyhow::Error::from(error).context("the watch cannot resume, so changes were missed");
    Failure::new(Exit::Conflict, error).hint(GAP_HINT)
}

fn describe_gap(WatchLagged { revision, oldest }: WatchLagged) -> String {
    let cause = "the watch fell behind or the server restarted";
    format!("{cause}: any changes after revision {revision} and before {oldest} were missed")
}

fn print(output: &mut Output, database: Database, commit: &WatchCommit) -> io::Result<()> {
    let out = &mut output.out;
    match output.view {
        View::Json => render::document(out, &commit.to_json(database, false))?,
        View::Ndjson => render::change_lines(out, database, commit)?,
        View::Human | View::Table => render::change_columns(out, output.width, commit)?,
        View::Piped | View::Tsv | View::Env => render::change_tsv(out, commit)?,
        View::Raw => render::change_raw(out, commit)?,
    }
    out.flush()
}
