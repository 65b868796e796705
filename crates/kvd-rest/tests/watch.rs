//! Tests watch requests and the encoding of commits as server-sent events. An event that is encoded in chunks must
//! equal the message that the client decodes.

use bytes::Bytes;
use kvd_rest::body::{WatchCommit, WatchEvent, WatchLagged};
use kvd_rest::request::RequestKind;
use kvd_rest::watch::{CommitEncoder, Filter, Watch, head, write_lagged, write_position};
use kvd_types::{ContentType, Database, Effect, Key, Reason, Revision};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::support::{EPOCH, etag, expect_problem, key, status_and_code, with_request};

fn watch(line: &str, lines: &[(&str, &str)]) -> Watch<'static> {
    with_request(line, lines, |request| {
        let request = request.unwrap_or_else(|problem| panic!("{line} {lines:?}: {problem:?}"));
        assert_eq!(request.response_builder.is_head(), line.starts_with("HEAD"));
        let RequestKind::Watch(watch) = request.operation else { panic!("{line} is not a watch") };
        Watch { filter: watch.filter.into_owned(), ..watch }
    })
}

#[test]
fn watch_filter_is_parsed_from_the_query() {
    let all = Filter::Prefix(Key::empty());
    let table = [
        ("/v1/watch", all.clone()),
        ("/v1/watch?prefix=", all),
        ("/v1/watch?prefix=user%2F", Filter::Prefix(key("user/"))),
        ("/v1/watch?prefix_b64=AP8", Filter::Prefix(key(b"\x00\xff"))),
        ("/v1/watch?key=a%2Bb", Filter::Key(key("a+b"))),
        ("/v1/watch?key=", Filter::Key(Key::empty())),
        ("/v1/watch?key_b64=-", Filter::Key(Key::empty())),
        ("/v1/watch?key_b64=AP8", Filter::Key(key(b"\x00\xff"))),
    ];

    for (target, filter) in table {
        for method in ["GET", "HEAD"] {
            assert_eq!(watch(&format!("{method} {target}"), &[]), Watch::new(filter.clone()));
        }
    }

    assert!(watch("GET /v1/watch?enc=base64", &[]).base64);

    let prefix = Filter::Prefix(key("a"));
    let single = Filter::Key(key("a"));
    assert!(prefix.matches(b"a") && prefix.matches(b"ab") && !prefix.matches(b"") && !prefix.matches(b"ba"));
    assert!(single.matches(b"a") && !single.matches(b"ab") && !single.matches(b""));
}

#[test]
fn watch_url_round_trips() {
    for filter in [
        Filter::Prefix(Key::empty()),
        Filter::Prefix(key("a/&=+é")),
        Filter::Key(key(b"\x00\xff")),
        Filter::Key(key("")),
    ] {
        for (from, base64) in [(None, false), (Some(Revision(7)), true)] {
            let expected = Watch { from, base64, as_import: base64, ..Watch::new(filter.clone()) };
            assert_eq!(watch(&format!("GET {}", expected.url()), &[]), expected);
        }
    }
}

#[test]
fn start_revision_comes_from_query_or_last_event_id() {
    let from = |target: &str, lines: &[(&str, &str)]| watch(&format!("GET {target}"), lines).from.map(|from| from.0);
    assert_eq!(from("/v1/watch", &[]), None);
    assert_eq!(from("/v1/watch?from=57", &[]), Some(57));
    assert_eq!(from("/v1/watch?from=0", &[]), Some(0));
    assert_eq!(from("/v1/watch", &[("Last-Event-ID", "57")]), Some(58));
    assert_eq!(
        from("/v1/watch?from=3", &[("last-event-id", "57")]),
        Some(58),
        "a reconnecting client reuses its \
         original URL"
    );
    assert_eq!(from("/v1/watch", &[("Last-Event-ID", "18446744073709551615")]), Some(u64::MAX));
}

#[test]
fn invalid_watch_query_is_rejected() {
    let table = [
        ("/v1/watch?from=", "`from` must be a decimal revision number"),
        ("/v1/watch?from=-1", "`from` must be a decimal revision number"),
        ("/v1/watch?from=+1", "`from` must be a decimal revision number"),
        ("/v1/watch?from=18446744073709551616", "`from` must be a decimal revision number"),
        ("/v1/watch?from=1&from=1", "duplicate query parameter `from`"),
        ("/v1/watch?prefix=a&key=a", "`key` and `prefix` cannot be used together"),
        ("/v1/watch?prefix=a&prefix_b64=YQ", "`prefix` and `prefix_b64` cannot be used together"),
        ("/v1/watch?key=a&key_b64=YQ", "`key` and `key_b64` cannot be used together"),
        ("/v1/watch?key_b64=YQ==", "`key_b64`: expected base64url"),
        ("/v1/watch?key=%zz", "query parameter `key`: the % at byte 0"),
        ("/v1/watch?enc=hex", "`enc` must be `base64`"),
        ("/v1/watch?limit=1", "unknown query parameter `limit` for this route"),
    ];

    for (target, detail) in table {
        let problem = expect_problem(&format!("GET {target}"), &[]);
        assert_eq!(status_and_code(&problem), (400, "bad-query"), "{target}");
        assert!(problem.detail().contains(detail), "{target}: {}", problem.detail());
    }

    for id in ["", "e1b2c3d4-57", "-1", " 1"] {
        let problem = expect_problem("GET /v1/watch", &[("Last-Event-ID", id)]);
        assert_eq!(status_and_code(&problem), (400, "bad-header"), "{id:?}");
    }

    let twice = [("Last-Event-ID", "1"), ("Last-Event-ID", "1")];
    assert_eq!(status_and_code(&expect_problem("GET /v1/watch", &twice)), (400, "bad-header"));
}

