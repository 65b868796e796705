//! Golden-file tests for each on-disk format version. The fixtures must always open. The current writer must reproduce
//! their records, and the files of the newest versions byte for byte. `KVD_FIXTURES=write` creates the directory of a new
//! format.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use kvd_journal::{
    Batch, Commit, Content, Disk, Encoded, Entry, EntryCommit, History, HistoryMetadata, Inspected, Jump, Options,
    PartContents, Policy, Purpose, Recovery, SharedState, Version, Writer, entries_between, inspect, salvage,
};
use kvd_testkit::disk::SimDisk;
use kvd_types::{ContentType, Database, Effect, Reason, Revision};

use crate::support::{self, Commits, Store, delete, entry, key, options, put};

const DUMP: &str = "dump.txt";

fn directory(format: u32) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/format-{format}"))
}

fn options_of(start: u64) -> Options {
    Options { entropy: 0xfeed_0000 + start, ..options(Policy::Always) }
}

/// Writes a directory that uses every feature of format 1.
fn plain() -> SimDisk {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, options_of(1)).unwrap();
    store.now_ms = 1_700_000_000_000;

    let content_type = ContentType::new(b"text/plain; charset=utf-8").unwrap();
    let value = "hello".into();
    let expires_at_ms = Some(1_700_000_060_000);
    store.commit(&[
        Effect::Put { key: key("greeting"), value, content_type: Some(content_type), expires_at_ms },
        put("", ""),
        put("bytes", vec![0, 1, 0xfe, 0xff]),
    ]);
    store.commit(&[delete("nothing")]);
    store.writer.sync().unwrap();

    store.commit(&[
        Effect::Delete { key: key(""), reason: Reason::Expired },
        Effect::Delete { key: key("bytes"), reason: Reason::Evicted },
    ]);

    store.now_ms = 1_700_000_000_500;
    store.writer.mark(store.now_ms).unwrap();
    store.commit(&[put("copied", "into the next segment")]);
    drop(store);

    // The unclean shutdown causes a revision jump. Then write a snapshot whose tail contains a clear, and shut down
    // cleanly.
    let mut store = Store::open(&disk, options_of(2)).unwrap();
    store.commit(&[put("large", vec![b'x'; 600])]);

    let mut snapshot = store.writer.snapshots().begin(store.last).unwrap();
    for (key, version) in &store.replica.state {
        snapshot.add(&entry(key, version)).unwrap();
    }
    store.commit(&[Effect::Clear(Database::ZERO)]);
    store.commit(&[put("last", "1")]);
    store.writer.sync().unwrap();
    snapshot.finish(store.last, store.writer.durable(), 1_700_000_001_000).unwrap();

    store.commit(&[put("last", "2")]);
    store.writer.close(1_700_000_002_000).unwrap();
    disk
}

/// Returns the contents of the format 2 snapshot, excluding its tail.
fn histories() -> Vec<History<'static>> {
    let put = |value: &'static str, content_type: Option<&str>, expires_at_ms| Content::Put {
        value: value.into(),
        content_type: content_type.map(|text| ContentType::new(text.as_bytes()).unwrap()),
        expires_at_ms,
    };
    let version = |revision, time_ms, content| Version { revision: Revision(revision), time_ms, content };
    let first = Some(1_700_000_000_000);
    let second = Some(1_700_000_000_100);
    let newest = put("two", Some("text/plain"), Some(1_700_000_060_000));

    vec![
        History {
            key: key("a"),
            versions: vec![version(2, second, newest), version(1, None, put("one", None, None))],
            is_cut: false,
        },
        History {
            key: key("gone"),
            versions: vec![version(2, second, Content::Deleted(Reason::Asked)), version(1, first, put("", None, None))],
            is_cut: true,
        },
    ]
}

