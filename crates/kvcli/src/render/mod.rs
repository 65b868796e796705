//! Selects the output format and writes results. Results go to standard output; notes, warnings and errors go to
//! standard error.

mod backups;
mod changes;
mod clients;
mod columns;
mod doubt;
mod initial;
mod json;
mod keys;
mod members;
mod rates;
mod redis;
mod report;
mod results;
mod sizes;
mod slow;
mod top;
mod units;
mod values;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, BufWriter, IsTerminal as _, StdoutLock, Write};

use anstyle::{AnsiColor, Style};
use comfy_table::{ContentLineStyle, LineStyle, Table, TableStyle};
use kvd_client::{Revision, RevisionLog};

pub(crate) use backups::{BackupRow, backup_table};
use changes::removal_name;
pub(crate) use changes::{change_columns, change_lines, change_raw, change_tsv};
pub(crate) use clients::{client_table, client_tsv};
pub(crate) use initial::{initial_end, initial_key};
pub(crate) use json::{document, item_without_value, items_without_values, json_field, key_with, serialized};
pub(crate) use keys::{
    existence_table, existence_tsv, in_order, key_columns, key_heading, key_json, key_line, key_null, key_raw, key_tsv,
    scalar_table,
};
pub(crate) use members::{member_change, member_line, needs_escapes};
pub(crate) use rates::RateSample;
pub(crate) use redis::redis_reply;
pub(crate) use report::{Group, dotted, duration_ms, groups, head, info, rows, stats};
pub(crate) use results::{history_table, history_tsv, results_raw, results_table, results_tsv};
pub(crate) use sizes::{SizeReport, SizeRow, Usage};
pub(crate) use slow::{slow_table, slow_tsv};
pub(crate) use top::{Activity, Frame};
pub(crate) use units::{bytes, latency};
pub(crate) use values::{hexdump, is_text, pair_table, preview};

use crate::exit::Failure;
use crate::flags::{Format, Global};

/// The output format, with `auto` resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum View {
    /// The `auto` format on a terminal.
    Human,
    /// The `auto` format in a pipe or a file.
    Piped,
    Raw,
    Table,
    Tsv,
    Json,
    Ndjson,
    /// The `.env` format, which only commands that print key-value pairs support.
    Env,
}

impl View {
    fn new(format: Format, json: bool, terminal: bool) -> View {
        match format {
            _ if json => View::Json,
            Format::Auto if terminal => View::Human,
            Format::Auto => View::Piped,
            Format::Raw => View::Raw,
            Format::Table => View::Table,
            Format::Tsv => View::Tsv,
            Format::Json => View::Json,
            Format::Ndjson => View::Ndjson,
            Format::Env => View::Env,
        }
    }

    /// Returns whether the format is human-readable.
    pub(crate) fn is_human_readable(self) -> bool {
        matches!(self, View::Human | View::Table)
    }

    /// Returns whether the format is JSON or NDJSON.
    pub(crate) fn is_json(self) -> bool {
        matches!(self, View::Json | View::Ndjson)
    }
}

/// The destination of a command's results and messages.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) view: View,
    /// Whether results may use ANSI colors.
    pub(crate) colour: bool,
    /// The terminal width in columns, or `None` if standard output is not a terminal.
    pub(crate) width: Option<u16>,
    pub(crate) out: BufWriter<StdoutLock<'static>>,
    /// The per-partition revisions of the responses so far, which the next JSON document reports.
    pub(crate) revisions: RevisionLog,
    /// Whether the user has answered all questions in advance with `--yes`.
    pub(crate) is_confirmed: bool,
    quiet: bool,
    has_noted_escapes: bool,
    has_printed_pair: bool,
}

impl Output {
    pub(crate) fn new(global: &Global) -> Self {
        let stdout = io::stdout();
        let terminal = stdout.is_terminal();
        Output {
            view: View::new(global.output, global.json, terminal),
            colour: anstream::AutoStream::choice(&stdout) != anstream::ColorChoice::Never,
            width: terminal_size::terminal_size_of(&stdout).map(|(width, _)| width.0),
            out: BufWriter::new(stdout.lock()),
            revisions: RevisionLog::default(),
            is_confirmed: global.yes,
            quiet: global.quiet,
            has_noted_escapes: false,
            has_printed_pair: false,
        }
    }

    /// Flushes the results, then prints a message on standard error unless `--quiet` is set.
    pub(crate) fn note(&mut self, message: impl Display) -> io::Result<()> {
        self.out.flush()?;
        if !self.quiet {
            print_diagnostic(format!("{message}\n"));
        }
        Ok(())
    }

    /// Prints a pair as a line of TSV.
    pub(crate) fn pair(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let is_first = !std::mem::replace(&mut self.has_printed_pair, true);
        values::pair_tsv(&mut self.out, key, value, is_first)
    }

