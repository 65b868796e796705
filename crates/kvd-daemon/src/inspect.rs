//! `kvd check`, `kvd dump` and `kvd salvage`: offline inspection of a data directory, which needs only read access.
//! `kvd_journal` interprets the files, and this module formats the output.

mod member;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail};
use kvd_config::TOKEN_FILE;
use kvd_files::{SignalCleanup, quoted};
use kvd_journal::{
    Checked, Commit, Content, Disk, Error, Group, History, HistoryMetadata, Inspected, Load, PartContents, Piece,
    RealDisk, ReplayProgress, Report, Salvaged, Snapshot, Version, inspect,
};
use kvd_store::tokens::replicated::has_tokens;
use kvd_store::{
    OfflineDir, PARTITIONS_DIR, TOKENS_REQUIRED_FILE, explain_damage, read_libraries, replica_of, replicated_libraries,
    write_libraries,
};
use kvd_types::collections::{Damaged, Edit, Section, decode};
use kvd_types::{Database, Effect, Epoch, Key, Reason};

use crate::daemon::{Instance, Safeguards};
use crate::{is_directory, print_line};

/// The maximum number of bytes shown of a key or value.
const SHOWN_BYTES: usize = 64;

/// The maximum number of edits shown of a patch.
const SHOWN_EDITS: usize = 16;

/// Checks that a server could start from `dir`, and prints a summary of its contents.
pub(crate) fn check(dir: &Path) -> anyhow::Result<ExitCode> {
    if dir.join(PARTITIONS_DIR).is_dir() {
        return member::check(dir);
    }
    let disk = open(dir)?.disk;
    // A server would create a new store in an empty directory, but for a check it means that the path is wrong.
    data_files(&*disk, dir)?;
    if kvd_journal::is_member(&*disk)? {
        return member::check(dir);
    }

    let mut found = CountingLoader::default();
    let checked = kvd_journal::check(disk, &mut found).map_err(|error| explain_damage(error, dir))?;
    let libraries = read_libraries(dir)?.libraries().len();
    let Checked { epoch, report, .. } = &checked;
    let CountingLoader { keys, puts, deletes } = found;

    print_line(&format!("epoch      {epoch}"))?;
    match report.snapshot {
        Some(revision) => print_line(&format!("snapshot   revision {revision}, {keys} keys"))?,
        None => print_line("snapshot   none")?,
    }
    print_damaged_snapshots(&checked)?;
    print_line(&format!("journal    {} segments, {} bytes", report.segments, report.journal_bytes))?;
    print_line(&format!("replayed   {} commits: {puts} puts, {deletes} deletes and clears", report.batches))?;
    print_line(&format!("revision   {}", report.last))?;
    if libraries > 0 {
        print_line(&format!("libraries  {libraries}"))?;
    }
    print_log_end(report)?;
    print_line("ok")?;
    Ok(ExitCode::SUCCESS)
}

fn print_damaged_snapshots(Checked { report, older_damaged, .. }: &Checked) -> anyhow::Result<()> {
    for (file, what) in &report.snapshots_damaged {
        print_line(&format!(
            "damaged    {file}: {what}; no data is lost, because an older snapshot and the journal cover it"
        ))?;
    }
    for (file, what) in older_damaged {
        print_line(&format!(
            "damaged    {file}: {what}; this file is needed only if the newest snapshot is damaged too, and is \
             replaced after two more snapshots"
        ))?;
    }
    Ok(())
}

fn print_log_end(report: &Report) -> anyhow::Result<()> {
    match &report.cut {
        Some(cut) => print_line(&format!(
            "end        {} bytes from byte {} of {} are incomplete or damaged: the next start truncates them",
            cut.bytes, cut.offset, cut.file
        )),
        None if report.clean => print_line("end        clean shutdown"),
        None => print_line("end        unclean shutdown, nothing to truncate"),
    }
}

