//! The `slow` command, which lists or clears a server's slow log.

use std::io::Write as _;

use super::activity::first_responding;
use crate::endpoint::Endpoint;
use crate::exit::{Exit, Failure};
use crate::render::{self, Output, View};

pub(super) fn list(endpoint: &Endpoint, output: &mut Output, limit: usize) -> Result<Exit, Failure> {
    let (log, servers) = first_responding(endpoint, |client| client.slow_log(limit))?;
    let out = &mut output.out;
    match output.view {
        View::Json => render::serialized(out, &log)?,
        View::Ndjson => log.entries.iter().try_for_each(|entry| render::serialized(out, entry))?,
        View::Human | View::Table if log.entries.is_empty() => {}
        View::Human | View::Table => writeln!(out, "{}", render::slow_table(&log.entries))?,
        View::Piped | View::Tsv | View::Raw | View::Env => {
            log.entries.iter().try_for_each(|entry| render::slow_tsv(out, entry))?;
        }
    }

    if output.view.is_human_readable() || servers.len() > 1 {
        let url = &servers[0].url;
        let count = log.entries.len();
        output.note(match log.threshold_us.map(render::latency) {
            None => format!("the slow log of {url} is off"),
            Some(threshold) if count == 0 => format!("{url} has logged no request that took {threshold} or more"),
            Some(threshold) if count == limit => {
                format!("the latest requests that took {threshold} or more at {url}; raise -n to see older ones")
            }
            Some(threshold) => format!("requests that took {threshold} or more at {url}"),
        })?;
    }
    Ok(Exit::Ok)
}

pub(super) fn reset(endpoint: &Endpoint, output: &mut Output) -> Result<Exit, Failure> {
    // Find the server with a read, so that a reset that times out is not repeated on a different server.
    let (_, servers) = first_responding(endpoint, |client| client.slow_log(1))?;
    servers[0].client.reset_slow_log()?;
    output.note(format_args!("cleared the slow log of {}", servers[0].url))?;
    Ok(Exit::Ok)
}
