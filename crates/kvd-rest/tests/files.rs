//! Tests export and import files. Any keys and values must round-trip. A truncated, badly edited or concatenated file
//! must be rejected with a line number, and never accepted as complete.

use kvd_rest::body::Format;
use kvd_rest::export::{Export, ExportEncoder, KeyRecords};
use kvd_rest::import::{Import, ImportChunk, ImportMode, ImportReader, format_of, items_at_end};
use kvd_rest::problem::Problem;
use kvd_rest::request::RequestKind;
use kvd_types::{Condition, Databases, Entry, Expiry, Key, Now, PageItem, Revision, Set, Ttl};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::strategies::{entries, formats, keys};
use crate::support::{EPOCH, expect_problem, key, status_and_code, with_request};

fn written(items: &[(Key<'static>, Entry)], sorted: bool, format: Format) -> Vec<u8> {
    let export = Export { prefix: Key::empty(), all_databases: false, sorted, format, libraries: None };
    let mut file = Vec::new();
    let mut encoder = ExportEncoder::begin(&export, Revision(57), false, &mut file);
    for (key, entry) in items.iter().cloned() {
        let mut records = KeyRecords::new(format, PageItem { key, entry }, Now::at(1_000_000));
        encoder.add(records.next().unwrap().unwrap(), true, &mut file);
    }
    encoder.end(&mut file);
    file
}

fn entry(value: &[u8]) -> Entry {
    Entry { value: value.to_vec().into(), collection: None, content_type: None, expiry: None, revision: Revision(3) }
}

/// Feeds `file` to an import reader `step` bytes at a time. Returns the decoded sets and any error.
fn read(import: Import, file: &[u8], step: usize) -> (Vec<Set<'static>>, Option<Problem>) {
    let mut reader = ImportReader::new(import);
    let mut consumed = 0;
    let mut end = 0;
    let mut all = Vec::new();

    loop {
        end = (end + step).min(file.len());
        loop {
            let ImportChunk { bytes, commands: sets, decode_error, .. } =
                reader.read(&file[consumed..end], end == file.len(), 3);
            assert!(sets.len() <= 3);
            let owned = |command| match command {
                kvd_types::Command::Set(set) => set.into_owned(),
                other => panic!("expected a set: {other:?}"),
            };
            all.extend(sets.into_iter().map(owned));
            consumed += bytes;

            if decode_error.is_some() {
                return (all, decode_error);
            }
            if bytes == 0 {
                break;
            }
        }

        if end == file.len() {
            assert_eq!(consumed, end);
            return (all, None);
        }
    }
}

proptest! {
    #[test]
    fn export_round_trips_through_import(
        items in vec((keys(), entries()), 0..8),
        format in formats(),
        sorted in any::<bool>(),
        step in prop_oneof![1_usize..40, Just(usize::MAX / 2)],
    ) {
        let file = written(&items, sorted, format);
        prop_assert_eq!(format_of(file[0]), format);
        prop_assert_eq!(items_at_end(format, &file), Some(items.len() as u64));

        // Feeding long keys in small steps would be too slow.
        let step = if file.len() > 10_000 { usize::MAX / 2 } else { step };
        let (sets, decode_error) = read(Import { format, ..Import::default() }, &file, step);
        prop_assert_eq!(decode_error, None);

        let expected = items.into_iter().map(|(key, entry)| Set {
            key,
            value: entry.value,
            content_type: entry.content_type,
            ttl: entry.expiry.map_or(Ttl::None, |expiry| Ttl::At(Now::at(1_000_000).wall_ms_at(expiry))),
            condition: Condition::Always,
        });
        prop_assert_eq!(sets, expected.collect::<Vec<_>>());
    }
}

#[test]
fn export_matches_the_documented_format() {
    let expiring = Entry { expiry: Some(Expiry::Wall(1_763_841_600_000)), ..entry(b"1") };
    let items = [(key("a"), expiring), (key(b"\x00\xff"), entry(b"\xff")), (key("z"), entry(&[0; 4]))];
    let expected = concat!(
        "{\"kvd_export\":1,\"revision\":57}\n",
        "{\"key\":\"a\",\"value\":\"1\",\"expires_at_ms\":1763841600000}\n",
        "{\"key_b64\":\"AP8=\",\"value_b64\":\"/w==\"}\n",
        // Base64 is used because it is shorter than four `\u0000` escapes.
        "{\"key\":\"z\",\"value_b64\":\"AAAAAA==\"}\n",
        "{\"end\":true,\"items\":3}\n",
    );

    assert_eq!(String::from_utf8(written(&items, false, Format::Json)).unwrap(), expected);

    // A sorted export omits the revision, so that stores with identical data produce identical files.
    let sorted = expected.replace(",\"revision\":57", "");
    assert_eq!(String::from_utf8(written(&items, true, Format::Json)).unwrap(), sorted);
}

#[test]
fn cbor_file_may_start_with_self_describe_tag() {
    let items = [(key("a"), entry(b"1"))];
    let file = [b"\xd9\xd9\xf7", &written(&items, true, Format::Cbor)[..]].concat();
    assert_eq!(format_of(file[0]), Format::Cbor);
    let (sets, decode_error) = read(Import { format: Format::Cbor, ..Import::default() }, &file, 7);
    assert_eq!((sets.len(), decode_error), (1, None));
}

#[test]
fn file_truncated_at_any_byte_is_rejected() {
    let items =
        [(key("a"), entry(b"1")), (key("b"), entry(b"{\"end\":true,\"items\":1}\n")), (key("c"), entry(b"\xff"))];
    for format in [Format::Json, Format::Cbor] {
        let import = Import { format, ..Import::default() };
        let file = written(&items, true, format);
        assert_eq!(read(import, &file, 7).1, None);

        // A JSON file is still complete without its final newline.
        let whole = if format == Format::Json { file.len() - 1 } else { file.len() };
        for length in 0..whole {
            let (sets, decode_error) = read(import, &file[..length], usize::MAX / 2);
            let decode_error =
                decode_error.unwrap_or_else(|| panic!("{length} bytes of {format:?} were accepted as complete"));
            assert_eq!(decode_error.code(), "incomplete-file", "{length}: {decode_error:?}");
            assert!(sets.len() <= items.len());
            assert_eq!(items_at_end(format, &file[..length]), None, "{length} bytes of {format:?}");
        }
    }
}

#[test]
fn import_errors_include_the_line_number() {
    let begin = "{\"kvd_export\":1}\n";
    let item = "{\"key\":\"a\",\"value\":\"1\"}\n";
    let end = "{\"end\":true,\"items\":1}\n";
    let table = [
        (String::new(), 0, "incomplete-file", "the file is empty"),
        (format!("{item}{end}"), 0, "invalid-item", "line 1: not an export file"),
        (format!("{{\"kvd_export\":4}}\n{item}{end}"), 0, "invalid-item", "line 1: the file has format version 4"),
        (format!("{begin}{item}"), 1, "incomplete-file", "the file is truncated: its last record"),
        (
            format!("{begin}{item}{item}{end}"),
            2,
            "incomplete-file",
            "line 4: the last record declares 1 items, but the file contains 2",
        ),
        (
            format!("{begin}{item}{end}{begin}{item}{end}"),
            1,
            "invalid-item",
            "line 4: unexpected data after the end record",
        ),
        (format!("{begin}{item}{{\"key\":\"b\"}}\n{end}"), 1, "invalid-item", "line 3: expected exactly one of"),
        (format!("{begin}\n{item}{{\"key\":\"b\",\n{end}"), 1, "malformed-body", "line 4: not application/json"),
        (
            format!("{begin}{{\"key\":\"b\",\"value\":\"\",\"ttl\":\"1s\",\"expires_at_ms\":1}}\n{end}"),
            0,
            "invalid-item",
            "line 2: `ttl` and `expires_at_ms` cannot be used together",
        ),
    ];

    for (file, items, code, detail) in table {
        let (sets, decode_error) = read(Import::default(), file.as_bytes(), 11);
        let decode_error = decode_error.unwrap_or_else(|| panic!("{file} was accepted"));
        assert_eq!((sets.len(), decode_error.code()), (items, code), "{file}{decode_error:?}");
        assert!(decode_error.detail().starts_with(detail), "{file}{decode_error:?}");
    }

    let (_, decode_error) = read(Import::default(), format!("{begin}{item}{{\"key\":1}}\n").as_bytes(), 99);
    assert_eq!(decode_error.unwrap().errors()[0].pointer.as_deref(), Some("#/items/1/key"));
}

#[test]
fn oversized_key_is_rejected_with_its_line() {
    let item = |len: usize| format!("{{\"key\":\"{}\",\"value\":\"\"}}\n", "k".repeat(len));
    let file = format!("{{\"kvd_export\":1}}\n{}{}", item(65_536), item(65_537));
    let mut reader = ImportReader::new(Import::default());

    let ImportChunk { commands: sets, decode_error, .. } = reader.read(file.as_bytes(), true, 10);
    let decode_error = decode_error.unwrap();

    assert_eq!((sets.len(), reader.items(), status_and_code(&decode_error)), (1, 1, (413, "limit-exceeded")));
    assert!(decode_error.detail().starts_with("line 3: key_bytes_max is 65536"), "{decode_error:?}");
}

#[test]
fn import_mode_sets_the_condition_and_skip_omits_items() {
    let file = written(&[(key("a"), entry(b"1")), (key("b"), entry(b"2"))], true, Format::Json);
    for (mode, condition) in [
        (ImportMode::Upsert, Condition::Always),
        (ImportMode::Insert, Condition::Absent),
        (ImportMode::Replace, Condition::Exists),
    ] {
        let (sets, decode_error) = read(Import { mode, skip: 1, format: Format::Json }, &file, 99);
        assert_eq!(decode_error, None);
        assert_eq!(sets, [Set { ttl: Ttl::None, condition, ..Set::new(key("b"), "2") }]);
    }

    let guarded =
        b"{\"kvd_export\":1}\n{\"key\":\"a\",\"value\":\"1\",\"if\":{\"absent\":true}}\n{\"end\":true,\"items\":1}\n";
    assert_eq!(read(Import::default(), guarded, 99).0[0].condition, Condition::Absent);
    let (_, decode_error) = read(Import { mode: ImportMode::Replace, ..Import::default() }, guarded, 99);
    assert_eq!(decode_error.unwrap().errors()[0].pointer.as_deref(), Some("#/items/0/if"));
}

#[test]
fn import_error_reports_processed_items() {
    let problem = Problem::busy().after_items(2_000);
    assert_eq!(problem.items_done(), Some(2_000));
    assert!(
        problem.detail().ends_with("; items processed before the error: 2000; resume with skip=2000"),
        "{problem:?}"
    );

    let decoded = kvd_rest::body::Message::decode(Format::Json, problem.respond("r1").body());
    assert_eq!(decoded.map(|decoded: Problem| decoded.items_done()), Ok(Some(2_000)));
}

#[test]
fn export_and_import_urls_round_trip() {
    for prefix in [key(""), key("user/&é"), key(b"\x00\xff")] {
        for (sorted, format) in [(false, Format::Json), (true, Format::Cbor)] {
            let expected = Export { prefix: prefix.clone(), all_databases: false, sorted, format, libraries: None };
            let accept = [("accept", format.sequence_type())];
            with_request(&format!("GET {}", expected.url()), &accept, |request| {
                let RequestKind::Export(export) = request.unwrap().operation else { panic!("expected an export") };
                assert_eq!(export, expected);
            });
        }
    }

    for mode in [ImportMode::Upsert, ImportMode::Insert, ImportMode::Replace] {
        let expected = Import { mode, skip: 7, format: Format::Cbor };
        with_request(&format!("POST {}", expected.url()), &[("content-type", "application/cbor-seq")], |request| {
            let RequestKind::Import(import, None) = request.unwrap().operation else { panic!("expected an import") };
            assert_eq!(import, expected);
        });
    }
}

#[test]
fn file_format_is_negotiated_strictly() {
    let table = [
        ("", Format::Json),
        ("*/*", Format::Json),
        ("application/json", Format::Json),
        ("application/cbor", Format::Cbor),
        ("application/cbor-seq, application/x-ndjson;q=0.5", Format::Cbor),
    ];
    for (accept, format) in table {
        let accept: &[(&str, &str)] = if accept.is_empty() { &[] } else { &[("accept", accept)] };
        with_request("GET /v1/export", accept, |request| {
            let RequestKind::Export(export) = request.unwrap().operation else { panic!("expected an export") };
            assert_eq!(export.format, format, "{accept:?}");
            let head = export.head(EPOCH, Revision(57), Databases::NONE);
            assert_eq!(head.headers()["content-type"], format.sequence_type());
            assert_eq!(head.headers()["kvd-revision"], "57");
        });
    }

    let form = [("content-type", "application/x-www-form-urlencoded")];
    type Headers<'h> = &'h [(&'h str, &'h str)];
    let refusals: [(&str, Headers<'_>, u16, &str); 8] = [
        ("GET /v1/export", &[("accept", "text/html")], 406, "not-acceptable"),
        ("GET /v1/export?sort=value", &[], 400, "bad-query"),
        ("GET /v1/export?limit=1", &[], 400, "bad-query"),
        ("POST /v1/import", &form, 415, "unsupported-media-type"),
        ("POST /v1/import", &[("content-encoding", "gzip")], 415, "unsupported-media-type"),
        ("POST /v1/import?mode=merge", &[], 400, "bad-query"),
        ("POST /v1/import?skip=-1", &[], 400, "bad-query"),
        ("PUT /v1/import", &[], 405, "method-not-allowed"),
    ];
    for (line, headers, status, code) in refusals {
        assert_eq!(status_and_code(&expect_problem(line, headers)), (status, code), "{line} {headers:?}");
    }
}
