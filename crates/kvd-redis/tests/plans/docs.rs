//! Tests that the replies to COMMAND are well formed and agree with the command table.

use bytes::Buf;
use kvd_redis::docs;
use kvd_redis::{COMMANDS, lookup};
use kvd_resp::encode::{Output, Protocol};

fn encode(protocol: Protocol, write: impl FnOnce(&mut Output)) -> String {
    let mut output = Output::new(protocol);
    write(&mut output);
    let length = output.len();
    String::from_utf8(output.copy_to_bytes(length).to_vec()).unwrap()
}

/// Skips one well-formed reply and returns the text that follows it.
fn skip(text: &str) -> &str {
    let (head, mut rest) = text.split_once("\r\n").unwrap();
    let number = || head[1..].parse::<usize>().unwrap();
    match &head[..1] {
        "+" | ":" | "-" | "_" => {}
        "$" if head == "$-1" => {}
        "*" if head == "*-1" => {}
        "$" => rest = rest[number()..].strip_prefix("\r\n").unwrap(),
        "*" | "~" | "%" => {
            let count = if head.starts_with('%') { 2 * number() } else { number() };
            for _ in 0..count {
                rest = skip(rest);
            }
        }
        other => panic!("{other:?}"),
    }
    rest
}

#[test]
fn every_command_is_described_in_a_well_formed_reply() {
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        for text in [
            encode(protocol, |output| docs::info(output, None)),
            encode(protocol, |output| docs::docs(output, None)),
            encode(protocol, |output| docs::help(output, "client")),
        ] {
            assert_eq!(skip(&text), "");
        }
    }

    let all = encode(Protocol::Resp2, |output| docs::docs(output, None));
    for spec in COMMANDS {
        assert!(all.contains(&format!("\r\n{}\r\n", spec.name)), "{}", spec.name);
    }
}

#[test]
fn command_info_and_docs_match_redis() {
    let info = encode(Protocol::Resp3, |output| docs::info(output, Some(&[b"get", b"nosuch"])));
    let expected = "*2 *10 $3 get :2 ~2 +readonly +fast :1 :1 :1 ~3 +@read +@string +@fast *0 *1 %3 $5 flags ~2 +RO +access \
        $12 begin_search %2 $4 type $5 index $4 spec %1 $5 index :1 $9 find_keys %2 $4 type $5 range $4 spec %3 $7 lastkey :0 \
        $7 keystep :1 $5 limit :0 *0 _ ";
    assert_eq!(info.replace("\r\n", " "), expected);

    let docs = encode(Protocol::Resp2, |output| docs::docs(output, Some(&[b"GETDEL", b"nosuch"])));
    let expected = "*2|$6|getdel|*10|$7|summary|$50|Deletes a key and returns the string that it held.|$5|since|$5|6.2.0|\
        $5|group|$6|string|$10|complexity|$4|O(1)|$9|arguments|*1|*6|$4|name|$3|key|$4|type|$3|key|$14|key_spec_index|:0|";
    assert_eq!(docs.replace("\r\n", "|"), expected);

    assert_eq!(
        encode(Protocol::Resp2, docs::count),
        format!(":{}\r\n", COMMANDS.iter().filter(|spec| spec.container().is_none()).count())
    );
}

#[test]
fn key_positions_match_the_syntax() {
    for (name, keys) in
        [("get", (1, 1, 1)), ("mset", (1, -1, 2)), ("del", (1, -1, 1)), ("rename", (1, 2, 1)), ("ping", (0, 0, 0))]
    {
        let found = lookup(name.as_bytes(), None).unwrap().keys;
        assert_eq!((found.first, found.last, found.step), keys, "{name}");
    }

    for spec in COMMANDS {
        // A command's syntax mentions keys if and only if its table entry declares keys.
        let words: Vec<_> = spec.syntax.split([' ', '.', '[', ']']).collect();
        let has_keys = ["key", "key1", "source", "destkey"].iter().any(|key| words.contains(key));
        assert_eq!(has_keys, spec.has_keys(), "{}", spec.name);
    }
}

#[test]
fn fast_flag_does_not_depend_on_the_complexity() {
    for (name, is_fast) in [("hset", true), ("sadd", true), ("lpush", true), ("lindex", false)] {
        let info = encode(Protocol::Resp3, |output| docs::info(output, Some(&[name.as_bytes()])));
        assert_eq!(info.contains("+fast\r\n"), is_fast, "{name}");
    }
}
