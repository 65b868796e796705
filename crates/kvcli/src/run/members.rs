//! The `members` command. It reads all pages of a collection at one revision, and keeps the output in a temporary file meanwhile,
//! so that a slow reader cannot make the transaction time out.

use std::io::{self, BufWriter, Seek as _, Write as _};

use anyhow::anyhow;
use kvd_client::blocking::Client;
use kvd_client::{Key, MemberOptions, MemberPage, Reads, Revision};
use kvd_rest::body::{Format, Message as _};
use kvd_types::LIST_ITEMS_MAX;
use tempfile::SpooledTempFile;

use super::{Connection, modify, select};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::Members;
use crate::render::{self, Output, View};

/// The size from which the output moves from memory to a file.
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// The members of one version of a collection.
struct Rendered {
    /// The first page, without its members and its cursor.
    head: MemberPage,
    /// A line for each member, or in JSON the elements of an array.
    text: SpooledTempFile,
    has_escapes: bool,
}

pub(super) fn members(
    connection: &Connection,
    output: &mut Output,
    key: &Key<'_>,
    name: Option<Vec<u8>>,
    arguments: &Members,
    reads: Option<Reads>,
) -> Result<Exit, Failure> {
    let wanted = arguments.limit.map_or(usize::MAX, |limit| limit as usize);
    let mut options = MemberOptions::default();
    options.name = name;
    options.revision = arguments.rev.map(Revision);
    options.reverse = arguments.reverse;
    options.min_score = arguments.min_score;
    options.max_score = arguments.max_score;
    options.limit = Some(wanted.min(LIST_ITEMS_MAX));

    let Some(first) = connection.members(key, &options)? else { return modify::missing(output, key) };
    if let Some(name) = options.name.as_ref().filter(|_| first.members.is_empty()) {
        return Err(Failure::new(Exit::Missing, anyhow!("the {} has no member `{}`", first.value_type, escape(name))));
    }

    // An old version cannot change, and a local read must work without a leader.
    let has_more = first.cursor.is_some() && first.members.len() < wanted;
    let needs_tx =
        has_more && connection.tx.is_none() && arguments.rev.is_none() && !reads.is_some_and(Reads::is_local);
    let read_from = |client: &Client, first| read(client, key, options.clone(), first, wanted, output.view);
    let rendered = if needs_tx {
        connection.view(|tx| {
            let client = select(tx, connection.selection);
            client.members(key, &options)?.map(|first| read_from(&client, first)).transpose()
        })?
    } else {
        Some(read_from(connection, first)?)
    };
    let Some(Rendered { head, mut text, has_escapes }) = rendered else { return modify::missing(output, key) };

    if output.view == View::Json {
        let document = head.encode(Format::Json, false);
        let start = document.strip_suffix(b"]}").expect("a page without a cursor ends with its members");
        io::copy(&mut io::Read::chain(start, text), &mut output.out)?;
        writeln!(output.out, "]}}")?;
    } else {
        io::copy(&mut text, &mut output.out)?;
    }

    if has_escapes {
        output.note_escapes()?;
    }
    if output.view.is_human_readable() && options.name.is_none() {
        output.note(format_args!("{} of length {}", head.value_type, head.length))?;
    }
    Ok(Exit::Ok)
}

/// Renders up to `wanted` members of `head` and of the pages after it. Fails if a page belongs to another version.
fn read(
    client: &Client,
    key: &Key<'_>,
    mut options: MemberOptions,
    mut head: MemberPage,
    wanted: usize,
    view: View,
) -> Result<Rendered, Failure> {
    let unwritable = |error| Failure::new(Exit::BadFile, anyhow!("cannot keep the members in TMPDIR: {error}"));
    let mut text = BufWriter::new(SpooledTempFile::new(MEMORY_BYTES_MAX));
    let mut members = std::mem::take(&mut head.members);
    let mut cursor = head.cursor.take();
    let mut count = 0;
    let mut has_escapes = false;

    loop {
        for member in members.iter().take(wanted - count) {
            let written = match view {
                View::Json if count == 0 => text.write_all(&member.to_json()),
                View::Json => text.write_all(b",").and_then(|()| text.write_all(&member.to_json())),
                _ => render::member_line(&mut text, view, member),
            };
            written.map_err(unwritable)?;
            has_escapes |= view == View::Piped && render::needs_escapes(member);
            count += 1;
        }

        let Some(next) = cursor.filter(|_| count < wanted) else { break };
        options.cursor = next;
        options.limit = Some((wanted - count).min(LIST_ITEMS_MAX));
        let Some(page) = client.members(key, &options)?.filter(|page| page.etag == head.etag) else {
            return Err(Failure::new(Exit::Conflict, anyhow!("the key changed or expired while it was being read"))
                .hint("run the command again; without --read, writes do not affect it"));
        };
        members = page.members;
        cursor = page.cursor;
    }

    let mut text = text.into_inner().map_err(|error| unwritable(error.into_error()))?;
    text.rewind().map_err(unwritable)?;
    Ok(Rendered { head, text, has_escapes })
}