/// A loader that decodes all data and only counts it.
#[derive(Default)]
struct CountingLoader {
    /// The number of keys in the snapshot, excluding deleted keys that only have history.
    keys: u64,
    /// The number of puts and patches replayed after the snapshot's entries.
    puts: u64,
    /// The number of deletes and clears replayed.
    deletes: u64,
}

impl Load for CountingLoader {
    fn begin(&mut self, _: Epoch, snapshot: Option<&Snapshot>) -> Result<(), Error> {
        *self = CountingLoader::default();
        let Some(snapshot) = snapshot else { return Ok(()) };

        let mut is_deleted = false;
        for pieces in (0..snapshot.piece_runs_count()).flat_map(|index| snapshot.piece_run(index)) {
            let pieces = pieces?;
            pieces.each(&mut |piece| {
                // Only a key's last piece says whether the key exists.
                let was_deleted = std::mem::replace(&mut is_deleted, matches!(piece.effect, Effect::Delete { .. }));
                self.keys = self.keys + u64::from(piece.is_first || was_deleted) - u64::from(is_deleted);
                check_edits(&piece.effect).map_err(|damage| pieces.damaged(damage.0))
            })?;
        }

        (0..snapshot.chunks_count())
            .try_for_each(|index| snapshot.chunk(index)?.entries().try_for_each(|entry| entry.map(|_| self.keys += 1)))
    }

    fn group(&mut self, group: Group, _: ReplayProgress) -> Result<(), Error> {
        group.effects(|_, effect| {
            match effect {
                Effect::Put { .. } | Effect::Patch { .. } | Effect::Delta { .. } => self.puts += 1,
                Effect::Delete { .. } | Effect::Clear(_) => self.deletes += 1,
            }
            check_edits(&effect).map_err(|damage| group.damaged(damage.0))
        })
    }
}

fn check_edits(effect: &Effect<'_>) -> Result<(), Damaged> {
    let (Effect::Patch { edits, .. } | Effect::Delta { edits, .. }) = effect else { return Ok(()) };
    decode(edits).try_for_each(|edit| edit.map(drop))
}

/// Prints every record of every file, oldest first.
pub(crate) fn dump(dir: &Path) -> anyhow::Result<ExitCode> {
    let disk = open(dir)?.disk;
    // Lock the directory, because a live journal can end in the middle of a record, and its files can be purged.
    let _lock = kvd_journal::lock_shared(&*disk)?;
    let names = data_files(&*disk, dir)?;

    let mut out = io::BufWriter::new(io::stdout().lock());
    for name in names {
        let mut written = writeln!(out, "{name}");
        let inspected = inspect(&*disk, &name, &mut |part| {
            if written.is_ok() {
                written = print(&mut out, &part);
            }
        });
        match inspected {
            // A file with a damaged header is unreadable, but the other files can still be dumped.
            Err(Error::Damaged { offset, what, .. }) => {
                written = written.and_then(|()| writeln!(out, "{offset:>12} {:9} bad: {what}", ""));
            }
            inspected => inspected?,
        }
        written.context("cannot write to standard output")?;
    }
    out.flush().context("cannot write to standard output")?;
    Ok(ExitCode::SUCCESS)
}

