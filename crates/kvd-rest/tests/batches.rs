//! Tests batch bodies in JSON and CBOR. Valid items must be decoded exactly, and one invalid item rejects the entire
//! body with a JSON pointer to the error.

use bytes::Bytes;
use http::Method;
use kvd_rest::body::Format::{self, Cbor, Json};
use kvd_rest::body::encode_request;
use kvd_rest::problem::Problem;
use kvd_rest::request::{RequestKind, parse};
use kvd_types::{Command, Condition, ContentType, Delete, Key, Limits, OnFailure, Revision, Set, Transaction, Ttl};

use crate::support::{batch, etag, expect_problem, headers, key, status_and_code, with_request};

fn command(line: &str, format: Format, body: &[u8]) -> Command<'static> {
    batch(line, format, body).unwrap_or_else(|problem| panic!("{line} {}: {problem:?}", body.escape_ascii())).0
}

fn set(name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Set<'static> {
    let value = Bytes::copy_from_slice(value.as_ref());
    Set::new(key(name), value)
}

fn get(names: &[&[u8]], require_all: bool) -> Command<'static> {
    Command::MultiGet { keys: names.iter().map(key).collect(), require_all }
}

#[test]
fn documented_json_bodies_are_parsed() {
    let body = br#"{"items":[
        {"key":"a","value":"1","content_type":"text/plain"},
        {"key_b64":"AAE=","value_b64":"//8=","if":{"etag":"e1b2c3d4-42"}},
        {"key":"lock","value":"me","if":{"absent":true}}]}"#;
    let sets = vec![
        Set { content_type: Some(ContentType::new(b"text/plain").unwrap()), ..set("a", "1") },
        Set { condition: Condition::AnyOf(vec![etag(42)]), ..set([0, 1], [0xff, 0xff]) },
        Set { condition: Condition::Absent, ..set("lock", "me") },
    ];
    assert_eq!(command("POST /v1/mset", Json, body), Command::MultiSet { sets });

    assert_eq!(command("POST /v1/mget", Json, br#"{"keys":["a","b"]}"#), get(&[b"a", b"b"], false));
    let body = br#"{"items":[{"key":"a"},{"key_b64":"AAE="}],"require_all":true}"#;
    assert_eq!(command("POST /v1/mget", Json, body), get(&[b"a", &[0, 1]], true));

    let body = br#"{"require_all":false,"items":[{"key":"a","if":{"revision":41}},{"key":"a"}]}"#;
    let deletes = vec![
        Delete { key: key("a"), condition: Condition::Revision(Revision(41)) },
        Delete { key: key("a"), condition: Condition::Always },
    ];
    assert_eq!(command("POST /v1/mdelete", Json, body), Command::MultiDelete { deletes, require_all: false });
}

#[test]
fn cbor_bodies_are_parsed() {
    // {"items": [{"key": h'61', "value": h'ff00', "if": {"exists": true}}]}
    let body = b"\xa1\x65items\x81\xa3\x63key\x41a\x65value\x42\xff\x00\x62if\xa1\x66exists\xf5";
    let sets = vec![Set { condition: Condition::Exists, ..set("a", b"\xff\x00") }];
    assert_eq!(command("POST /v1/mset", Cbor, body), Command::MultiSet { sets });

    // {"keys": [h'00ff', "text"], "require_all": true}
    let body = b"\xa2\x64keys\x82\x42\x00\xff\x64text\x6brequire_all\xf5";
    assert_eq!(command("POST /v1/mget", Cbor, body), get(&[b"\x00\xff", b"text"], true));

    // {"items": [{"key_b64": "AAE="}]}
    let body = b"\xa1\x65items\x81\xa1\x67key_b64\x64AAE=";
    assert_eq!(command("POST /v1/mget", Cbor, body), get(&[&[0, 1]], false));
}

#[test]
fn base64_is_read_in_both_alphabets_with_and_without_padding() {
    for text in ["+/8=", "+/8", "-_8=", "-_8"] {
        let body = format!(r#"{{"items":[{{"key_b64":"{text}"}}]}}"#);
        assert_eq!(command("POST /v1/mget", Json, body.as_bytes()), get(&[&[0xfb, 0xff]], false), "{text}");
    }

    assert_eq!(command("POST /v1/mget", Json, br#"{"items":[{"key_b64":""}]}"#), get(&[b""], false));
}

#[test]
fn every_item_condition_is_parsed() {
    let table = [
        (r#"{"etag":"e1b2c3d4-42"}"#, Condition::AnyOf(vec![etag(42)])),
        (r#"{"revision":0}"#, Condition::Revision(Revision(0))),
        (r#"{"absent":true}"#, Condition::Absent),
        (r#"{"exists":true}"#, Condition::Exists),
        (r#"{"value":""}"#, Condition::Value(Bytes::new())),
        (r#"{"value_b64":"/w=="}"#, Condition::Value(Bytes::from_static(b"\xff"))),
    ];

    for (text, condition) in table {
        let body = format!(r#"{{"items":[{{"key":"a","value":"1","if":{text}}}]}}"#);
        let sets = vec![Set { condition: condition.clone(), ..set("a", "1") }];
        assert_eq!(command("POST /v1/mset", Json, body.as_bytes()), Command::MultiSet { sets }, "{text}");

        let body = format!(r#"{{"items":[{{"key":"a","if":{text}}}]}}"#);
        let deletes = vec![Delete { key: key("a"), condition }];
        let expected = Command::MultiDelete { deletes, require_all: false };
        assert_eq!(command("POST /v1/mdelete", Json, body.as_bytes()), expected, "{text}");
    }
}

#[test]
fn keys_are_borrowed_from_the_body_and_values_are_not() {
    let body = br#"{"items":[{"key":"plain","value":"v"},{"key":"\u0061","value":"v"}]}"#;
    with_request("POST /v1/mset", &[], |request| {
        let mut request = request.unwrap();
        let RequestKind::Batch(batch) = request.operation else { panic!() };
        let Command::MultiSet { sets } = batch.command(body, &mut request.response_builder).unwrap() else { panic!() };
        let inside = |bytes: &[u8]| body.as_ptr_range().contains(&bytes.as_ptr());
        assert!(inside(sets[0].key.as_bytes()), "a key is borrowed without allocating");
        assert!(!inside(sets[1].key.as_bytes()));
        assert!(!inside(&sets[0].value), "a value must not keep the body in memory");
    });
}

/// Returns the status, code, JSON pointer and problem for a body that must be rejected.
fn refused(line: &str, format: Format, body: &[u8]) -> (u16, String, String, Problem) {
    match batch(line, format, body) {
        Ok((command, _)) => panic!("{line} {} was accepted as {command:?}", body.escape_ascii()),
        Err(problem) => {
            let pointer = problem.errors().first().and_then(|error| error.pointer.clone()).unwrap_or_default();
            (problem.status().as_u16(), problem.code().to_owned(), pointer, problem)
        }
    }
}

#[test]
fn invalid_item_is_rejected_with_a_pointer() {
    let table = [
        ("mset", r#"{"items":[{"key":"a","value":"1"},{"value":"2"}]}"#, "#/items/1"),
        ("mset", r#"{"items":[{"key":"a","key_b64":"YQ==","value":"1"}]}"#, "#/items/0"),
        ("mset", r#"{"items":[{"key":"a"}]}"#, "#/items/0"),
        ("mset", r#"{"items":[{"key":"a","value":"1","value_b64":"MQ=="}]}"#, "#/items/0"),
        ("mset", r#"{"items":[{"key_b64":"YQ!","value":"1"}]}"#, "#/items/0/key_b64"),
        ("mset", r#"{"items":[{"key_b64":"YR==","value":"1"}]}"#, "#/items/0/key_b64"),
        ("mset", r#"{"items":[{"key":"a","value_b64":"+_8="}]}"#, "#/items/0/value_b64"),
        ("mset", r#"{"items":[{"key":7,"value":"1"}]}"#, "#/items/0/key"),
        ("mset", r#"{"items":[{"key":null,"key_b64":"YQ==","value":"1"}]}"#, "#/items/0/key"),
        ("mset", r#"{"items":[{"key":"a","value":1}]}"#, "#/items/0/value"),
        ("mset", r#"{"items":[{"key":"a","value":null}]}"#, "#/items/0/value"),
        ("mset", r#"{"items":[{"key":"a","value":["1"]}]}"#, "#/items/0/value"),
        ("mset", r#"{"items":[{"key":"a","value":"1","if":null}]}"#, "#/items/0/if"),
        ("mset", r#"{"items":[{"key":"a","value":"1","if":{}}]}"#, "#/items/0/if"),
        ("mset", r#"{"items":[{"key":"a","value":"1","if":{"absent":false}}]}"#, "#/items/0/if/absent"),
        ("mset", r#"{"items":[{"key":"a","value":"1","if":{"etag":"W/\"e1b2c3d4-42\""}}]}"#, "#/items/0/if/etag"),
        ("mset", r#"{"items":[{"key":"a","value":"1","if":{"revision":-1}}]}"#, "#/items/0/if/revision"),
        ("mset", r#"{"items":[{"key":"a","value":"1","if":{"revision":1.5}}]}"#, "#/items/0/if/revision"),
        ("mset", r#"{"items":[{"key":"a","value":"1","if":{"absent":true,"revision":1}}]}"#, "#/items/0/if"),
        ("mset", r#"{"items":[{"key":"a","value":"1","if":{"value":"","value_b64":""}}]}"#, "#/items/0/if"),
        ("mset", r#"{"items":[{"key":"a","value":"1","if":{"modified":1}}]}"#, "#/items/0/if/modified"),
        ("mset", r#"{"items":[{"key":"a","value":"1","content_type":"a\nb"}]}"#, "#/items/0/content_type"),
        ("mset", r#"{"items":[{"key":"a","value":"1","Value":"1"}]}"#, "#/items/0/Value"),
        ("mset", r#"{"items":[{"key":"a","value":"1","a/b~c d":"1"}]}"#, "#/items/0/a~1b~0c%20d"),
        ("mset", r#"{"items":[{"key":"a","value":"1","value":"1"}]}"#, "#/items/0"),
        ("mset", r#"{"items":["a"]}"#, "#/items/0"),
        ("mset", r#"{"items":{"key":"a","value":"1"}}"#, "#/items"),
        ("mset", r#"{"items":null}"#, "#/items"),
        ("mset", r#"{"items":[],"items":[]}"#, "#"),
        ("mset", r#"{"keys":["a"]}"#, "#/keys"),
        ("mset", r#"{"items":[],"require_all":true}"#, "#/require_all"),
        ("mset", r#"{"itmes":[]}"#, "#/itmes"),
        ("mset", "{}", "#"),
        ("mset", "[]", "#"),
        ("mset", "null", "#"),
        ("mset", "\"a\"", "#"),
        ("mget", "{}", "#"),
        ("mget", r#"{"keys":["a"],"items":[{"key":"a"}]}"#, "#"),
        ("mget", r#"{"keys":["a",5]}"#, "#/keys/1"),
        ("mget", r#"{"keys":"a"}"#, "#/keys"),
        ("mget", r#"{"keys":["a"],"require_all":1}"#, "#/require_all"),
        ("mget", r#"{"items":[{"key":"a","value":"1"}]}"#, "#/items/0/value"),
        ("mget", r#"{"items":[{"key":"a","if":{"absent":true}}]}"#, "#/items/0/if"),
        ("mdelete", r#"{"items":[{"key":"a","value":"1"}]}"#, "#/items/0/value"),
        ("mdelete", r#"{"items":[{}]}"#, "#/items/0"),
    ];

    for (route, body, pointer) in table {
        let (status, code, actual_pointer, problem) = refused(&format!("POST /v1/{route}"), Json, body.as_bytes());
        assert_eq!(
            (status, code.as_str(), actual_pointer.as_str()),
            (422, "invalid-item", pointer),
            "{route} {body} {problem:?}"
        );
    }
}

#[test]
fn an_item_has_its_own_time_to_live() {
    for (ttl, expected) in [
        ("", Ttl::Default),
        (r#","ttl":"none""#, Ttl::None),
        (r#","ttl":"keep""#, Ttl::Keep),
        (r#","ttl":"1500ms""#, Ttl::Ms(1_500)),
        (r#","ttl":"36500d""#, Ttl::Ms(36_500 * 86_400_000)),
    ] {
        let body = format!(r#"{{"items":[{{"key":"a","value":"1"{ttl}}}]}}"#);
        let sets = vec![Set { ttl: expected, ..set("a", "1") }];
        assert_eq!(command("POST /v1/mset", Json, body.as_bytes()), Command::MultiSet { sets }, "{ttl}");
    }

    for ttl in
        ["30", "null", "{\"a\":[]}", "\"30\"", "\"0s\"", "\"-1s\"", "\"1.5s\"", "\"s\"", "\"1h30m\"", "\"36501d\""]
    {
        let body = format!(r#"{{"items":[{{"key":"a","value":"1","ttl":{ttl}}}]}}"#);
        let (status, code, pointer, _) = refused("POST /v1/mset", Json, body.as_bytes());
        assert_eq!((status, code.as_str(), pointer.as_str()), (422, "invalid-item", "#/items/0/ttl"), "{ttl}");
    }
}

#[test]
fn invalid_json_is_a_malformed_body() {
    let table: &[&[u8]] = &[
        b"",
        b" ",
        b"{",
        b"{\"items\":[",
        b"{\"items\":[{\"key\":\"a\",\"value\":\"1\"}]} x",
        b"{\"items\":[]}{}",
        b"{\"items\":[,]}",
        b"{'items':[]}",
        b"{\"items\":[{\"key\":\"\xff\",\"value\":\"1\"}]}",
        b"{\"items\":[{\"key\":\"\\ud800\",\"value\":\"1\"}]}",
        b"{\"items\":[{\"key\":\"a\nb\",\"value\":\"1\"}]}",
        b"\xa1\x65items\x80",
        b"items=a",
    ];

    for body in table {
        let (status, code, _, problem) = refused("POST /v1/mset", Json, body);
        assert_eq!((status, code.as_str()), (400, "malformed-body"), "{}", body.escape_ascii());
        assert!(problem.detail().starts_with("the body is not application/json: "), "{}", problem.detail());
    }

    let deep = [b"{\"items\":".repeat(200), b"[".repeat(100_000)].concat();
    assert_eq!(refused("POST /v1/mset", Json, &deep).0, 422, "rejected at the first unexpected nesting level");
}

#[test]
fn json_byte_order_mark_is_ignored() {
    let plain = command("POST /v1/mget", Json, b"{\"keys\":[\"a\"]}");
    assert_eq!(command("POST /v1/mget", Json, b"\xef\xbb\xbf{\"keys\":[\"a\"]}"), plain);
}

#[test]
fn cbor_self_describe_tag_is_accepted() {
    assert_eq!(command("POST /v1/mget", Cbor, b"\xd9\xd9\xf7\xa1\x64keys\x81\x41a"), get(&[b"a"], false));
    let (status, code, ..) = refused("POST /v1/mget", Cbor, b"\xd9\xd9\xf7");
    assert_eq!((status, &*code), (400, "malformed-body"));
}

#[test]
fn malformed_or_indefinite_cbor_is_rejected() {
    let table: &[(&str, &[u8])] = &[
        ("nothing", b""),
        ("a map that lacks its value", b"\xa1\x65items"),
        ("a truncated string", b"\xa1\x65ite"),
        ("trailing data", b"\xa1\x65items\x80\x00"),
        ("an array of indefinite length", b"\xa1\x65items\x9f\xff"),
        ("a map of indefinite length", b"\xbf\x65items\x80\xff"),
        ("a chunked key", b"\xa1\x64keys\x81\x5f\x41a\xff"),
        ("a chunked field name", b"\xa1\x7f\x65items\xff\x80"),
        ("a break", b"\xff"),
        ("a field name with invalid UTF-8", b"\xa1\x65item\xff\x80"),
        ("nine levels", b"\xa1\x65items\x81\x81\x81\x81\x81\x81\x81\x81\x00"),
        ("an array that declares 2^64-1 items", b"\xa1\x65items\x9b\xff\xff\xff\xff\xff\xff\xff\xff"),
        ("a byte string that declares 2^63 bytes", b"\xa1\x64keys\x81\x5b\x80\x00\x00\x00\x00\x00\x00\x00"),
        ("a reserved length", b"\x1c"),
        ("JSON", b"{\"items\":[]}"),
        ("a tag without content", b"\xc1"),
    ];

    for (what, body) in table {
        let (status, code, _, problem) = refused("POST /v1/mget", Cbor, body);
        assert_eq!((status, code.as_str()), (400, "malformed-body"), "{what}: {problem:?}");
        assert!(problem.detail().starts_with("the body is not application/cbor: "), "{}", problem.detail());
    }

    let deep = [b"\x81".repeat(1_000_000), b"\x00".to_vec()].concat();
    assert_eq!(refused("POST /v1/mget", Cbor, &deep).1, "malformed-body");
}

#[test]
fn cbor_with_wrong_schema_is_rejected_with_a_pointer() {
    let table: &[(&str, &str, &[u8], &str)] = &[
        ("no map", "mget", b"\x80", "#"),
        ("null", "mget", b"\xf6", "#"),
        ("an empty map", "mget", b"\xa0", "#"),
        ("a field twice", "mget", b"\xa2\x64keys\x80\x64keys\x80", "#"),
        ("an unknown field", "mget", b"\xa1\x61x\x80", "#/x"),
        ("a number for a name", "mget", b"\xa1\x01\x80", "#"),
        ("a number for a key", "mget", b"\xa1\x64keys\x82\x41a\x07", "#/keys/1"),
        ("a tagged key", "mget", b"\xa1\x64keys\x81\xc2\x41a", "#/keys/0"),
        ("null for a key", "mget", b"\xa1\x65items\x81\xa1\x63key\xf6", "#/items/0/key"),
        ("text for a value", "mset", b"\xa1\x65items\x81\xa2\x63key\x41a\x65value\x61v", "#/items/0/value"),
        ("bytes for base64", "mget", b"\xa1\x65items\x81\xa1\x67key_b64\x44YQ==", "#/items/0/key_b64"),
        ("an item's field twice", "mget", b"\xa1\x65items\x81\xa2\x63key\x41a\x63key\x41b", "#/items/0"),
        ("eight levels", "mget", b"\xa1\x65items\x81\x81\x81\x81\x81\x81\x81\x00", "#/items/0"),
    ];

    for (what, route, body, pointer) in table {
        let (status, code, actual_pointer, problem) = refused(&format!("POST /v1/{route}"), Cbor, body);
        assert_eq!(
            (status, code.as_str(), actual_pointer.as_str()),
            (422, "invalid-item", *pointer),
            "{what}: {problem:?}"
        );
    }

    // {"items": [{"key": h'61', "value": h'', "ttl": 5}]}
    let body = b"\xa1\x65items\x81\xa3\x63key\x41a\x65value\x40\x63ttl\x05";
    let (status, code, pointer, _) = refused("POST /v1/mset", Cbor, body);
    assert_eq!((status, code.as_str(), pointer.as_str()), (422, "invalid-item", "#/items/0/ttl"));
}

#[test]
fn item_limit_is_enforced_while_parsing() {
    let limits = Limits { batch_items_max: 3, ..Limits::DEFAULT };
    let decode = |target: &str, format: Format, body: &[u8]| {
        let uri = target.parse().unwrap();
        let headers = headers(&[("content-type", format.content_type())]);
        let mut request = parse(&Method::POST, &uri, &headers, &limits).unwrap();
        let RequestKind::Batch(batch) = request.operation else { panic!() };
        batch.command(body, &mut request.response_builder).map(drop)
    };

    assert_eq!(decode("/v1/mget", Json, br#"{"keys":["a","b","c"]}"#), Ok(()));

    // Parsing stops at the fourth item, so the garbage after it is never read.
    let bodies: [(&str, Format, &[u8]); 4] = [
        ("/v1/mget", Json, br#"{"keys":["a","b","c","d",garbage"#),
        ("/v1/mget", Json, br#"{"items":[{"key":"a"},{"key":"b"},{"key":"c"},{"key":"d"},garbage"#),
        ("/v1/mset", Json, br#"{"items":[{},{},{},{},garbage"#),
        ("/v1/mdelete", Cbor, b"\xa1\x64keys\x84\x41a\x41b\x41c\x41d"),
    ];
    for (target, format, body) in bodies {
        let problem = decode(target, format, body).unwrap_err();
        assert_eq!(status_and_code(&problem), (413, "limit-exceeded"), "{target}");
        let limit = problem.limit().unwrap();
        assert_eq!((limit.name.as_ref(), limit.max, limit.actual), ("batch_items_max", 3, None));
    }
}

#[test]
fn oversized_key_exceeds_the_key_limit() {
    let body = format!(r#"{{"items":[{{"key":"a"}},{{"key":"{}"}}]}}"#, "k".repeat(65_537));
    let (status, code, pointer, problem) = refused("POST /v1/mget", Json, body.as_bytes());
    assert_eq!((status, code.as_str(), pointer.as_str()), (413, "limit-exceeded", "#/items/1"));
    let limit = problem.limit().unwrap();
    assert_eq!((limit.name.as_ref(), limit.max, limit.actual), ("key_bytes_max", 65_536, Some(65_537)));
}

#[test]
fn error_quotes_only_a_short_part_of_the_input() {
    let body = format!(r#"{{"{}":1}}"#, "x".repeat(100_000));
    let (_, code, pointer, problem) = refused("POST /v1/mget", Json, body.as_bytes());
    assert_eq!((code.as_str(), pointer.as_str()), ("invalid-item", "#"));
    assert!(problem.respond("r").body().len() < 1000);
}

#[test]
fn body_must_have_a_supported_content_type() {
    let json = br#"{"keys":["a"]}"#;
    let accepted = [
        None,
        Some("application/json"),
        Some("Application/JSON; charset=utf-8"),
        Some("application/json;charset=\"UTF-8\""),
    ];
    for content_type in accepted {
        let lines: Vec<_> = content_type.into_iter().map(|value| ("content-type", value)).collect();
        with_request("POST /v1/mget", &lines, |request| {
            let mut request = request.unwrap();
            let RequestKind::Batch(batch) = request.operation else { panic!() };
            assert!(batch.command(json, &mut request.response_builder).is_ok(), "{content_type:?}");
        });
    }

    let refused = [
        "",
        "text/plain",
        "application/x-www-form-urlencoded",
        "multipart/form-data; boundary=x",
        "application/json; charset=latin1",
        "application/jsonp",
        "application/*",
        "json",
    ];
    for content_type in refused {
        let problem = expect_problem("POST /v1/mset", &[("content-type", content_type)]);
        assert_eq!(status_and_code(&problem), (415, "unsupported-media-type"), "{content_type}");
        assert!(
            problem.detail().contains(&format!("`{content_type}`")),
            "the received content type is missing from \
             {}",
            problem.detail()
        );
    }

    for line in ["POST /v1/mget", "PUT /v1/keys/a", "POST /v1/tx"] {
        let problem = expect_problem(line, &[("content-encoding", "gzip")]);
        assert_eq!(status_and_code(&problem), (415, "unsupported-media-type"), "{line}");
    }

    let twice = [("content-type", "application/json"), ("content-type", "application/cbor")];
    assert_eq!(status_and_code(&expect_problem("POST /v1/mset", &twice)), (400, "bad-header"));
}

#[test]
fn empty_batch_is_passed_to_the_store() {
    assert_eq!(command("POST /v1/mget", Json, br#"{"keys":[]}"#), get(&[], false));
    assert_eq!(command("POST /v1/mset", Json, br#"{"items":[]}"#), Command::MultiSet { sets: vec![] });
    assert_eq!(
        command("POST /v1/mget", Json, br#"{"keys":[""]}"#),
        Command::MultiGet { keys: vec![Key::empty()], require_all: false }
    );
}

#[test]
fn only_command_in_borrows_short_values_from_the_body() {
    let sets = vec![set("short", "v".repeat((16 << 10) - 1)), set("large", "v".repeat(16 << 10))];
    for format in [Json, Cbor] {
        let body = Bytes::from(encode_request(&Command::MultiSet { sets: sets.clone() }, format).unwrap().body);
        with_request("POST /v1/mset", &[("content-type", format.content_type())], |request| {
            let mut request = request.unwrap();
            let RequestKind::Batch(batch) = request.operation else { panic!("expected a batch") };
            let lie_in_body = |command| {
                let Ok(Command::MultiSet { sets: decoded }) = command else { panic!("expected a multi-set") };
                assert_eq!(decoded, sets);
                decoded.iter().map(|set| body.as_ptr_range().contains(&set.value.as_ptr())).collect::<Vec<_>>()
            };

            assert_eq!(lie_in_body(batch.command_in(&body, &mut request.response_builder, |_| Ok(()))), [true, false]);
            assert_eq!(lie_in_body(batch.command(&body, &mut request.response_builder)), [false, false]);
        });
    }
}

#[test]
fn transaction_keeps_neither_copies_of_short_values_nor_its_parse_buffer() {
    let sets = [set("empty", ""), set("short", "v".repeat((16 << 10) - 1)), set("large", "v".repeat(16 << 10))];
    let commands = sets.clone().map(Command::Set).to_vec();
    let sent =
        Transaction { checks: Vec::new(), commands, otherwise: None, on_failure: OnFailure::Abort, encoder: None };

    for format in [Json, Cbor] {
        let body = Bytes::from(encode_request(&Command::Transaction(sent.clone()), format).unwrap().body);
        with_request("POST /v1/txn", &[("content-type", format.content_type())], |request| {
            let mut request = request.unwrap();
            let RequestKind::Batch(batch) = request.operation else { panic!("expected a batch") };
            let lie_in_body = |command| {
                let Ok(Command::Transaction(decoded)) = command else { panic!("expected a transaction") };
                assert_eq!(decoded, sent);
                assert!(decoded.commands.capacity() < 2 * sets.len());

                let is_in_body = |command: &Command<'_>| match command {
                    Command::Set(set) => body.as_ptr_range().contains(&set.value.as_ptr()),
                    other => panic!("expected a set, found {other:?}"),
                };
                decoded.commands[1..].iter().map(is_in_body).collect::<Vec<_>>()
            };

            assert_eq!(lie_in_body(batch.command_in(&body, &mut request.response_builder, |_| Ok(()))), [true, false]);
            assert_eq!(lie_in_body(batch.command(&body, &mut request.response_builder)), [false, false]);
        });
    }
}
