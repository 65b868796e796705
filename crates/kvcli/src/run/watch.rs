//! The `watch` command.

use std::io::Write as _;

use kvd_client::{Revision, TypedWatched, WatchOptions};

use super::Connection;
use crate::exit::{Exit, Failure};
use crate::render::{self, Output, View};

/// Prints changes until the process is interrupted or standard output is closed.
pub(super) fn watch(
    client: &Connection,
    output: &mut Output,
    prefix: Vec<u8>,
    from: Option<u64>,
) -> Result<Exit, Failure> {
    let database = client.selected_database().unwrap_or_default();
    let client = client.require_no_tx("a watch")?;

    for event in client.watch_all_types(WatchOptions { prefix, from: from.map(Revision) }) {
        let commit = match event? {
            TypedWatched::Commit(commit) => commit,
            TypedWatched::Lagged(lagged) => {
                output.warn(format_args!(
                    "the watch fell behind or the server restarted: any changes after revision {} and before {} were missed",
                    lagged.revision, lagged.oldest
                ))?;
                continue;
            }
            other => return Err(Failure::new(Exit::Server, anyhow::anyhow!("unexpected event in a watch: {other:?}"))),
        };

        let out = &mut output.out;
        match output.view {
            View::Json => render::document(out, &commit.to_json(database))?,
            View::Ndjson => render::change_lines(out, database, &commit)?,
            View::Human | View::Table => render::change_columns(out, output.width, &commit)?,
            View::Piped | View::Tsv | View::Env => render::change_tsv(out, &commit)?,
            View::Raw => render::change_raw(out, &commit)?,
        }
        out.flush()?;
    }
    Ok(Exit::Ok)
}
