//! Tests formats 7 to 9, which add patches to the journal and pieces to snapshots.

use std::sync::Arc;

use bytes::Bytes;
use kvd_journal::{Encoded, Piece, SharedState, Snapshot, Stamp, Writer, salvage};
use kvd_testkit::disk::SimDisk;
use kvd_types::collections::{Edit, Section};
use kvd_types::{Database, Effect, Kind, Revision};

use crate::formats::{append, assert_matches_fixture, fixtures, replayed, versions};
use crate::support::{delete, key, put};

fn patch(name: &'static str, kind: Kind, base: u64, edits: &[Edit<'_>]) -> Effect<'static> {
    let mut bytes = Vec::new();
    for edit in edits {
        edit.encode(&mut bytes);
    }

    let base = (base > 0).then_some(Revision(base));
    let expires_at_ms = edits.is_empty().then_some(1_700_000_060_000);
    Effect::Patch { key: key(name), kind, base, edits: bytes.into(), expires_at_ms }
}

fn push(rank: usize, value: &[u8]) -> Edit<'_> {
    Edit::Insert { rank, value }
}

/// Returns commits with every type and every edit.
fn commits() -> Vec<Vec<Effect<'static>>> {
    let pair = |section, name, value| Edit::Put { section, name, value };
    let time = 1_700_000_060_000_u64.to_le_bytes();
    let score = 1.5_f64.to_le_bytes();

    vec![
        vec![put("list", "a string"), patch("pages", Kind::PagedString, 0, &[Edit::Write { offset: 2, bytes: b"x" }])],
        vec![delete("list")],
        vec![patch("list", Kind::List, 0, &[push(0, b"a"), push(1, b"b"), Edit::Event("rpush")])],
        vec![patch("list", Kind::List, 3, &[Edit::Cut { rank: 0, count: 1 }])],
        vec![
            patch("list", Kind::List, 4, &[]),
            patch(
                "hash",
                Kind::Hash,
                0,
                &[pair(Section::Members, b"f", b"v"), pair(Section::FieldExpiries, b"f", &time)],
            ),
            patch("set", Kind::Set, 0, &[pair(Section::Members, b"m", b""), pair(Section::Members, b"n", b"")]),
            patch("zset", Kind::SortedSet, 0, &[pair(Section::Members, b"m", &score)]),
            patch(
                "stream",
                Kind::Stream,
                0,
                &[pair(Section::Entries, &[1; 16], b"e"), pair(Section::Metadata, b"h", b"")],
            ),
        ],
        vec![patch("set", Kind::Set, 5, &[Edit::Remove { section: Section::Members, name: b"m" }])],
    ]
}

fn piece(revision: u64, is_first: bool, effect: Effect<'static>) -> Piece<'static> {
    let stamp = Stamp { revision: Revision(revision), time_ms: None };
    Piece { stamp, is_first, is_truncated: false, effect }
}

/// Returns the pieces of the state after the first four commits. Only format 2 has older versions.
fn pieces(format: u32) -> Vec<Piece<'static>> {
    let pages = piece(1, true, commits()[0][1].clone());
    if format != 2 {
        return vec![pages, piece(4, true, patch("list", Kind::List, 0, &[push(0, b"b")]))];
    }

    let stamp = Stamp { revision: Revision(1), time_ms: Some(1_700_000_003_000) };
    vec![
        pages,
        Piece { stamp, is_truncated: true, ..piece(1, true, put("list", "a string")) },
        piece(2, false, delete("list")),
        piece(3, false, patch("list", Kind::List, 0, &[push(0, b"a")])),
        piece(3, false, patch("list", Kind::List, 3, &[push(1, b"b")])),
        piece(4, false, commits()[3][0].clone()),
    ]
}

