//! Tests formats 13 to 15 and 18, which add deltas of strings.

use kvd_journal::Redo;
use kvd_testkit::disk::SimDisk;
use kvd_types::{Effect, Revision, delta};

use crate::collections::snapshot;
use crate::formats::{append, append_unsynced, assert_matches_fixture, fixtures, recovery, replayed, versions};
use crate::shared::crashed_after;
use crate::support::{Commits, key, put};

fn delta(base: u64, old: &str, new: &str) -> Vec<Effect<'static>> {
    let edits = delta::between(old.as_bytes(), new.as_bytes(), usize::MAX).unwrap();
    let expires_at_ms = edits.is_empty().then_some(1_700_000_060_000);
    vec![Effect::Delta { key: key("string"), base: Revision(base), edits: edits.into(), expires_at_ms }]
}

/// Returns commits with every edit of a delta.
fn commits() -> Vec<Vec<Effect<'static>>> {
    vec![
        vec![put("string", "abc")],
        delta(1, "abc", "aXc"),
        delta(2, "aXc", "aXYc"),
        delta(3, "aXYc", "ac"),
        delta(4, "ac", "ac"),
    ]
}

#[test]
fn formats_13_to_15_match_their_fixtures_and_open() {
    for format in 1..=3 {
        let disk = SimDisk::new();
        let writer = append(&disk, format, &commits());
        snapshot(&writer, format, &[]);
        writer.close(1_700_000_005_000).unwrap();
        assert_matches_fixture(format + 12, &disk);

        let disk = fixtures(format + 12);
        assert_eq!(versions(&disk, ""), [format + 12; 2]);
        assert_eq!(replayed(&disk, format), commits()[4..]);
    }
}

#[test]
fn format_18_matches_its_fixture_and_opens() {
    assert_matches_fixture(18, &crashed_after(&commits()[..3]));

    let disk = fixtures(18);
    assert_eq!(versions(&disk, ".journal"), [18]);
    Redo::read(&disk).unwrap().replay(5, &disk).unwrap();
    assert_eq!(replayed(&disk, 3), commits()[..3]);
}

#[test]
fn older_directory_accepts_deltas_and_keeps_its_data() {
    for version in 1..=9 {
        let format = (version - 1) % 3 + 1;
        let disk = fixtures(version);
        let mut expected = replayed(&disk, format);
        expected.extend(commits());

        drop(append(&disk, format, &commits()));
        assert_eq!(versions(&disk, ".journal").last(), Some(&(format + 12)));
        assert_eq!(replayed(&disk, format), expected);
    }
}

#[test]
fn older_segment_gets_no_deltas_after_a_start_on_a_full_disk() {
    for version in 1..=9 {
        let format = (version - 1) % 3 + 1;
        let disk = fixtures(version);
        let expected = [replayed(&disk, format), commits()].concat();
        let old_versions = versions(&disk, ".journal");

        disk.set_capacity(0);
        let mut writer = recovery(&disk, format).load(&mut Commits::default()).unwrap().resume(0).unwrap();
        assert!(!writer.has_begun() && writer.space().is_full());

        disk.set_capacity(u64::MAX);
        writer.ensure_space(|| 0).unwrap();
        for effects in commits() {
            append_unsynced(&mut writer, format, &effects);
        }
        writer.close(0).unwrap();

        assert_eq!(versions(&disk, ".journal"), [old_versions, vec![format + 12]].concat());
        assert_eq!(replayed(&disk, format), expected);
    }
}
