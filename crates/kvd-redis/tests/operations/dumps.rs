//! Tests DUMP and RESTORE with the recorded payloads of other servers, and with damaged payloads.

use fastrand::Rng;
use kvd_rdb::{dump_libraries, read_libraries, seal_payload, split_payload};

use crate::reply::{Protocol, Reply};
use crate::store::Store;
use crate::{Target, from_hex, read_all, words};

const NOW_MS: u64 = 1_800_000_000_000;
const BAD_DATA: &str = "-ERR Bad data format";
const BAD_FOOTER: &str = "-ERR DUMP payload version or checksum are wrong";

/// The names of the values in payloads.txt, and the commands that created them.
const VALUES: &[(&str, &str)] = &[
    ("compressed", "SET k abcabcabdabcabcabdabcabcabdabcabcabdabcabcabdabcabcabdabcabcabdabcabcabdabcabcabdabcabcabd"),
    ("string", "SET k hello"),
    ("integer", "SET k -30000"),
    ("list", "RPUSH k a 1 -5000 70000 9000000000"),
    ("integers", "SADD k 1 -2 70000"),
    ("small-set", "SADD k a b 3"),
    ("set", "SADD k a b c d 5"),
    ("small-zset", "ZADD k -inf a 1.5 b 2 3"),
    ("zset", "ZADD k -inf a 1.5 b 2 3 4 d inf e"),
    ("small-hash", "HSET k a 1 b x"),
    ("hash", "HSET k a 1 b x c y d z e 5"),
    ("small-expiring", "HSET k a 1 b x; HPEXPIREAT k 4000000000000 FIELDS 1 a"),
    (
        "expiring",
        "HSET k a 1 b x c y d z e 5; HPEXPIREAT k 4000000000000 FIELDS 1 a; \
         HPEXPIREAT k 4000000000123 FIELDS 1 e",
    ),
    (
        "stream",
        "XADD k 1-5 f 1; XADD k 2-0 f x; XADD k 3-1 f y; XADD k 4-0 g z h 2; XDEL k 2-0; \
         XGROUP CREATE k g 0; XREADGROUP GROUP g c COUNT 2 STREAMS k >",
    ),
    ("empty-stream", "XADD k 1-5 f 1; XDEL k 1-5"),
];

/// Returns the server, the value's name and the hexadecimal payload of each recording.
pub(crate) fn recorded() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    include_str!("payloads.txt").lines().filter(|line| !line.starts_with('#')).map(|line| {
        let words: Vec<_> = line.split(' ').collect();
        (words[0], words[1], words[2])
    })
}

pub(crate) fn dump(target: &mut dyn Target, key: &str) -> Vec<u8> {
    match target.call(&words(&format!("DUMP {key}"))) {
        Reply::Bytes(payload) => payload,
        reply => panic!("DUMP {key} returns {reply}"),
    }
}

/// Replaces a key, and returns the reply as text.
pub(crate) fn restore(target: &mut dyn Target, key: &str, payload: &[u8]) -> String {
    target.call(&[b"RESTORE", key.as_bytes(), b"0", payload, b"REPLACE"].map(<[u8]>::to_vec).to_vec()).to_string()
}

/// Returns a description of a key's value that does not depend on how it is stored.
pub(crate) fn contents(target: &mut dyn Target, key: &str) -> Reply {
    let kind = target.call(&words(&format!("TYPE {key}")));
    let Some(request) = read_all(key, &kind) else { return Reply::Null };
    let mut reply = target.call(&request);

    match &kind.to_string()[..] {
        "+set" => reply.sort(1),
        "+hash" => {
            reply.sort(2);
            let fields: Vec<_> = reply.strings().into_iter().step_by(2).collect();
            let request = [words(&format!("HPEXPIRETIME {key} FIELDS {}", fields.len())), fields].concat();
            reply = Reply::Array(vec![reply, target.call(&request)]);
        }
        "+stream" => {
            for [name, value] in reply.items().as_chunks_mut().0 {
                if name.to_string().starts_with("radix-tree") {
                    *value = Reply::Null;
                }
            }
        }
        _ => {}
    }
    reply
}

fn store() -> Store {
    Store::new(Protocol::Resp2, Some(NOW_MS))
}