#[test]
fn accept_header_must_allow_event_streams() {
    for accept in
        ["*/*", "text/*", "text/event-stream", "application/json;q=0.9, TEXT/Event-Stream;q=0.1", "text/html, */*"]
    {
        watch("GET /v1/watch", &[("accept", accept)]);
    }

    for accept in ["application/json", "text/html", "*/*;q=0", "*/*, text/event-stream;q=0", "application/*"] {
        let problem = expect_problem("GET /v1/watch", &[("accept", accept)]);
        assert_eq!(status_and_code(&problem), (406, "not-acceptable"), "{accept}");
        assert!(problem.detail().contains("text/event-stream"));
    }
}

/// Encodes a commit in chunks, and returns its text and the length of the longest chunk.
fn text_of(revision: u64, effects: &[Effect<'_>], base64: bool) -> (String, usize) {
    let mut encoder = CommitEncoder::new(etag(revision), base64);
    let mut all = Vec::new();
    let mut longest = 0;
    for effect in effects {
        let mut is_written = false;
        while !is_written {
            let mut piece = Vec::new();
            is_written = encoder.write(effect, &mut piece);
            longest = longest.max(piece.len());
            all.extend(piece);
        }
    }
    encoder.end(&mut all);
    (String::from_utf8(all).unwrap(), longest)
}

/// Returns the commit as a client should decode it.
fn commit_of(revision: u64, effects: &[Effect<'_>]) -> WatchCommit {
    let event = |effect: &Effect<'_>| match effect.clone().into_owned() {
        Effect::Put { key, value, content_type, expires_at_ms } => {
            WatchEvent::Set { key, etag: etag(revision), content_type, expires_at_ms, value }
        }
        Effect::Delete { key, reason } => WatchEvent::Removed { key, reason },
        Effect::Clear(_) => WatchEvent::Cleared,
        Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
    };
    WatchCommit::new(Revision(revision), effects.iter().map(event).collect())
}

fn data(text: &str) -> &str {
    text.lines().find_map(|line| line.strip_prefix("data: ")).expect("an event has data")
}

#[test]
fn a_commit_is_one_event() {
    let content_type = Some(ContentType::new(b"text/plain").unwrap());
    let effects = [
        Effect::Put {
            key: key("a"),
            value: "line\n2 \"é\"".into(),
            content_type,
            expires_at_ms: Some(1_763_841_600_000),
        },
        Effect::Put { key: key(b"\xff"), value: Bytes::from_static(b"\xff"), content_type: None, expires_at_ms: None },
        Effect::Delete { key: key("b"), reason: Reason::Asked },
        Effect::Delete { key: key("c"), reason: Reason::Expired },
        Effect::Delete { key: key("d"), reason: Reason::Evicted },
    ];

    let expected = concat!(
        "id: 57\nevent: commit\ndata: {\"revision\":57,\"events\":[",
        r#"{"op":"set","key":"a","etag":"e1b2c3d4-57","size":11,"content_type":"text/plain","expires_at_ms":1763841600000,"#,
        r#""value":"line\n2 \"é\""},"#,
        r#"{"op":"set","key_b64":"/w==","etag":"e1b2c3d4-57","size":1,"content_type":"application/octet-stream","#,
        r#""value_b64":"/w=="},"#,
        r#"{"op":"delete","key":"b"},{"op":"expire","key":"c"},{"op":"evict","key":"d"}]}"#,
        "\n\n",
    );
    assert_eq!(text_of(57, &effects, false).0, expected);

    let cleared = "id: 58\nevent: commit\ndata: {\"revision\":58,\"events\":[{\"op\":\"clear\"}]}\n\n";
    assert_eq!(text_of(58, &[Effect::Clear(Database::ZERO)], false).0, cleared);
    assert_eq!(text_of(59, &[], false).0, "", "a commit without changes produces no event");
    assert!(!CommitEncoder::new(etag(1), false).has_begun());
}

fn put(value: Vec<u8>) -> Effect<'static> {
    Effect::Put { key: key("k"), value: value.into(), content_type: None, expires_at_ms: None }
}

