//! Tests collections over REST. The checks that take a server also run on a cluster's follower and with partitions.

use std::io::Cursor;
use std::time::Duration;

use kvd_client::{
    Bytes, ChangeOptions, Condition, End, ExportOptions, Format, Import, ImportMode, Key, Kind, ListOptions,
    ListValues, Member, MemberEdit, MemberOptions, ValueType, WatchEvent, WatchOptions, Watched,
};
use kvd_testkit::{EventStream, Nodes, RawResponse, Server};
use serde_json::{Value, json};

use super::support::{ask, begin, client, code, json};

const CHECKS: [fn(&Server); 8] = [
    string_operations_fail_and_change_nothing,
    members_of_every_type_are_changed,
    pages_cover_large_collections,
    plain_watches_report_every_type,
    client_watches_report_patches,
    resumed_watches_get_whole_values_for_deltas,
    exports_round_trip,
    import_modes_apply_to_whole_keys,
];

fn check_all(server: &Server) {
    for check in CHECKS {
        client(server).delete_all().unwrap();
        check(server);
    }
}

#[test]
fn collections_work_on_a_standalone_server() {
    check_all(&Server::start());
}

#[test]
fn collections_work_through_a_follower() {
    check_all(&Nodes::unpartitioned(2)[1]);
}

#[test]
fn collections_work_with_partitions() {
    check_all(&Nodes::start(4, 2)[1]);
}

fn post(server: &Server, target: &str, body: Value) -> RawResponse {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    ask(server.address(), &format!("POST /v1/{target}"), body.as_bytes())
}

fn add(server: &Server, key: &str, kind: &str, members: Value) -> Value {
    json(&post(server, &format!("add/{key}"), json!({"type": kind, "members": members})))
}

fn members(server: &Server, target: &str) -> Value {
    json(&ask(server.address(), &format!("GET /v1/members/{target}"), b""))["members"].take()
}

fn values(count: usize) -> Vec<Member> {
    (0..count).map(|number| Member::Value(format!("value {number}").into())).collect()
}

