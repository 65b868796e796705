//! The `history` and `rollback` commands.

use std::io::Write as _;

use kvd_client::{Key, Revision};
use kvd_rest::body::{Format, Message};

use super::Connection;
use super::selection::report_missing;
use crate::exit::{Exit, Failure};
use crate::render::{self, Output, View};

pub(super) fn history(client: &Connection, output: &mut Output, key: &Key<'_>) -> Result<Exit, Failure> {
    let Some(answer) = client.history(key)? else {
        if output.view.is_json() {
            output.json(&render::key_with(key, "found", false.into())?)?;
        }
        return report_missing(output, &[key]);
    };

    let out = &mut output.out;
    match output.view {
        View::Json | View::Ndjson => output.json(&answer.encode(Format::Json, false))?,
        View::Human | View::Table => render::history_table(out, &answer)?,
        View::Piped | View::Tsv | View::Env => render::history_tsv(out, &answer)?,
        // Raw output has only the revisions, which can be passed to `get --rev`.
        View::Raw => answer.items.iter().try_for_each(|item| writeln!(out, "{}", item.revision))?,
    }
    Ok(Exit::Ok)
}

pub(super) fn rollback(client: &Connection, output: &mut Output, key: &Key<'_>, to: u64) -> Result<Exit, Failure> {
    let answer = client.rollback(key, Revision(to))?;
    match output.view {
        View::Json | View::Ndjson => output.json(&answer.encode(Format::Json, false))?,
        View::Human | View::Table => {
            let now = answer.etag.map(|etag| format!(", now revision {}", etag.revision)).unwrap_or_default();
            output.note(format_args!("ok: restored revision {to}{now}"))?;
        }
        _ => {}
    }
    Ok(Exit::Ok)
}
