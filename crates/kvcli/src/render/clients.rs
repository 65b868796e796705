//! Formats the connections of clients.

use std::io::{self, Write};

use kvd_client::ClientEntry;

use super::columns::{Column, align};
use super::units::{age, bytes};
use crate::escape::escape;

/// Returns a table of connections and their members, without a final newline.
pub(crate) fn client_table<'e>(clients: impl Iterator<Item = (Option<u64>, &'e ClientEntry)>) -> String {
    let columns = [
        Column::Right("id"),
        Column::Right("member"),
        Column::Left("protocol"),
        Column::Left("address"),
        Column::Left("user"),
        Column::Left("name"),
        Column::Left("state"),
        Column::Left("command"),
        Column::Right("age"),
        Column::Right("idle"),
        Column::Right("memory"),
    ];
    let cells = |(member, entry): (_, &ClientEntry)| {
        fields(member, entry, [age(entry.age_ms / 1_000), age(entry.idle_ms / 1_000), bytes(entry.memory_bytes)])
    };
    align(columns, &clients.map(cells).collect::<Vec<_>>()).join("\n")
}

/// Writes a connection as one tab-separated line.
pub(crate) fn client_tsv(out: &mut impl Write, member: Option<u64>, entry: &ClientEntry) -> io::Result<()> {
    let figures = [entry.age_ms, entry.idle_ms, entry.memory_bytes].map(|figure| figure.to_string());
    writeln!(out, "{}", fields(member, entry, figures).join("\t"))
}

fn fields(member: Option<u64>, entry: &ClientEntry, [age, idle, memory]: [String; 3]) -> [String; 11] {
    let text = |text: &str| escape(text.as_bytes());
    [
        entry.id.to_string(),
        member.map(|member| member.to_string()).unwrap_or_default(),
        text(&entry.protocol),
        text(&entry.address),
        text(&entry.user),
        text(&entry.name),
        text(&entry.state),
        text(&entry.command),
        age,
        idle,
        memory,
    ]
}