#[test]
fn large_value_is_encoded_in_small_chunks() {
    let large = 3 << 20;
    let text = "é\u{1f511}x".repeat(large / 7);
    let broken_late = [text.as_bytes(), &b"\xc3"[..]].concat();
    let broken_early = [&b"\xff"[..], text.as_bytes()].concat();
    let controls = vec![1; large];

    for value in [text.into_bytes(), broken_late, broken_early, controls] {
        let effects = [put(value)];
        let (text, longest) = text_of(7, &effects, false);
        assert!(longest < 6 * (48 << 10) + 1_000, "{longest} bytes at once");
        assert_eq!(data(&text).as_bytes(), commit_of(7, &effects).to_json(Database::ZERO, false));
        assert_eq!(WatchCommit::from_json(data(&text).as_bytes()).unwrap(), commit_of(7, &effects));
    }
}

fn effect() -> impl Strategy<Value = Effect<'static>> {
    let text = vec(select(&["a", "\"", "\\", "\n", "\u{1}", "\u{e4}", "\u{20ac}", "\u{1f511}"][..]), 0..9);
    let part = prop_oneof![text.prop_map(|parts| parts.concat().into_bytes()), vec(any::<u8>(), 0..9)];

    // Include sizes near the boundaries at which values are split into chunks.
    let value = (part, prop_oneof![3 => 0_usize..4, 1 => 5_000_usize..40_000]);
    let value = value.prop_map(|(part, times)| part.repeat(times));
    let content_type = prop_oneof![Just(None), Just(Some(ContentType::new(b"text/plain; x=\"1\"").unwrap()))];
    let put = (vec(any::<u8>(), 0..20), value, content_type, any::<Option<u64>>());
    let put = put.prop_map(|(name, value, content_type, expires_at_ms)| Effect::Put {
        key: key(name),
        value: value.into(),
        content_type,
        expires_at_ms,
    });

    let reason = prop_oneof![Just(Reason::Asked), Just(Reason::Expired), Just(Reason::Evicted)];
    let delete = (vec(any::<u8>(), 0..20), reason).prop_map(|(name, reason)| Effect::Delete { key: key(name), reason });
    prop_oneof![6 => put, 3 => delete, 1 => Just(Effect::Clear(Database::ZERO))]
}

proptest! {
    #[test]
    fn chunked_encoding_equals_the_message(revision in 0..1_u64 << 53, effects in vec(effect(), 1..5), base64 in any::<bool>()) {
        let (text, _) = text_of(revision, &effects, base64);
        let commit = commit_of(revision, &effects);
        prop_assert_eq!(data(&text).as_bytes(), commit.to_json(Database::ZERO, base64));
        prop_assert_eq!(text.lines().count(), 4, "each field is one line");
        prop_assert_eq!(WatchCommit::from_json(data(&text).as_bytes()).unwrap(), commit);
    }
}

#[test]
fn position_and_lagged_events_are_encoded() {
    let mut text = Vec::new();
    write_position("quiet", Revision(57), &mut text);
    write_lagged(WatchLagged { revision: Revision(57), oldest: Revision(90) }, &mut text);
    let expected = ": quiet\nid: 57\n\nevent: lagged\ndata: {\"revision\":57,\"oldest\":90}\n\n";
    assert_eq!(String::from_utf8(text).unwrap(), expected);

    let response = head(EPOCH, Revision(57));
    let header = |name: &str| response.headers()[name].to_str().unwrap();
    assert_eq!((header("content-type"), header("cache-control")), ("text/event-stream", "no-store"));
    assert_eq!(header("kvd-store"), EPOCH.to_string());
    assert_eq!((header("kvd-revision"), header("x-accel-buffering")), ("57", "no"));
}

#[test]
fn decoding_ignores_unknown_fields_and_rejects_malformed_events() {
    let decode = |text: &str| WatchCommit::from_json(text.as_bytes());
    let newer = r#"{"revision":5,"by":"x","events":[{"op":"delete","key":"a","more":[1]}]}"#;
    let removed = WatchEvent::Removed { key: key("a"), reason: Reason::Asked };
    assert_eq!(decode(newer), Ok(WatchCommit::new(Revision(5), vec![removed])));

    let set = format!(r#"{{"op":"set","key":"a","etag":"{EPOCH}-5","size":1,"value":"1"}}"#);
    assert!(decode(&format!(r#"{{"revision":5,"events":[{set}]}}"#)).is_ok());

    let broken = [
        r#"{"op":"rename","key":"a"}"#.to_owned(),
        r#"{"op":"delete"}"#.to_owned(),
        r#"{"op":"delete","key":"a","key_b64":"YQ=="}"#.to_owned(),
        set.replace(r#","value":"1""#, ""),
        set.replace("etag", "tag"),
        r#"{"key":"a"}"#.to_owned(),
    ];
    for event in broken {
        assert!(decode(&format!(r#"{{"revision":5,"events":[{event}]}}"#)).is_err(), "{event}");
    }
}