#[test]
fn the_payloads_of_other_servers_are_restored() {
    // The times of a stream's deliveries differ, and Redis 6 lacks its counters.
    let describe = |store: &mut Store| match &store.run("TYPE k")[..] {
        "+stream" => ["XRANGE k - +", "XPENDING k g", "XADD k 1-5 f v"].map(|line| store.run(line)).join(" "),
        _ => contents(store, "k").to_string(),
    };

    for (server, name, hex) in recorded() {
        let mut expected = store();
        let (_, commands) = VALUES.iter().find(|(found, _)| *found == name).unwrap();
        for command in commands.split("; ") {
            expected.run(command);
        }

        let mut restored = store();
        assert_eq!(restore(&mut restored, "k", &from_hex(hex)), "+OK", "{name} of {server}");
        assert_eq!(describe(&mut restored), describe(&mut expected), "{name} of {server}");
    }
}

/// Restores a value that consists of one block, and returns its contents or the error.
fn restore_block(rdb_type: u8, block: &[u8]) -> String {
    restore_data(&[&[rdb_type, 0x80][..], &(block.len() as u32).to_be_bytes(), block].concat())
}

fn restore_data(data: &[u8]) -> String {
    let mut store = store();
    let reply = restore(&mut store, "k", &seal_payload(data.to_vec(), 9));
    if reply == "+OK" { contents(&mut store, "k").to_string() } else { reply }
}

/// No supported server writes zipmaps or all forms of a ziplist's elements, so these samples follow the formats' descriptions.
#[test]
fn the_encodings_of_old_servers_are_decoded() {
    let entries: [&[u8]; 9] = [
        b"\0\x02ab",
        b"\x04\x40\x01c",
        b"\xfe\x04\0\0\0\x80\0\0\0\x01d",
        b"\x0b\xf3",
        b"\x02\xfe\xff",
        b"\x03\xc0\0\x80",
        b"\x04\xf0\0\0\x80",
        b"\x05\xd0\0\0\0\x40",
        b"\x06\xe0\0\0\0\0\x01\0\0\0",
    ];
    let ziplist = [&[0; 10], &entries.concat()[..], b"\xff"].concat();
    assert_eq!(restore_block(10, &ziplist), "[ab c d 2 -1 -32768 -8388608 1073741824 4294967296]");
    assert!((0..ziplist.len()).all(|len| restore_block(10, &ziplist[..len]) == BAD_DATA));

    let zipmap = b"\x02\x01a\x01\x02b..\xfe\x01\0\0\0c\0\0\xff";
    assert_eq!(restore_block(9, zipmap), "[[a b c ] [:-1 :-1]]");
}

#[test]
fn both_forms_of_a_listpack_element_of_16383_bytes_are_decoded() {
    let long = "x".repeat(16_378);
    for back_length in [&b"\0\xff\xff"[..], b"\x7f\xff"] {
        let listpack = [&[0; 6][..], b"\xf0\xfa\x3f\0\0", long.as_bytes(), back_length, b"\0\x01\xff"].concat();
        assert_eq!(restore_block(20, &listpack), format!("[0 {long}]"));
    }
}

#[test]
fn lzf_back_references_may_overlap() {
    let expand = |packed: &[u8], len: u8| restore_data(&[&[0, 0xc3, packed.len() as u8, len], packed].concat());
    let packed = b"\x02abc\x20\x02\xe0\x01\x02";
    assert_eq!(expand(packed, 16), "abcabcabcabcabca");
    for (packed, len) in [(&packed[..], 15), (&packed[..], 17), (b"\x20\x00", 3), (b"\x05ab", 6), (b"\xe0", 9)] {
        assert_eq!(expand(packed, len), BAD_DATA, "{packed:?}");
    }
}

#[test]
fn expired_fields_are_neither_dumped_nor_restored() {
    let mut store = store();
    for line in ["HSET k a 1 b 2 c 3", "HPEXPIRE k 10 FIELDS 1 a", "HPEXPIRE k 20 FIELDS 1 b"] {
        store.run(line);
    }
    let three_fields = dump(&mut store, "k");
    store.run("HDEL k c");

    store.now_ms = Some(NOW_MS + 10);
    let one_field = dump(&mut store, "k");
    assert_eq!(
        split_payload(&one_field),
        Some((&[b"\x18", &(NOW_MS + 20).to_le_bytes()[..], b"\x01\x01\x01b\x012"].concat()[..], 12))
    );

    store.now_ms = Some(NOW_MS + 20);
    assert_eq!(restore(&mut store, "k", &three_fields), "+OK");
    store.expect(&[("HGETALL k", "[c 3]")]);
    assert_eq!(restore(&mut store, "k", &one_field), "+OK");
    store.expect(&[("TYPE k", "+none"), ("DUMP k", "nil")]);
}

