//! Pins the parts of docs/internals/format-collections.md that other versions of kvd rely on. The expected checksums and the
//! cursor were computed by a separate implementation of that page.

use kvd_collections::{Draft, Kind, MemoryAccount, Section};

use crate::build;

fn edit(draft: &mut Draft<'_>) {
    match draft.kind() {
        Kind::Hash => {
            draft.put(b"field", b"a longer value");
            draft.set_field_expiry(b"field", Some(300));
        }
        Kind::Set => {
            draft.put(b"8 bytes.", b"");
            draft.put(b"b", b"");
            draft.remove(b"b");
        }
        Kind::List => {
            for value in [b"a", b"b", b"c"] {
                draft.insert(0, value);
            }
            draft.cut(0..1);
            draft.notify("lpop");
        }
        Kind::SortedSet => _ = draft.set_score(b"a", 1.5),
        Kind::Stream => {
            draft.put_in(Section::Entries, b"1", b"e");
            draft.put_in(Section::Metadata, b"m", b"");
        }
        Kind::PagedString => draft.write(200, b"x"),
    }
}

#[test]
fn edits_and_checksums_never_change() {
    let expected: [(&[u8], u64); 6] = [
        (b"\x10\x05field\x0ea longer value\x11\x05field\x08\x2c\x01\0\0\0\0\0\0", 0x201806ee8faf7001),
        (b"\x10\x088 bytes.\0\x10\x01b\0\x20\x01b", 0xb82c07bb053a1664),
        (b"\x30\0\x01a\x30\0\x01b\x30\0\x01c\x40\0\x01\x60\x04lpop", 0x5e7ed48f37d8d34e),
        (b"\x10\x01a\x08\0\0\0\0\0\0\xf8\x3f", 0xa6f8c807d7e3a1c3),
        (b"\x12\x011\x01e\x13\x01m\0", 0xa10e19f646fe59d9),
        (b"\x50\xc8\x01\x01x", 0x7bed8abcb8e18e7f),
    ];

    for (kind, expected) in Kind::ALL.into_iter().zip(expected) {
        let mut draft = Draft::new(kind, &MemoryAccount::default());
        edit(&mut draft);
        assert_eq!((draft.edits(), draft.checksum()), expected, "{kind:?}");
    }
}

#[test]
fn cursors_never_change() {
    let put = |draft: &mut Draft<'_>| {
        for number in 0..200 {
            draft.put(number.to_string().as_bytes(), b"");
        }
    };
    let set = build(Kind::Set, &MemoryAccount::default(), put);
    assert_eq!(set.members(0..1).next_pair(), Some((&b"169"[..], &b""[..])));
    assert_eq!(set.scan(0, 10), (0..10, 210811074));
}