/// Copies the intact data of the damaged directory `dir` to the new directory `to`.
pub(crate) fn salvage(dir: &Path, to: &Path) -> anyhow::Result<ExitCode> {
    let OfflineDir { disk, gap } = open(dir)?;
    data_files(&*disk, dir)?;
    // Lock first, so that nothing is created if a server is using the directory.
    let _lock = kvd_journal::lock_shared(&*disk)?;

    // A replica is served with the settings of its node.
    let served_dir = replica_of(dir).map_or_else(|| dir.to_owned(), |(node, _)| node);
    let mut safeguards = Safeguards::of_store(&served_dir)?;

    let new = RealDisk::open(Instance::create(to, "choose another directory")?.dir())?;
    if !new.list().with_context(|| format!("cannot read {}", to.display()))?.is_empty() {
        bail!("{} is not empty: specify a new directory", to.display());
    }

    let entropy = getrandom::u64().context("cannot get random numbers from the operating system")?;
    // Remove partial files if a signal arrives. After an error, the journal removes them itself.
    let unfinished = SignalCleanup::files_in(to).context("cannot install signal handlers")?;
    let new: Arc<dyn Disk> = Arc::new(new);
    let salvaged = if kvd_journal::is_member(&*disk)? {
        member::salvage(&*disk, &new, entropy).map(|saved| (saved.files, Some((saved.keys, saved.entries))))
    } else {
        kvd_journal::salvage(&*disk, new, entropy).map(|saved| (saved, None)).map_err(anyhow::Error::from)
    };
    // Keep the salvaged files from here on, even if printing the report is interrupted.
    drop(unfinished);

    let (Salvaged { last, is_cut, damaged }, of_member) = salvaged?;
    let mut needs_first_token = false;
    if let Some((_, entries)) = &of_member {
        safeguards = safeguards.without_retention();
        let has_cluster_tokens = has_tokens(entries) || served_dir.join(TOKENS_REQUIRED_FILE).exists();
        needs_first_token = has_cluster_tokens && !safeguards.has_authentication();
    }
    if needs_first_token {
        safeguards.require_tokens(&std::path::absolute(to)?.join(TOKEN_FILE));
    }
    safeguards.pass_to(to)?;

    for (file, what) in &damaged {
        print_line(&format!("damaged    {file}: {what}"))?;
    }
    if let Some(Error::Damaged { file, what, .. } | Error::Missing { file, what }) = &gap
        && damaged.iter().all(|(reported, _)| reported != file)
    {
        print_line(&format!("damaged    {file}: {what}"))?;
    }

    let later = if is_cut || gap.is_some() { "; any later commits are lost" } else { ": nothing is missing" };
    print_line(&format!("saved      everything up to revision {last}{later}"))?;

    let libraries =
        of_member.as_ref().map_or_else(|| read_libraries(dir), |(_, entries)| replicated_libraries(entries));
    match libraries {
        Ok(catalog) => write_libraries(to, &catalog).context("cannot save the function libraries")?,
        Err(why) => print_line(&format!("libraries  not saved, so load them again: {}", why.root_cause()))?,
    }
    if let Some((keys, entries)) = of_member {
        member::print_differences(keys, &entries)?;
    }

    let selection = format!("--data-dir {}", quoted(to));
    if needs_first_token {
        print_line(&format!("next step  kvd token create admin --admin --config /dev/null {selection}"))?;
    }
    print_line(&format!("next step  kvd start {}", [vec![selection], safeguards.flags()].concat().join(" ")))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the names of the snapshots and journal segments, oldest first. Fails if there are none.
fn data_files(disk: &dyn Disk, dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = disk.list().with_context(|| format!("cannot read {}", dir.display()))?;
    names.retain(|name| name.ends_with(".snapshot") || name.ends_with(".journal"));
    names.sort_unstable();
    if names.is_empty() {
        bail!("no kvd data in {}: found no journal and no snapshot", dir.display());
    }
    Ok(names)
}

fn open(dir: &Path) -> anyhow::Result<OfflineDir> {
    if !is_directory(dir)? {
        bail!("{} is not a directory", dir.display());
    }
    let partitions = dir.join(PARTITIONS_DIR);
    if partitions.is_dir() {
        bail!(
            "{} holds a partitioned store: specify one of the directories in {}",
            dir.display(),
            partitions.display()
        );
    }
    Ok(OfflineDir::open(dir)?)
}

fn print(out: &mut impl Write, part: &Inspected) -> io::Result<()> {
    write!(out, "{:>12} +{:<8} ", part.offset, part.bytes)?;

    match &part.what {
        PartContents::Segment { number, size, filled, previous_end, base } => {
            let after = format!("after revision {base}, previous segment ends at byte {previous_end}");
            writeln!(out, "segment {number} of {size} bytes, {after}, synced to byte {filled} at creation")
        }
        PartContents::Snapshot { begin } => writeln!(out, "snapshot started at revision {begin}"),
        PartContents::Group { synced, now_ms, batches } => {
            writeln!(out, "group of {} commits, time {now_ms}, durable to byte {synced} when written", batches.len())?;
            for Commit { revision, term, time_ms, effects } in batches {
                let term = if *term > 0 { format!(", term {term}") } else { String::new() };
                let time = time_ms.map_or(String::new(), |time_ms| format!(", time {time_ms}"));
                writeln!(out, "{:24}commit {revision}{term}{time}", "")?;
                effects.iter().try_for_each(|effect| print_effect(out, effect))?;
            }
            Ok(())
        }
        PartContents::Mark { synced, now_ms, last, clean } => {
            let kind = if *clean { "clean shutdown" } else { "mark" };
            writeln!(out, "{kind}: revision {last}, time {now_ms}, durable to byte {synced}")
        }
        PartContents::HardState(state) => writeln!(out, "vote of this member, {} bytes", state.len()),
        PartContents::Resume { now_ms, last } => writeln!(out, "start: resumes after revision {last}, time {now_ms}"),
        PartContents::Entries(entries) => {
            writeln!(out, "{} keys", entries.len())?;
            for entry in entries {
                let key = key_shown(&entry.key);
                write!(out, "{:26}{key} of revision {}, {} bytes", "", entry.revision, entry.value.len())?;
                print_end(out, entry.expires_at_ms, &entry.value)?;
            }
            Ok(())
        }
        PartContents::Histories(histories) => {
            writeln!(out, "{} keys with older versions", histories.len())?;
            histories.iter().try_for_each(|history| print_history(out, history))
        }
        PartContents::Pieces(pieces) => {
            writeln!(out, "{} pieces of collections", pieces.len())?;
            for Piece { stamp, is_truncated, effect, .. } in pieces {
                let time = stamp.time_ms.map_or(String::new(), |time_ms| format!(", time {time_ms}"));
                let older = if *is_truncated { " (older versions were dropped)" } else { "" };
                writeln!(out, "{:24}revision {}{time}{older}", "", stamp.revision)?;
                print_effect(out, effect)?;
            }
            Ok(())
        }
        PartContents::Past(HistoryMetadata { begins, jumps }) => {
            writeln!(out, "history starts at revision {begins}")?;
            jumps.iter().try_for_each(|jump| {
                if jump.from == jump.to {
                    writeln!(out, "{:24}skipped revisions before {} are unknown", "", jump.to)
                } else {
                    writeln!(out, "{:24}{} was followed by {}", "", jump.from, jump.to.0 + 1)
                }
            })
        }
        PartContents::Trailer { end, now_ms, entries, batches } => {
            writeln!(out, "end: revision {end}, time {now_ms}, {entries} keys, {batches} commits in the tail")
        }
        PartContents::Bad(flaw) => writeln!(out, "bad: {flaw}"),
        PartContents::Unused => writeln!(out, "room"),
    }
}

fn print_history(out: &mut impl Write, history: &History<'_>) -> io::Result<()> {
    let older = if history.is_cut { " (older versions were dropped)" } else { "" };
    writeln!(out, "{:26}{}{older}", "", key_shown(&history.key))?;
    for Version { revision, time_ms, content } in &history.versions {
        write!(out, "{:28}revision {revision}", "")?;
        if let Some(time_ms) = time_ms {
            write!(out, ", time {time_ms}")?;
        }

        match content {
            Content::Put { value, content_type: _, expires_at_ms } => {
                write!(out, ", {} bytes", value.len())?;
                print_end(out, *expires_at_ms, value)?;
            }
            Content::Deleted(reason) => writeln!(out, ", deleted{}", why(*reason))?,
        }
    }
    Ok(())
}

fn why(reason: Reason) -> &'static str {
    match reason {
        Reason::Asked => "",
        Reason::Expired => " (expired)",
        Reason::Evicted => " (evicted)",
    }
}