fn string_operations_fail_and_change_nothing(server: &Server) {
    let client = client(server);
    add(server, "a", "hash", json!([{"field": "name", "value": "Ada"}]));
    for (head, body) in [
        ("GET /v1/keys/a", ""),
        ("GET /v1/keys/a?db=0", ""),
        ("POST /v1/incr/a", ""),
        ("PUT /v1/keys/a?return=previous", "new"),
        ("DELETE /v1/keys/a?return=previous", ""),
        ("POST /v1/mget", r#"{"keys":["b","a"]}"#),
        ("POST /v1/txn", r#"{"ops":[{"op":"set","key":"b","value":"1"},{"op":"get","key":"a"}]}"#),
        ("POST /v1/txn", r#"{"ops":[{"op":"append","key":"a","value":"1"}]}"#),
        ("POST /v1/add/a", r#"{"type":"set","members":[{"value":"1"}]}"#),
        ("POST /v1/pop/a", ""),
    ] {
        let response = ask(server.address(), head, body.as_bytes());
        assert_eq!((response.status, &*code(&response)), (409, "wrong-type"), "{head} {body}");
    }

    let if_empty = json!({"items": [{"key": "a", "value": "new", "if": {"value": ""}}]});
    assert!(matches!(post(server, "mset", if_empty).status, 409 | 412), "a collection is not an empty string");
    assert_eq!((client.get("b").unwrap(), members(server, "a")), (None, json!([{"field": "name", "value": "Ada"}])));

    let head = ask(server.address(), "HEAD /v1/keys/a", b"");
    assert_eq!((head.status, head.header("kvd-type"), head.header("content-length")), (200, Some("hash"), Some("7")));
    client.set("b", "text").unwrap();
    assert_eq!(code(&ask(server.address(), "GET /v1/members/b", b"")), "wrong-type");

    let options = ListOptions { values: ListValues::Full, sorted: true, ..ListOptions::default() };
    let listing = client.pages(options).next().unwrap().unwrap();
    assert_eq!(
        Vec::from_iter(listing.items.iter().map(|item| item.value_type)),
        [Some(ValueType::Hash), Some(ValueType::String)]
    );
    assert_eq!((listing.items[0].meta.as_ref().unwrap().size, &listing.items[0].value), (7, &None));

    assert!(client.expire("a", std::time::Duration::from_secs(600)).unwrap());
    assert!(client.copy("a", "{a}copy", false).unwrap().is_some());
    assert_eq!(client.rename("a", "{a}copy", false).unwrap_err().code(), Some("precondition-failed"));
    assert!(
        client.rename("a", "{a}copy", true).unwrap().is_some() && client.copy("a", "{a}copy", true).unwrap().is_none()
    );
    assert!(client.members("{a}copy", &MemberOptions::default()).unwrap().unwrap().ttl_ms.is_some());
    assert!(client.delete("{a}copy").unwrap().found);
}

fn members_of_every_type_are_changed(server: &Server) {
    let count = |target: &str, body| json(&post(server, target, body))["count"].take();
    let expiring = json!({"field_b64": "/w==", "value": "1", "expires_at_ms": 4_102_444_800_000_u64});
    let fields = json!([expiring, {"field": "b", "value": ""}]);
    assert_eq!(add(server, "h", "hash", fields.clone())["count"], 2);
    assert_eq!((members(server, "h"), members(server, "h?name_b64=_w")), (fields.clone(), json!([fields[0]])));
    assert_eq!(count("remove/h", json!({"names": ["none"], "names_b64": ["/w=="]})), 1);
    assert_eq!(add(server, "h", "hash", json!([{"field": "b", "value": "", "expires_at_ms": 1}]))["length"], 0);
    assert_eq!(ask(server.address(), "GET /v1/members/h", b"").status, 404);

    add(server, "l", "list", json!([{"value": "a"}, {"value": "b"}, {"value": "a"}, {"value": "a"}, {"value": "c"}]));
    add(server, "l?end=front", "list", json!([{"value": "y"}, {"value": "z"}]));
    assert_eq!(count("remove/l", json!({"names": ["a"]})), 3);
    assert_eq!(
        json(&post(server, "pop/l?end=back&count=2", Value::Null))["members"],
        json!([{"value": "c"}, {"value": "b"}])
    );
    assert_eq!(members(server, "l"), json!([{"value": "z"}, {"value": "y"}]));

    let scores = json!([{"value": "a", "score": "-inf"}, {"value": "b", "score": 0.5}, {"value": "c", "score": 2.0}]);
    add(server, "z", "zset", scores.clone());
    assert_eq!(json(&post(server, "pop/z?count=9", Value::Null))["members"], scores);
    assert_eq!(count("pop/z", Value::Null), 0);

    let entry = json!({"id": "5-1", "fields": [{"field": "f", "value": "v"}]});
    assert_eq!(add(server, "x", "stream", json!([entry]))["ids"], json!(["5-1"]));
    assert_eq!(members(server, "x?name=5-1"), json!([entry]));
    assert_eq!(count("remove/x", json!({"names": ["5-1"]})), 1);
    let repeated = post(server, "add/x", json!({"type": "stream", "members": [entry]}));
    assert_eq!((code(&repeated), members(server, "x")), ("invalid-operation".into(), json!([])));

    for body in [
        json!({"type": "zset", "members": [{"value": "a"}]}),
        json!({"type": "zset", "members": [{"value": "a", "score": "nan"}]}),
        json!({"type": "stream", "members": [{"fields": []}]}),
        json!({"type": "string", "members": [{"value": "a"}]}),
        json!({"type": "set", "members": []}),
    ] {
        assert_eq!(post(server, "add/bad", body.clone()).status, 422, "{body}");
    }

    let client = client(server).database(2).unwrap();
    let mut options = ChangeOptions::default();
    let added = client.add_members("s", ValueType::Set, &values(3), &options).unwrap();
    options.condition = Condition::AnyOf(vec![added.etag.unwrap()]);
    options.end = Some(End::Back);
    let popped = client.pop_members("s", 2, &options).unwrap();
    assert!(popped.length == 1 && popped.members.iter().all(|member| values(3).contains(member)));
    assert_eq!(client.remove_members("s", &["value 1"], &options).unwrap_err().code(), Some("precondition-failed"));

    client.update(|tx| tx.add_members("s", ValueType::Set, &values(3), &ChangeOptions::default())).unwrap();
    assert_eq!(client.members("s", &MemberOptions::default()).unwrap().unwrap().length, 3);
    client.delete_all().unwrap();
}

fn pages_cover_large_collections(server: &Server) {
    let large: Vec<_> = (0..8).map(|byte| Member::Value(vec![byte; 400_000].into())).collect();
    for (key, value_type, all) in
        [("l", ValueType::List, values(700)), ("s", ValueType::Set, values(700)), ("big", ValueType::Set, large)]
    {
        let client = client(server);
        let mut options = MemberOptions::default();
        let mut read = Vec::new();
        let mut pages = 0;
        client.add_members(key, value_type, &all, &ChangeOptions::default()).unwrap();
        options.limit = Some(300);

        loop {
            let page = client.members(key, &options).unwrap().unwrap();
            read.extend(page.members);
            pages += 1;
            let Some(cursor) = page.cursor else { break };
            options.cursor = cursor;
        }

        assert!(
            pages >= 3 && read.len() == all.len() && all.iter().all(|member| read.contains(member)),
            "{key}: {pages} pages"
        );
    }
}

fn plain_watches_report_every_type(server: &Server) {
    let mut streams = ["", "&types=all&ids=timeline"]
        .map(|query| EventStream::open(server.address(), &format!("/v1/watch?prefix=%7Bp%7D{query}"), ""));

    for (kind, members) in [
        ("hash", json!({"a": "1"})),
        ("set", json!(["a"])),
        ("list", json!(["a"])),
        ("zset", json!({"a": 1})),
        ("stream", json!({"a": "1"})),
    ] {
        let key = format!("%7Bp%7D{kind}");
        assert_eq!(post(server, &format!("add/{key}"), json!({"type": kind, "members": members})).status, 200);
        assert_eq!(ask(server.address(), &format!("PUT /v1/ttl/{key}?ttl=1h"), b"").status, 204);

        for is_new in [true, false] {
            let [plain, explicit] = streams.each_mut().map(EventStream::next_event);
            assert_eq!((&plain.ids, &plain.data), (&explicit.ids, &explicit.data));
            assert!(plain.ids.unwrap().contains('.'), "the ID has a timeline");

            let commit: Value = serde_json::from_str(&plain.data.unwrap()).unwrap();
            let event = &commit["events"][0];
            assert_eq!((&event["op"], &event["type"]), (&json!("patch"), &json!(kind)), "{commit}");
            assert_eq!(event["base"].is_null(), is_new, "{commit}");
        }
    }
}

fn client_watches_report_patches(server: &Server) {
    let client = client(server);
    let always = ChangeOptions::default();
    let created = client.add_members("{w}l", ValueType::List, &values(5_000), &always).unwrap().etag.unwrap();
    client.pop_members("{w}l", 1, &always).unwrap();
    client.set("{w}s", "text").unwrap();
    let options = WatchOptions { prefix: b"{w}".to_vec(), from: Some(created.revision) };

    let events = client.watch(options).take(3).map(|watched| match watched.unwrap() {
        Watched::Commit(commit) => commit.events,
        lagged => panic!("{lagged:?}"),
    });
    let events: Vec<_> = events.flatten().collect();
    let [WatchEvent::Patched(first), WatchEvent::Patched(second), WatchEvent::Set { .. }] = &events[..] else {
        panic!("{events:?}")
    };
    assert_eq!(first.key, Key::new(&b"{w}l"[..]).unwrap());
    assert_eq!((first.base, first.etag, first.edits.len()), (None, created, 5_001));
    assert_eq!(first.edits[4_999], MemberEdit::Insert { rank: 4_999, value: "value 4999".into() });
    assert_eq!((second.base, second.value_type), (Some(created.revision), ValueType::List));
    assert_eq!(second.edits, [MemberEdit::Cut { rank: 0, count: 1 }, MemberEdit::Event("lpop".into())]);
}

fn resumed_watches_get_whole_values_for_deltas(server: &Server) {
    let client = client(server);
    let text = "x".repeat(4_000);
    client.set("{d}s", text.clone()).unwrap();
    let created = client.get("{d}s").unwrap().unwrap().meta.etag.unwrap();
    client.append("{d}s", "1").unwrap();
    client.expire("{d}s", Duration::from_secs(3_600)).unwrap();
    client.append("{d}s", "2").unwrap();
    client.delete("{d}s").unwrap();

    let mut watch = client.watch(WatchOptions { prefix: b"{d}".to_vec(), from: Some(created.revision) });
    for (end, expires) in [("", false), ("1", false), ("1", true), ("12", true)] {
        let Some(Ok(Watched::Commit(commit))) = watch.next() else { panic!("no value ends with {end:?}") };
        let [WatchEvent::Set { value, expires_at_ms, .. }] = &commit.events[..] else { panic!("{commit:?}") };
        assert_eq!(*value, format!("{text}{end}"));
        assert_eq!(expires_at_ms.is_some(), expires);
    }
}

fn export(server: &Server, format: Format) -> Vec<u8> {
    let pieces = client(server)
        .export(ExportOptions { prefix: Vec::new(), sorted: true, format, ..ExportOptions::default() })
        .unwrap();
    pieces.collect::<Result<Vec<Bytes>, _>>().unwrap().concat()
}

fn exports_round_trip(server: &Server) {
    let client = client(server);
    client.set("string", "text").unwrap();
    assert!(export(server, Format::Json).starts_with(b"{\"kvd_export\":1}"));

    let state = r#"{"record":"header","id":"9-0","max_deleted_id":"9-0","entries_added":4},"#.to_owned()
        + r#"{"record":"group","group":"g","id":"5-1","entries_read":1},"#
        + r#"{"record":"consumer","group":"g","consumer_b64":"/w==","seen_at_ms":7},"#
        + r#"{"record":"pending","group":"g","consumer_b64":"/w==","id":"5-1","delivered_at_ms":6,"delivery_count":2}"#;
    let lines = [
        concat!(
            r#"{"key":"h","type":"hash","expires_at_ms":4102444800000,"#,
            r#""members":[{"field":"a","value":"1","expires_at_ms":4102444700000}]}"#
        ),
        &format!(
            r#"{{"key":"x","type":"stream","members":[{{"id":"5-1","fields":[{{"field":"f","value":"v"}}]}}],"state":[{state}]}}"#
        ),
        // serde_json's default parser reads the first score with an error in the last bit.
        r#"{"key":"z","type":"zset","members":[{"value":"a","score":1.0715660391465826e-75},{"value":"b","score":"inf"}]}"#,
    ];

    let file = format!("{{\"kvd_export\":2}}\n{}\n{{\"end\":true,\"items\":3}}\n", lines.join("\n"));
    assert_eq!(client.import(Import::default(), Cursor::new(file)).unwrap().created, 3);
    client.add_members("l", ValueType::List, &values(2_500), &ChangeOptions::default()).unwrap();

    let text = String::from_utf8(export(server, Format::Json)).unwrap();
    assert!(text.starts_with("{\"kvd_export\":2}") && text.ends_with("\"items\":5}\n") && text.lines().count() == 9);
    for line in lines.iter() {
        assert!(text.contains(line), "{line}");
    }

    for format in [Format::Json, Format::Cbor] {
        let file = export(server, format);
        client.delete_all().unwrap();
        client.set("l", "replaced").unwrap();
        let response = client.import(Import { format, ..Import::default() }, Cursor::new(file)).unwrap();
        assert_eq!((response.items, response.created, response.replaced, response.skipped), (5, 4, 1, 0));
        assert!(export(server, Format::Json) == text.as_bytes(), "{format:?}");
    }
}

fn import_modes_apply_to_whole_keys(server: &Server) {
    let client = client(server);
    let always = ChangeOptions::default();
    for key in ["a", "b"] {
        client.add_members(key, ValueType::List, &values(2_500), &always).unwrap();
    }

    let file = String::from_utf8(export(server, Format::Json)).unwrap();
    let lengths =
        || ["a", "b"].map(|key| client.members(key, &MemberOptions::default()).unwrap().map_or(0, |page| page.length));
    let import = |mode, skip, file: &str| {
        client.delete_all().unwrap();
        client.add_members("a", ValueType::List, &values(1_000), &always).unwrap();
        client.import(Import { mode, skip, format: Format::Json }, Cursor::new(file.to_owned()))
    };

    // `a` ends with a line of the file, as it does if the server has stopped during an import.
    let refusal = import(ImportMode::Insert, 0, &file).unwrap_err();
    assert!(refusal.to_string().contains("`a` has only 1000 members"), "{refusal}");
    assert_eq!((refusal.problem().unwrap().items_done(), lengths()), (Some(0), [1_000, 0]));
    assert_eq!((import(ImportMode::Insert, 1, &file).unwrap().skipped, lengths()), (1, [1_000, 2_500]));

    client.add_members("a", ValueType::List, &values(1), &always).unwrap();
    let repeated = client.import(Import { mode: ImportMode::Insert, ..Import::default() }, Cursor::new(file.clone()));
    assert_eq!((repeated.unwrap().skipped, lengths()), (2, [1_001, 2_500]));

    assert_eq!((import(ImportMode::Replace, 0, &file).unwrap().skipped, lengths()), (1, [2_500, 0]));
    assert_eq!((import(ImportMode::Upsert, 1, &file).unwrap().skipped, lengths()), (1, [1_000, 2_500]));

    // The second line of `b` is missing.
    let damaged: String =
        file.split_inclusive('\n').enumerate().filter(|(at, _)| *at != 5).map(|(_, line)| line).collect();
    for (mode, outcome, expected) in
        [(ImportMode::Upsert, "`b` is incomplete", [2_500, 1_000]), (ImportMode::Insert, "`b` was deleted", [1_000, 0])]
    {
        let error = import(mode, u64::from(mode == ImportMode::Insert), &damaged).unwrap_err();
        let problem = error.problem().unwrap();
        assert!(problem.detail().contains(outcome), "{problem:?}");
        assert_eq!((problem.items_done(), lengths()), (Some(1), expected));
    }

    let entry = |id| json!({"id": id, "fields": [{"field": "f", "value": "v"}]});
    let late = json!({"field": "f", "value": "v", "expires_at_ms": u64::MAX});
    for (line, cause) in [
        (json!({"key": "c", "type": "stream", "members": [entry("5-0"), entry("4-0")]}), "must be greater"),
        (
            json!({"key": "c", "type": "list", "if": {"absent": true}, "more": true, "members": [{"value": "a"}]}),
            "`if`",
        ),
        (json!({"key": "c", "type": "hash", "members": [late]}), "must be at most"),
    ] {
        let file = format!("{}\n{}\n{line}\n", json!({"kvd_export": 2}), json!({"key": "b", "value": "1"}));
        let error = client
            .import(Import { mode: ImportMode::Upsert, skip: 0, format: Format::Json }, Cursor::new(file))
            .unwrap_err();
        let problem = error.problem().unwrap();
        assert!(problem.detail().starts_with("line 3: ") && problem.detail().contains(cause), "{problem:?}");
        assert_eq!((problem.code(), problem.items_done()), ("invalid-item", Some(1)));
    }
}

#[test]
fn old_versions_of_a_collection_are_read_and_restored() {
    let server = Server::start_with(&["--history", "3"]);
    let revision = add(&server, "s", "set", json!([{"value": "old"}]))["revision"].take();
    client(&server).set("s", "text").unwrap();

    assert_eq!(members(&server, &format!("s?rev={revision}")), json!([{"value": "old"}]));
    assert_eq!(code(&ask(server.address(), &format!("GET /v1/keys/s?rev={revision}"), b"")), "wrong-type");
    assert_eq!(client(&server).history("s").unwrap().unwrap().items[1].size, 3);
    assert_eq!(client(&server).history("s").unwrap().unwrap().items[1].kind, Some(Kind::Set));
    assert_eq!(json(&ask(server.address(), "GET /v1/history/s", b""))["items"][1]["type"], "set");

    assert_eq!(post(&server, "rollback/s", json!({"to_revision": revision})).status, 200);
    assert_eq!(members(&server, "s"), json!([{"value": "old"}]));
}

#[test]
fn the_limit_on_values_applies_to_the_value_of_a_member() {
    let server = Server::start_with(&["--set", "limits.value_bytes_max=100"]);
    let add = |len: usize| {
        let body = json!({"type": "hash", "members": [{"field": "f".repeat(50), "value": "v".repeat(len)}]});
        ask(server.address(), "POST /v1/add/h", body.to_string().as_bytes())
    };

    assert_eq!(add(100).status, 200);
    assert!(add(101).text().contains("value_bytes_max is 100, but this request has 101"));
}

#[test]
fn pops_in_open_transactions_choose_different_members() {
    let server = Server::start_with(&["--workers", "1"]);
    let members: Vec<_> = (0..100).map(|number| json!({"value": number.to_string()})).collect();
    ask(server.address(), "POST /v1/add/s", json!({"type": "set", "members": members}).to_string().as_bytes());

    let pop = || {
        let transaction = begin(server.address(), "read-write");
        let popped = transaction.ask("POST /v1/pop/s", b"");
        assert_eq!(popped.status, 200);
        transaction.roll_back();
        popped.body
    };
    let first = pop();

    assert!((0..20).any(|_| pop() != first));
}
