//! The `clients` command, which lists and closes the connections of all members.

use std::cmp::Reverse;
use std::io::Write as _;

use anyhow::anyhow;
use kvd_client::{ClientEntry, Error};
use serde::Serialize;

use super::Connection;
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::render::{self, Output, View};

/// The most connections that a server lists.
const LISTED_MAX: usize = 10_000;

#[derive(Default, Serialize)]
struct Listing {
    total: u64,
    clients: Vec<Listed>,
}

#[derive(Serialize)]
struct Listed {
    /// `None` on a standalone server.
    member: Option<u64>,
    #[serde(flatten)]
    entry: ClientEntry,
}

pub(super) fn list(connection: &Connection, output: &mut Output, limit: usize) -> Result<Exit, Failure> {
    let mut listing = fetch(connection, output, limit)?;
    listing.clients.sort_by_key(|listed| (Reverse(listed.entry.memory_bytes), listed.entry.id));
    listing.clients.truncate(limit);

    let out = &mut output.out;
    let rows = || listing.clients.iter().map(|listed| (listed.member, &listed.entry));
    match output.view {
        View::Json => render::serialized(out, &listing)?,
        View::Ndjson => listing.clients.iter().try_for_each(|listed| render::serialized(out, listed))?,
        View::Human | View::Table => writeln!(out, "{}", render::client_table(rows()))?,
        _ => rows().try_for_each(|(member, entry)| render::client_tsv(out, member, entry))?,
    }

    if listing.total > listing.clients.len() as u64 {
        output.note(format_args!(
            "{} of {} connections; raise -n to see more",
            listing.clients.len(),
            listing.total
        ))?;
    }
    Ok(Exit::Ok)
}

/// Closes the connection that has the ID or the address `client`.
pub(super) fn close(connection: &Connection, output: &mut Output, client: &str) -> Result<Exit, Failure> {
    let candidates: Vec<(Option<u64>, u64)> = if let Ok(id) = client.parse() {
        members(connection)?.into_iter().map(|member| (member, id)).collect()
    } else {
        let listed = fetch(connection, output, LISTED_MAX)?.clients.into_iter();
        listed.filter(|listed| listed.entry.address == client).map(|listed| (listed.member, listed.entry.id)).collect()
    };
    if client.starts_with("unix:") {
        return Err(Failure::usage("the clients of a Unix socket have no address").hint("pass the connection's ID"));
    }

    // A member that is down must not prevent closing a connection of another one.
    let mut failure = None;
    for (member, id) in candidates {
        match connection.client.close_client(member, id) {
            Ok(()) => {
                output.note(format_args!("closed connection {id}"))?;
                return Ok(Exit::Ok);
            }
            Err(error) if error.code() == Some("not-found") => {}
            Err(error) => failure = Some(error.into()),
        }
    }

    let missing = anyhow!("no connection has the ID or address `{}`", escape(client.as_bytes()));
    Err(failure.unwrap_or_else(|| Failure::new(Exit::Missing, missing).hint("`kvcli clients` lists the connections")))
}

/// Lists up to `limit` connections of each member that responds.
fn fetch(connection: &Connection, output: &mut Output, limit: usize) -> Result<Listing, Failure> {
    let mut listing = Listing::default();
    for member in members(connection)? {
        match (connection.client.clients(member, limit), member) {
            (Ok(answer), _) => {
                listing.total += answer.total;
                listing.clients.extend(answer.clients.into_iter().map(|entry| Listed { member, entry }));
            }
            (Err(error), Some(id)) if error.code() == Some("unhealthy") => {
                output.warn(format_args!("the connections of member {id} are missing: {error}"))?;
            }
            (Err(error), _) => return Err(error.into()),
        }
    }
    Ok(listing)
}

/// Returns the IDs of the cluster's members, or only `None` for a standalone server.
fn members(connection: &Connection) -> Result<Vec<Option<u64>>, Error> {
    let members = connection.client.cluster()?.members;
    Ok(if members.is_empty() { vec![None] } else { members.iter().map(|member| Some(member.id)).collect() })
}