/// Returns a stream of type 15 with one block, whose entries have the field `f` and these offsets from the ID 5-0.
fn stream(offsets: &[u8], rest: &[u8]) -> Vec<u8> {
    let mut block = [&[0; 6][..], &[offsets.len() as u8], b"\x01\0\x01\x01\x01\x81f\x02\0\x01"].concat();
    for offset in offsets {
        block.extend([2, 1, *offset, 1, 0, 1, 7, 1, 4, 1]);
    }
    block.push(0xff);
    [b"\x0f\x01\x10", &(5_u128 << 64).to_be_bytes()[..], &[block.len() as u8], &block, rest].concat()
}

/// Returns a stream with one entry and one group, which lists its pending entries, and has consumers `c` that own some.
fn group(pending: usize, owned: &[u8]) -> Vec<u8> {
    let id = (5_u128 << 64).to_be_bytes();
    let mut rest = [b"\x01\x05\0\x01\x01g\x05\0", &[pending as u8][..]].concat();
    rest.extend([&id[..], &[0; 8], &[1]].concat().repeat(pending));
    rest.push(owned.len() as u8);
    for count in owned {
        rest.extend([b"\x01c", &[0; 8][..], &[*count], &id.repeat((*count).into())].concat());
    }
    stream(&[0], &rest)
}

#[test]
fn invalid_values_change_nothing() {
    let mut store = store();
    for valid in [stream(&[0, 1], b"\x02\x06\0\0"), group(1, &[1])] {
        assert_eq!(restore(&mut store, "k", &seal_payload(valid, 9)), "+OK");
    }
    let changes = store.changes;

    let cases: &[(&str, &[u8])] = &[
        ("no type", b""),
        ("a module value", b"\x07\x01\0"),
        ("an array", b"\x1c\0\0"),
        ("Valkey's type with Redis's version", b"\x16\x01\x01a\x01b\xff\xff\xff\xff\xff\xff\xff\xff"),
        ("trailing bytes", b"\0\x01ab"),
        ("a huge string", b"\0\x81\x7f\xff\xff\xff\xff\xff\xff\xffa"),
        ("a huge list", b"\x01\x81\xff\xff\xff\xff\xff\xff\xff\xff\x01a"),
        ("a huge compressed string", b"\0\xc3\x02\x81\0\0\xff\xff\xff\xff\xff\xff\0a"),
        ("an empty list", b"\x01\0"),
        ("an empty hash", b"\x10\x07\x07\0\0\0\0\0\xff"),
        ("a field without a value", b"\x10\x09\x09\0\0\0\x01\0\x01\x01\xff"),
        ("a repeated member", b"\x02\x02\x01a\x01a"),
        ("a repeated integer", b"\x0b\x0c\x02\0\0\0\x02\0\0\0\x01\0\x01\0"),
        ("a repeated field", b"\x04\x02\x01a\x01b\x01a\x01c"),
        ("a repeated scored member", b"\x03\x02\x01a\x011\x01a\x012"),
        ("NaN as text", b"\x03\x01\x01a\x03nan"),
        ("NaN as a double", b"\x05\x01\x01a\0\0\0\0\0\0\xf8\x7f"),
        ("unordered IDs", &stream(&[1, 0], b"\x02\x06\0\0")),
        ("a repeated ID", &stream(&[1, 1], b"\x02\x06\0\0")),
        ("an entry after the last ID", &stream(&[0, 1], b"\x02\x05\0\0")),
        ("a wrong length", &stream(&[0, 1], b"\x03\x06\0\0")),
        ("a repeated group", &stream(&[0], b"\x01\x05\0\x02\x01g\0\0\0\0\x01g\0\0\0\0")),
        ("a repeated consumer", &group(0, &[0, 0])),
        ("a repeated pending entry", &group(2, &[1])),
        ("a pending entry without a consumer", &group(1, &[0])),
        ("a pending entry without a group", &group(0, &[1])),
    ];
    for (name, data) in cases {
        assert_eq!(restore(&mut store, "k", &seal_payload(data.to_vec(), 12)), BAD_DATA, "{name}");
    }

    for version in [15, 79, 81] {
        assert_eq!(restore(&mut store, "k", &seal_payload(b"\0\x01a".to_vec(), version)), BAD_FOOTER);
    }
    assert_eq!(store.changes, changes);
}

