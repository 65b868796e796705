//! Tests which values `diff` and `mirror verify` take as equal, and a `diff` that finds no keys.

use kvd_testkit::Server;

use crate::user::User;

const STREAM: &str = concat!(
    r#""type":"stream","members":[{"id":"1-1","fields":[{"field":"f","value":"v"}]}],"state":["#,
    r#"{"record":"header","id":"1-1","max_deleted_id":"0-0","entries_added":1},"#,
    r#"{"record":"group","group":"g","id":"1-1","entries_read":1},"#,
    r#"{"record":"consumer","group":"g","consumer":"c","seen_at_ms":500},"#,
    r#"{"record":"pending","group":"g","consumer":"c","id":"1-1","delivered_at_ms":700,"delivery_count":3}]"#,
);

fn start() -> (Server, User) {
    let server = Server::start();
    let user = User::at(server.url());
    (server, user)
}

/// Writes the export `k.ndjson` of the key `k`. Each line of `records` has the other fields of one record.
fn write_export(user: &User, records: &str) {
    let lines: Vec<String> = records.lines().map(|fields| format!(r#"'{{{fields},"key":"k"}}'"#)).collect();
    let lines = lines.join(" ");
    user.ok(&format!(r#"printf '%s\n' '{{"kvd_export":2}}' {lines} '{{"end":true,"items":1}}' > k.ndjson"#));
}

fn import(user: &User, records: &str) {
    write_export(user, records);
    user.ok("kvcli import k.ndjson");
}

#[test]
fn a_file_equals_its_import_in_any_spelling() {
    let (_server, user) = start();
    for records in [
        r#""type":"zset","members":[{"value":"a","score":1}]"#,
        r#""type":"zset","members":[{"value":"a","score":"+inf"},{"score":"2.50","value":"b"},{"value":"c","score":-0}]"#,
        r#""type":"set","members":[{"value_b64":"YQ=="}]"#,
        r#""type":"hash","members":[{"field_b64":"Yg==","value":"2"},{"field":"a","value_b64":"MQ=="}]"#,
        r#""type":"stream","members":[{"id":"1-1","fields":[{"field_b64":"YQ==","value":"1"}]}]"#,
        r#""type":"list","more":true,"members":[{"value_b64":"YQ=="}]
           "type":"list","part":1,"members":[{"value":"b"}]"#,
        r#""value_b64":"YQ==""#,
        r#""change":"set","value":"b""#,
    ] {
        import(&user, records);
        assert_eq!(user.ok("kvcli diff -f k.ndjson"), "", "{records}");
    }
}

#[test]
fn each_comparison_finds_the_differences_that_it_covers() {
    let (source, source_user) = start();
    let (target, target_user) = start();
    let diff = format!("KVD_URL={} kvcli diff -f k.ndjson", source.url());
    let verify = format!("kvcli mirror verify --from {} --to {}", source.url(), target.url());

    let list = r#""type":"list","members":[{"value":"a"},{"value":"b"}]"#;
    let hash = r#""type":"hash","members":[{"field":"a","value":"bc","expires_at_ms":99000000000000}]"#;
    let string = r#""value":"v","content_type":"text/csv","expires_at_ms":99000000000000"#;
    let sorted_set = r#""type":"zset","members":[{"value":"a","score":505.28382057960044}]"#;

    for (records, from, to, diff_code) in [
        (sorted_set, "505.28382057960044", "505.2838205796005", 1),
        (list, r#""a"},{"value":"b""#, r#""b"},{"value":"a""#, 1),
        (list, "list", "set", 1),
        (hash, r#""a","value":"bc""#, r#""ab","value":"c""#, 1),
        (hash, "99", "98", 1),
        (string, "csv", "html", 0),
        (string, "99", "98", 0),
        (STREAM, r#""v""#, r#""w""#, 1),
        (STREAM, r#","entries_read":1"#, "", 0),
        (STREAM, "500", "501", 0),
        (STREAM, "700", "701", 0),
    ] {
        import(&source_user, records);
        import(&target_user, records);
        target_user.ok(&verify);

        import(&target_user, &records.replace(from, to));
        assert_eq!(target_user.run(&diff, diff_code).contains("~\tk\n"), diff_code == 1, "{from}");
        assert!(target_user.run(&verify, 5).contains("different\t0\tk\n"), "{from}");
    }
}

#[test]
fn a_record_without_a_whole_value_is_an_error() {
    let (_server, user) = start();
    for (records, message) in [
        (r#""type":"zset","members":[{"value":"a"}]"#, "line 2: a member of a zset must have `value` and `score`"),
        (r#""type":"set","more":true,"members":[{"value":"a"}]"#, "the collection `k` lacks its last line"),
        (r#""change":"delete""#, "line 2: expected the value of a key, found a change record"),
    ] {
        write_export(&user, records);
        let error = user.run("kvcli diff -f k.ndjson", 8);
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn empty_prefixes_are_equal() {
    let (_server, user) = start();
    user.ok("mkdir dev prod && touch app empty.env");

    assert!(user.ok("kvcli diff dev/ prod/").ends_with("no key begins with `dev/`\nno key begins with `prod/`\n"));
    for arguments in ["app web", "v1.0 v1.1", "'/a?' '/b[1]'", "dev/ -f empty.env"] {
        assert_eq!(user.ok(&format!("kvcli diff {arguments} -q")), "");
    }
}

#[test]
fn patterns_that_match_nothing_are_not_equal() {
    let (_server, user) = start();
    user.ok("kvcli set dev/a=1,prod/a=2 && touch empty.env");

    for arguments in ["dev/ 'prod/*'", "none/ '*/a' -q", "'dev/*' -f empty.env"] {
        assert!(user.run(&format!("kvcli diff {arguments}"), 2).contains("a prefix is not a pattern"));
    }
    assert_eq!(user.run("kvcli diff dev/ prod/", 1), "~\ta\n");

    user.ok("kvcli diff 'dev/*' 'prod/*' --yes");
    user.ok("kvcli set 'dev/*=1,prod/*=1' && kvcli diff 'dev/*' 'prod/*'");
}

#[test]
fn file_names_that_match_nothing_are_not_equal() {
    let (_server, user) = start();
    user.ok("echo A=1 | tee a.env old && echo A=2 | tee b.env new");

    for arguments in ["a.env b.env", "a.env typo.env", "absent.env ./absent.json", "app/ b.env", "old new"] {
        assert!(user.run(&format!("kvcli diff {arguments}"), 2).contains("kvcli diff PREFIX -f FILE"));
    }
    assert_eq!(user.run("kvcli import a.env --prefix new/ && kvcli diff new/ -f b.env", 1), "~\tA\n");

    user.ok("kvcli set a.env=1,b.env=1 && kvcli diff a.env b.env");
}