/// Writes a snapshot of `pieces` whose tail has the commits after the fourth, and opens it.
pub(crate) fn snapshot(writer: &Writer, format: u32, pieces: &[Piece<'_>]) -> Snapshot {
    let snapshots = writer.snapshots();
    let started = match format {
        1 => snapshots.begin(Revision(4)),
        2 => snapshots.begin_with_history(Revision(4)),
        _ => snapshots.begin_replicated(Revision(4), false),
    };
    let mut snapshot = started.unwrap();

    for piece in pieces {
        snapshot.add_piece(piece).unwrap();
    }
    if format == 3 {
        snapshot.set_shared(SharedState { revision: writer.last(), note: "one member".into() });
    }

    snapshot.finish(writer.last(), writer.durable(), 1_700_000_004_000).unwrap();
    snapshots.newest().unwrap().unwrap()
}

/// Asserts that the snapshot has these pieces, and returns the number of pieces in each run.
fn runs_of(snapshot: &Snapshot, expected: &[Piece<'_>]) -> Vec<usize> {
    let mut expected = expected.iter();
    let mut counts = vec![0; snapshot.piece_runs_count()];

    for (index, count) in counts.iter_mut().enumerate() {
        for record in snapshot.piece_run(index) {
            let mut compare = |piece: Piece<'_>| {
                assert!(Some(&piece) == expected.next());
                *count += 1;
                Ok(())
            };
            record.unwrap().each(&mut compare).unwrap();
        }
    }

    assert_eq!(expected.len(), 0);
    counts
}

#[test]
fn formats_7_to_9_match_their_fixtures_and_open() {
    for format in 1..=3 {
        let disk = SimDisk::new();
        let writer = append(&disk, format, &commits());
        let written = snapshot(&writer, format, &pieces(format));
        assert_eq!((runs_of(&written, &pieces(format)).len(), written.entries_count()), (1, 2));
        writer.close(1_700_000_005_000).unwrap();
        assert_matches_fixture(format + 6, &disk);

        let disk = fixtures(format + 6);
        assert_eq!(versions(&disk, ""), [format + 6; 2]);
        assert_eq!(replayed(&disk, format), commits()[4..]);
    }
}

#[test]
fn older_directory_accepts_collections_and_keeps_its_data() {
    for version in 1..=6 {
        let disk = fixtures(version);
        let format = (version - 1) % 3 + 1;
        let expected = [replayed(&disk, format), commits()].concat();

        drop(append(&disk, format, &commits()));
        assert_eq!(versions(&disk, ".journal").pop(), Some(format + 12));
        assert_eq!(replayed(&disk, format), expected);
    }
}

#[test]
fn a_key_that_spans_records_ends_its_run() {
    let disk = SimDisk::new();
    let element = vec![7; 600 << 10];
    let large = |base| patch("large", Kind::List, base, &[push(0, &element)]);
    let small = |name| piece(1, true, patch(name, Kind::List, 0, &[push(0, b"a")]));
    let mut pieces = vec![small("before"), piece(2, true, large(0))];
    pieces.extend(vec![piece(2, false, large(2)); 4]);
    let Effect::Patch { key, kind, base, edits, expires_at_ms } = small("after").effect else { unreachable!() };
    let key = key.in_database(Database::new(3).unwrap());

    let writer = append(&disk, 1, &commits());
    assert!(!snapshot(&writer, 1, &pieces).has_databases());

    pieces.push(piece(1, true, Effect::Patch { key, kind, base, edits, expires_at_ms }));
    let written = snapshot(&writer, 1, &pieces);
    assert_eq!((runs_of(&written, &pieces), written.entries_count(), written.has_databases()), (vec![6, 1], 3, true));
}

#[test]
fn small_and_large_patches_are_read_back_from_a_batch() {
    let large = Bytes::from(vec![7; 20_000]);
    let effects =
        [commits().concat(), vec![patch("large", Kind::List, 0, &[push(0, &large)]), put("last", large)]].concat();
    assert!(Encoded::new(&effects).unwrap().effects() == effects);
}

#[test]
fn a_salvaged_journal_keeps_its_patches() {
    let from = SimDisk::new();
    let to = SimDisk::new();
    drop(append(&from, 1, &commits()));

    salvage(&from, Arc::new(to.clone()), 7).unwrap();
    assert_eq!((versions(&to, ""), replayed(&to, 1)), (vec![13], commits()));
}