#[test]
fn every_truncation_is_found() {
    let mut store = store();
    for (server, name, hex) in recorded() {
        let payload = from_hex(hex);
        let (data, version) = split_payload(&payload).unwrap();
        for len in 0..data.len() {
            assert_eq!(restore(&mut store, "k", &payload[..len]), BAD_FOOTER, "{name} of {server}");
            assert_eq!(
                restore(&mut store, "k", &seal_payload(data[..len].to_vec(), version)),
                BAD_DATA,
                "{name} of {server}"
            );
        }
    }
    assert_eq!(store.changes, 0);
}

fn mutate(data: &mut Vec<u8>, rng: &mut Rng) {
    let at = rng.usize(..data.len());
    match rng.usize(..8) {
        0 => data[0] = rng.u8(..30),
        1 => data.insert(at, rng.u8(..)),
        2 if at > 0 => drop(data.remove(at)),
        3 => drop(data.splice(at..=at, [0x81].into_iter().chain((u64::MAX >> rng.u32(..64)).to_be_bytes()))),
        4 => data[at] = rng.choice([0, 1, 0x7f, 0x80, 0xc3, 0xf0, 0xf4, 0xfe, 0xff]).unwrap(),
        5 => data[at] = data[at].wrapping_add_signed(rng.i8(-2..=2)),
        _ => data[at] ^= 1 << rng.u32(..8),
    }
}

/// The checksum is computed after the damage, so that only the reader can find it. `ROUNDS` makes the test longer.
#[test]
fn a_mutated_payload_is_rejected_or_gives_a_valid_value() {
    let rounds = std::env::var("ROUNDS").map_or(10_000, |rounds| rounds.parse().unwrap());
    let payloads: Vec<_> = recorded().map(|(.., hex)| from_hex(hex)).collect();
    let mut accepted = 0;

    for seed in 0..rounds {
        let mut rng = Rng::with_seed(seed);
        let (data, version) = split_payload(&payloads[rng.usize(..payloads.len())]).unwrap();
        let mut data = data.to_vec();
        for _ in 0..rng.usize(1..4) {
            mutate(&mut data, &mut rng);
        }

        let mut store = store();
        let reply = restore(&mut store, "k", &seal_payload(data, version));
        if reply != "+OK" {
            assert_eq!((&reply[..], store.changes), (BAD_DATA, 0), "seed {seed}");
        } else if store.changes > 0 {
            accepted += 1;
            let payload = dump(&mut store, "k");
            assert_eq!(restore(&mut store, "copy", &payload), "+OK", "seed {seed}");

            let original = contents(&mut store, "k");
            assert!(!original.is_error(), "seed {seed}");
            assert_eq!(contents(&mut store, "copy"), original, "seed {seed}");
        }
    }
    assert!((rounds / 20..rounds / 2).contains(&accepted), "{accepted} payloads were accepted");
}

#[test]
fn libraries_make_the_round_trip_within_their_limit() {
    let sources = [vec![b'a'; 100], vec![b'b'; 20_000]];
    let payload = dump_libraries(sources.iter().map(Vec::as_slice));
    assert_eq!(read_libraries(&payload, 20_100).unwrap(), sources);
    assert!(read_libraries(&dump_libraries([]), 0).unwrap().is_empty());

    let compressed = seal_payload(b"\xf5\xc3\x05\x41\x09\0a\xe0\xff\0".to_vec(), 80);
    assert_eq!(read_libraries(&compressed, 265).unwrap(), [[b'a'; 265]]);

    let error = |payload: &[u8], bytes_max| read_libraries(payload, bytes_max).unwrap_err().to_string();
    assert!(error(&payload, 20_099).contains("limit of 20099 bytes") && error(&compressed, 264).contains("limit"));
    assert_eq!(error(&payload[1..], 20_100), BAD_FOOTER["-ERR ".len()..]);
    assert_eq!(error(&kvd_rdb::dump_string(b"a"), 100), "given type is not a function");
}