/// Writes a directory that uses every feature that format 2 adds.
fn with_history() -> SimDisk {
    let disk = SimDisk::new();
    let mut store = Store::open_with_history(&disk, options_of(1)).unwrap();
    store.now_ms = 1_700_000_000_000;
    store.commit(&[put("a", "one"), put("gone", "")]);
    store.now_ms = 1_700_000_000_100;
    store.commit(&[put("a", "two"), delete("gone")]);

    let mut snapshot = store.writer.snapshots().begin_with_history(store.last).unwrap();
    for history in &histories() {
        snapshot.add_history(history).unwrap();
    }
    store.now_ms = 1_700_000_000_200;
    store.commit(&[put("tail", "1")]);
    store.writer.sync().unwrap();
    snapshot.set_past(past());
    snapshot.finish(store.last, store.writer.durable(), 1_700_000_001_000).unwrap();
    drop(store);

    // Even with history disabled, commits copied into the next segment keep their timestamps.
    let recovery = Recovery::open(Arc::new(disk.clone()), options_of(2)).unwrap();
    let replayed = recovery.load(&mut Commits::default()).unwrap();
    replayed.resume(1_700_000_001_000).unwrap().close(1_700_000_002_000).unwrap();
    disk
}

/// Writes a directory that uses every feature that format 3 adds.
fn replicated() -> SimDisk {
    let disk = SimDisk::new();
    let recovery = Recovery::open(Arc::new(disk.clone()), options_of(1)).unwrap().replicate();
    let mut writer = recovery.load(&mut Commits::default()).unwrap().resume(1_700_000_000_000).unwrap();
    let mut snapshot = writer.snapshots().begin_replicated(Revision(0), false).unwrap();
    snapshot.set_shared(SharedState { revision: Revision(1), note: "one member".into() });

    let append = |writer: &mut Writer, term, note: &str, commits: &[(u64, Effect<'static>)]| {
        let commits: Vec<_> = commits
            .iter()
            .map(|(revision, effect)| (Revision(*revision), Encoded::at(Some(1_700_000_000_050), [effect]).unwrap()))
            .collect();
        let commits = commits.iter().map(|(revision, encoded)| (*revision, encoded));
        let encoded = Encoded::entry(note.as_bytes(), commits).unwrap();
        let revision = Revision(writer.last().0 + 1);
        let reservation = writer.space().reserve(encoded.size(), Purpose::Write, writer.last()).unwrap();
        writer.append(vec![Batch { revision, term, encoded, reservation }], 1_700_000_000_100).unwrap();
    };

    append(&mut writer, 1, "a round", &[(1, put("a", "stands"))]);
    writer.sync().unwrap();
    snapshot.finish(Revision(1), writer.durable(), 1_700_000_000_150).unwrap();

    append(&mut writer, 1, "a round", &[(2, put("a", "is taken back"))]);
    writer.save_hard_state("term 1, a vote".into()).unwrap();
    writer.truncate_after(Revision(1)).unwrap();

    writer.stage_hard_state("term 2, a vote".into());
    append(&mut writer, 2, "a leader", &[]);
    append(&mut writer, 2, "a round", &[(2, put("a", "again")), (3, delete("a"))]);
    writer.save_hard_state("term 2, no vote".into()).unwrap();
    writer.close(1_700_000_000_200).unwrap();
    disk
}

fn past() -> HistoryMetadata {
    HistoryMetadata { begins: Revision(1), jumps: vec![Jump { from: Revision(0), to: Revision(1) }] }
}

/// Formats every part of every segment and snapshot as text.
fn dump(disk: &SimDisk) -> String {
    let mut text = String::new();
    for name in disk.names().into_iter().filter(|name| !name.starts_with("shared-journal")) {
        text += &format!("{name}\n");
        inspect(disk, &name, &mut |part| text += &format!("  {:5} {:5} {}\n", part.offset, part.bytes, shown(&part)))
            .unwrap();
    }
    text
}

/// Formats a part. A commit is printed as its revision, its timestamp or term if it has one, and its effects.
fn shown(part: &Inspected) -> String {
    let PartContents::Group { synced, now_ms, batches } = &part.what else { return format!("{:?}", part.what) };
    let commit = |Commit { revision, term, time_ms, effects }: &Commit| match time_ms {
        None if *term > 0 => format!("{:?}", (revision, format!("term {term}"), effects)),
        None => format!("{:?}", (revision, effects)),
        Some(time_ms) => format!("{:?}", (revision, time_ms, effects)),
    };
    let batches: Vec<_> = batches.iter().map(commit).collect();
    format!("Group {{ synced: {synced}, now_ms: {now_ms}, batches: [{}] }}", batches.join(", "))
}

pub(crate) fn fixtures(format: u32) -> SimDisk {
    let disk = SimDisk::new();
    for file in fs::read_dir(directory(format)).unwrap() {
        let file = file.unwrap();
        let name = file.file_name().into_string().unwrap();
        if name != DUMP {
            disk.put(&name, fs::read(file.path()).unwrap());
        }
    }
    disk
}

/// Asserts that the files on `disk` have the contents of the fixtures, and that those decode to the stored dump.
pub(crate) fn assert_matches_fixture(version: u32, disk: &SimDisk) {
    let directory = directory(version);
    if std::env::var("KVD_FIXTURES").is_ok_and(|value| value == "write") && !directory.exists() {
        fs::create_dir_all(&directory).unwrap();
        for name in disk.names() {
            fs::write(directory.join(&name), disk.bytes(&name)).unwrap();
        }
        fs::write(directory.join(DUMP), dump(disk)).unwrap();
    }

    let fixture = fixtures(version);
    assert_eq!(dump(&fixture), fs::read_to_string(directory.join(DUMP)).unwrap());
    assert_eq!(dump(disk), dump(&fixture));
    assert_eq!(disk.names(), fixture.names());

    // The trailers of versions 4 to 6 lack the count that later versions have.
    let has_old_trailer = |name: &str| (4..=6).contains(&version) && name.ends_with(".snapshot");
    for name in disk.names().into_iter().filter(|name| !has_old_trailer(name)) {
        let mut expected = fixture.bytes(&name);
        if !name.starts_with("shared-journal") {
            expected[8] = newest_version(expected[8].into()) as u8;
        }
        assert!(disk.bytes(&name) == expected, "{name} differs from the fixture:\n{}", dump(disk));
    }
}

/// Returns the version that is written today in place of `version`.
fn newest_version(version: u32) -> u32 {
    if matches!(version, 12 | 18) { 18 } else { (version - 1) % 3 + 13 }
}

#[test]
fn writer_reproduces_the_format_1_fixture() {
    assert_matches_fixture(1, &plain());
}

#[test]
fn writer_reproduces_the_format_2_fixture() {
    assert_matches_fixture(2, &with_history());
}

#[test]
fn writer_reproduces_the_format_3_fixture() {
    assert_matches_fixture(3, &replicated());
}

#[test]
fn format_1_opens() {
    let disk = fixtures(1);
    let (replayed, replica) = support::recover(&disk, options(Policy::Always)).unwrap();

    let report = replayed.report();
    assert!(report.clean && report.cut.is_none() && report.snapshots_damaged.is_empty());
    assert_eq!((report.last, report.now_ms), (Revision(8 + (1 << 24)), 1_700_000_002_000));
    // A format 1 snapshot does not record revision jumps from before its oldest required segment.
    let unknown = Jump::unknown_before(Revision(3));
    assert_eq!(report.jumps, [unknown, Jump { from: Revision(4), to: Revision(4 + (1 << 24)) }]);
    assert_eq!(replica.state.keys().collect::<Vec<_>>(), [&b"last"[..]]);
    assert_eq!(replica.state[&b"last"[..]].value, "2");
    drop(replayed);

    // The journal is complete, so recovery also works without the snapshot.
    let snapshot = disk.names().into_iter().find(|name| name.ends_with(".snapshot")).unwrap();
    disk.remove(&snapshot).unwrap();
    let (replayed, without) = support::recover(&disk, options(Policy::Always)).unwrap();
    assert_eq!((without.state, replayed.report().snapshot), (replica.state, None));
}

#[test]
fn format_2_opens() {
    let disk = fixtures(2);
    let recovery = Recovery::open(Arc::new(disk.clone()), options(Policy::Always)).unwrap();
    let mut found = Commits::default();
    let replayed = recovery.load(&mut found).unwrap();

    assert_eq!((found.past, found.histories), (Some(past()), histories()));
    let commit =
        Commit { revision: Revision(3), term: 0, time_ms: Some(1_700_000_000_200), effects: vec![put("tail", "1")] };
    assert_eq!(found.commits, [commit]);
    assert_eq!(replayed.report().jumps, [past().jumps[0], Jump { from: Revision(3), to: Revision(3 + (1 << 24)) }]);
    drop(replayed);

    // A reader that ignores history gets only the keys that currently have a value.
    let (_, replica) = support::recover(&disk, options(Policy::Always)).unwrap();
    assert_eq!(replica.state.keys().collect::<Vec<_>>(), [&b"a"[..], b"tail"]);
}

#[test]
fn format_3_opens() {
    let disk = fixtures(3);
    let recovery = Recovery::open(Arc::new(disk.clone()), options(Policy::Always)).unwrap().replicate();
    let writer = recovery.load(&mut Commits::default()).unwrap().resume(0).unwrap();
    assert_eq!((writer.last(), writer.hard_state().unwrap()), (Revision(3), &"term 2, no vote".into()));
    let shared = SharedState { revision: Revision(1), note: "one member".into() };
    assert_eq!(writer.snapshots().newest().unwrap().unwrap().shared(), Some(&shared));

    let mut found = Vec::new();
    entries_between(&disk, Revision(0), writer.last(), &mut |entry| {
        let note = String::from_utf8(entry.encoded.note().to_vec()).unwrap();
        found.push((entry.index.0, entry.term, note, entry.encoded.commits()));
        Ok(())
    })
    .unwrap();

    let time_ms = Some(1_700_000_000_050);
    let commit = |revision, effect| EntryCommit { revision: Revision(revision), time_ms, effects: vec![effect] };
    let expected = [
        (1, 1, "a round".to_owned(), vec![commit(1, put("a", "stands"))]),
        (2, 2, "a leader".to_owned(), Vec::new()),
        (3, 2, "a round".to_owned(), vec![commit(2, put("a", "again")), commit(3, delete("a"))]),
    ];
    assert_eq!(found, expected);
}

/// Returns commits that affect databases other than 0.
fn commits_in_databases() -> [Vec<Effect<'static>>; 3] {
    let [one, last] = [1, 15].map(|number| Database::new(number).unwrap());
    let put = |database| Effect::Put {
        key: key("a").in_database(database),
        value: "v".into(),
        content_type: None,
        expires_at_ms: None,
    };
    [
        vec![put(one)],
        vec![put(last), Effect::Delete { key: key("a").in_database(one), reason: Reason::Asked }],
        vec![Effect::Clear(Database::ZERO), Effect::Clear(one)],
    ]
}

pub(crate) fn recovery(disk: &SimDisk, format: u32) -> Recovery {
    let recovery = Recovery::open(Arc::new(disk.clone()), options_of(3)).unwrap();
    match format {
        1 => recovery,
        2 => recovery.keep_history(),
        _ => recovery.replicate(),
    }
}

fn append_in_databases(disk: &SimDisk, format: u32) -> Writer {
    append(disk, format, &commits_in_databases())
}

/// Appends commits to a directory of format 1, 2 or 3.
pub(crate) fn append(disk: &SimDisk, format: u32, commits: &[Vec<Effect<'static>>]) -> Writer {
    let mut writer = recovery(disk, format).load(&mut Commits::default()).unwrap().resume(1_700_000_003_000).unwrap();
    for effects in commits {
        append_unsynced(&mut writer, format, effects);
    }
    writer.sync().unwrap();
    writer
}

pub(crate) fn append_unsynced(writer: &mut Writer, format: u32, effects: &[Effect<'static>]) {
    let revision = Revision(writer.last().0 + 1);
    let mut encoded = Encoded::at((format == 2).then_some(1_700_000_003_000), effects).unwrap();
    if format == 3 {
        // Round-trip the entry through its wire encoding, as on a follower.
        encoded = Encoded::parse(&Encoded::entry(b"a round", [(revision, &encoded)]).unwrap().to_bytes()).unwrap();
    }

    let reservation = writer.space().reserve(encoded.size(), Purpose::Write, writer.last()).unwrap();
    let term = if format == 3 { 2 } else { 0 };
    writer.append(vec![Batch { revision, term, encoded, reservation }], 1_700_000_003_000).unwrap();
}

/// Writes a directory that uses everything that multiple databases add to format 1, 2 or 3. The snapshot holds the
/// first commit as an entry and the others as its tail.
fn with_databases(format: u32) -> SimDisk {
    let disk = SimDisk::new();
    let writer = append_in_databases(&disk, format);

    let snapshots = writer.snapshots();
    let revision = Revision(1);
    let started = match format {
        1 => snapshots.begin(revision),
        2 => snapshots.begin_with_history(revision),
        _ => snapshots.begin_replicated(revision, false),
    };
    let mut snapshot = started.unwrap();

    let Effect::Put { key, value, content_type, expires_at_ms } = commits_in_databases()[0].remove(0) else {
        panic!("a put comes first")
    };
    if format == 2 {
        let version = Version { revision, time_ms: None, content: Content::Put { value, content_type, expires_at_ms } };
        snapshot.add_history(&History { key, versions: vec![version], is_cut: false }).unwrap();
    } else {
        snapshot.add(&Entry { key, value, content_type, expires_at_ms, revision }).unwrap();
    }
    if format == 3 {
        snapshot.set_shared(SharedState { revision: writer.last(), note: "one member".into() });
    }

    snapshot.finish(writer.last(), writer.durable(), 1_700_000_004_000).unwrap();
    writer.close(1_700_000_005_000).unwrap();
    disk
}

/// Returns the effects of each commit that recovery replays.
pub(crate) fn replayed(disk: &SimDisk, format: u32) -> Vec<Vec<Effect<'static>>> {
    let mut found = Commits::default();
    recovery(disk, format).load(&mut found).unwrap();
    found.commits.into_iter().map(|commit| commit.effects).collect()
}

/// Returns the format versions of the files whose names end with `end`.
pub(crate) fn versions(disk: &SimDisk, end: &str) -> Vec<u32> {
    disk.names().iter().filter(|name| name.ends_with(end)).map(|name| u32::from(disk.bytes(name)[8])).collect()
}

#[test]
fn formats_4_to_6_match_their_fixtures_and_open() {
    for format in 1..=3 {
        let written = with_databases(format);
        assert_matches_fixture(format + 3, &written);
        let disk = fixtures(format + 3);
        assert_eq!(versions(&disk, ""), [format + 3; 2]);
        assert_eq!(replayed(&disk, format), commits_in_databases()[1..]);

        assert!(has_databases(&disk, format) && has_databases(&written, format));
        assert!(!has_databases(&fixtures(format), format));
    }
}

/// Returns whether the newest snapshot reports a database other than 0.
fn has_databases(disk: &SimDisk, format: u32) -> bool {
    append(disk, format, &[]).snapshots().newest().unwrap().unwrap().has_databases()
}

#[test]
fn older_directory_accepts_other_databases_and_keeps_its_data() {
    for format in 1..=3 {
        let disk = fixtures(format);
        let mut expected = replayed(&disk, format);
        expected.extend(commits_in_databases());

        drop(append_in_databases(&disk, format));
        assert_eq!(versions(&disk, ".journal"), [format, format, format + 12]);
        assert_eq!(replayed(&disk, format), expected);
    }
}

#[test]
fn a_salvaged_journal_keeps_its_databases() {
    let from = SimDisk::new();
    let to = SimDisk::new();
    drop(append_in_databases(&from, 1));

    salvage(&from, Arc::new(to.clone()), 7).unwrap();
    assert_eq!(versions(&to, ""), [13]);
    assert_eq!(replayed(&to, 1), commits_in_databases());
}