fn print_effect(out: &mut impl Write, effect: &Effect<'_>) -> io::Result<()> {
    write!(out, "{:26}", "")?;
    match effect {
        Effect::Put { key, value, content_type: _, expires_at_ms } => {
            write!(out, "put {}, {} bytes", key_shown(key), value.len())?;
            print_end(out, *expires_at_ms, value)
        }
        Effect::Patch { key, kind, base, edits, expires_at_ms } => {
            let base = base.map_or("from nothing".to_owned(), |base| format!("after revision {base}"));
            let expiry = expires_at_ms.map_or(String::new(), |at| format!(", expires at {at}"));
            writeln!(out, "patch {} {} {base}, {} bytes{expiry}", kind.name(), key_shown(key), edits.len())?;
            print_edits(out, edits)
        }
        Effect::Delta { key, base, edits, expires_at_ms } => {
            let expiry = expires_at_ms.map_or(String::new(), |at| format!(", expires at {at}"));
            writeln!(out, "delta {} after revision {base}, {} bytes{expiry}", key_shown(key), edits.len())?;
            print_edits(out, edits)
        }
        Effect::Delete { key, reason } => writeln!(out, "delete {}{}", key_shown(key), why(*reason)),
        Effect::Clear(database) => writeln!(out, "clear{}", database_shown(*database)),
    }
}