    /// Says, at most once, that the printed values differ from the stored ones.
    pub(crate) fn note_escapes(&mut self) -> io::Result<()> {
        if self.has_noted_escapes {
            return Ok(());
        }
        self.has_noted_escapes = true;
        self.note("note: backslash escapes changed a value in the output; use -o raw for the exact bytes")
    }

    /// Prints a warning on standard error, even with `--quiet`.
    pub(crate) fn warn(&mut self, message: impl Display) -> io::Result<()> {
        self.out.flush()?;
        print_warning(message);
        Ok(())
    }

    /// Returns whether a progress bar may be drawn on standard error.
    pub(crate) fn shows_progress(&self) -> bool {
        let is_dumb = std::env::var_os("TERM").is_some_and(|terminal| terminal == "dumb");
        !self.quiet && !is_dumb && io::stderr().is_terminal()
    }

    /// Prints a prompt on standard error, even with `--quiet`.
    pub(crate) fn prompt(&mut self, question: impl Display) -> io::Result<()> {
        self.out.flush()?;
        write!(io::stderr(), "{question}")
    }

    /// Flushes the results, then prints the error and its hint on standard error.
    pub(crate) fn print_error(&mut self, failure: &Failure) {
        // Ignore a flush error, since a broken standard output may be the failure that is being reported.
        let _ = self.out.flush();
        let Some(error) = &failure.error else { return };

        let red = AnsiColor::Red.on_default().bold();
        let cyan = AnsiColor::Cyan.on_default();
        let text = format!("{error:#}");
        let mut message = format!("{red}error:{red:#} {}\n", text.trim_end());
        if let Some(hint) = &failure.hint {
            message += &format!("{cyan}hint:{cyan:#} {hint}\n");
        }

        // The stream would write each piece between two colors separately.
        let mut styled = anstream::AutoStream::new(Vec::new(), anstream::AutoStream::choice(&io::stderr()));
        styled.write_all(message.as_bytes()).expect("a vector accepts all bytes");
        print_diagnostic(styled.into_inner());
    }

    /// Writes a JSON document as JSON or NDJSON, depending on the output format.
    pub(crate) fn json(&mut self, text: &[u8]) -> Result<(), Failure> {
        self.json_with_revisions(text, &self.revisions.take())
    }

    /// Like [`Output::json`], but reports these per-partition revisions instead of the logged ones.
    pub(crate) fn json_with_revisions(
        &mut self,
        text: &[u8],
        revisions: &BTreeMap<u16, Revision>,
    ) -> Result<(), Failure> {
        let text = &*json::with_revisions(text, revisions)?;
        match self.view {
            View::Ndjson => json::lines(&mut self.out, text)?,
            _ => document(&mut self.out, text)?,
        }
        Ok(())
    }
}

fn table<const COLUMNS: usize>(header: [&str; COLUMNS]) -> Table {
    let mut table = Table::new();
    let bare = ContentLineStyle::none();
    let style = TableStyle::new().header_lines(bare).header_separator(LineStyle::none().fill('─')).content_lines(bare);
    table.load_style(style).set_header(header);
    table
}

fn heading(colour: bool) -> Style {
    if colour { Style::new().bold() } else { Style::new() }
}

/// Runs `write` and returns its output as a string.
#[cfg(test)]
fn shown(write: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> String {
    let mut out = Vec::new();
    write(&mut out).unwrap();
    String::from_utf8(out).unwrap()
}

/// Prints a warning. A command that also writes to standard output uses [`Output::warn`], which keeps the order of both.
pub(crate) fn print_warning(message: impl Display) {
    print_diagnostic(format!("warning: {message}\n"));
}

/// Writes to standard error in one call, so that the output of other programs cannot interrupt a line.
fn print_diagnostic(text: impl AsRef<[u8]>) {
    // A closed standard error does not fail the command.
    let _ = io::stderr().write_all(text.as_ref());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_auto_depends_on_the_terminal() {
        assert_eq!(View::new(Format::Auto, false, true), View::Human);
        assert_eq!(View::new(Format::Auto, false, false), View::Piped);
        assert_eq!(View::new(Format::Auto, true, true), View::Json);
        for terminal in [false, true] {
            assert_eq!(View::new(Format::Raw, false, terminal), View::Raw);
            assert_eq!(View::new(Format::Table, false, terminal), View::Table);
            assert_eq!(View::new(Format::Tsv, false, terminal), View::Tsv);
            assert_eq!(View::new(Format::Json, false, terminal), View::Json);
            assert_eq!(View::new(Format::Ndjson, false, terminal), View::Ndjson);
        }
    }
}