fn print_edits(out: &mut impl Write, edits: &[u8]) -> io::Result<()> {
    let noun = |section| match section {
        Section::Members => "member",
        Section::FieldExpiries => "expiry of field",
        Section::Entries => "entry",
        Section::Metadata => "metadata",
    };

    let mut edits = decode(edits);
    for edit in edits.by_ref().take(SHOWN_EDITS) {
        let text = match edit {
            Ok(Edit::Put { section, name, value }) => {
                format!("put {} {}: {}", noun(section), shown(name), shown(value))
            }
            Ok(Edit::Remove { section, name }) => format!("remove {} {}", noun(section), shown(name)),
            Ok(Edit::Insert { rank, value }) => format!("insert at rank {rank}: {}", shown(value)),
            Ok(Edit::Cut { rank, count }) => format!("remove {count} from rank {rank}"),
            Ok(Edit::Write { offset, bytes }) => format!("write at offset {offset}: {}", shown(bytes)),
            Ok(Edit::Event(name)) => format!("event {}", shown(name.as_bytes())),
            Err(damage) => format!("bad: {damage}"),
        };
        writeln!(out, "{:28}{text}", "")?;
    }

    match edits.count() {
        0 => Ok(()),
        more => writeln!(out, "{:28}and {more} more edits", ""),
    }
}

fn print_end(out: &mut impl Write, expires_at_ms: Option<u64>, value: &[u8]) -> io::Result<()> {
    if let Some(at) = expires_at_ms {
        write!(out, ", expires at {at}")?;
    }
    writeln!(out, ": {}", shown(value))
}

fn key_shown(key: &Key<'_>) -> String {
    shown(key.as_bytes()) + &database_shown(key.database())
}

fn database_shown(database: Database) -> String {
    if database == Database::ZERO { String::new() } else { format!(" in database {database}") }
}

/// Quotes and escapes `bytes` for display, truncating long input.
pub(crate) fn shown(bytes: &[u8]) -> String {
    let (begin, rest) = bytes.split_at(bytes.len().min(SHOWN_BYTES));
    format!("\"{}\"{}", begin.escape_ascii(), if rest.is_empty() { "" } else { ".." })
}
