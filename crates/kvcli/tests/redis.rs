//! Tests `kvcli redis`: its arguments, its output in each format, and its exit codes.

use kvd_testkit::Server;

use crate::user::User;

#[test]
fn replies_are_printed_for_scripts() {
    let server = Server::start();
    let user = User::at(server.url());

    for (line, expected) in [
        (r#"kvcli redis set a '{"path":"C:\\temp",x=1}'"#, "OK\n"),
        ("kvcli redis get a", "{\"path\":\"C:\\\\temp\",x=1}\n"),
        ("kvcli redis --db 1 incrby n -5", "-5\n"),
        ("kvcli get n --db 1", "-5"),
        ("kvcli redis zadd z -inf low 2 high", "2\n"),
        ("kvcli redis -- rpush words grep -q --db 3", "4\n"),
        ("kvcli redis lrange words 0 -1", "grep\n-q\n--db\n3\n"),
        (r"printf 'a\tb\n' | kvcli redis -x rpush list first", "2\n"),
        ("kvcli redis -q lrange list 0 -1", "first\na\\tb\\n\n"),
        ("kvcli redis -o raw lrange list 0 -1", "first\na\tb\n\n"),
        ("kvcli redis -o raw lindex list 1", "a\tb\n"),
        ("kvcli redis -o tsv lindex list 1", "a\\tb\\n\n"),
        ("kvcli redis smembers none", ""),
        ("kvcli redis xadd log 1-1 kind login", "1-1\n"),
        ("kvcli redis xrange log - +", "1-1\tkind\tlogin\n"),
        (r"printf '\377' | kvcli redis -x set binary", "OK\n"),
        ("kvcli redis -q mget binary none", "\\xff\n\n"),
        ("kvcli redis --json mget binary none", "{\"result\":[{\"base64\":\"/w==\"},null]}\n"),
        ("kvcli redis -o ndjson zrange z 0 -1", "\"low\"\n\"high\"\n"),
        ("echo 'redis lrange list 0 0' | kvcli shell", "first\n"),
    ] {
        assert_eq!(user.ok(line), expected, "{line}");
    }
    assert!(user.ok("kvcli redis lrange list 0 -1").contains("use -o raw"));
}

#[test]
fn a_terminal_shows_numbered_and_escaped_elements() {
    let server = Server::start();
    let user = User::at(server.url());
    let script = r#"return {"a\27[2J", {7, {}, false}, {err="ERR inner"}}"#;

    let line = format!("kvcli redis eval '{script}' 0; kvcli redis ping; kvcli redis get none");
    let (status, text) = user.on_terminal(&line).finish();
    let expected =
        [r#"1) "a\x1b[2J""#, "2) 1) 7", "   2) (empty array)", "   3) (nil)", "3) (error) ERR inner", "PONG", "(nil)"];
    assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    assert_eq!(status.code(), Some(1));
}

#[test]
fn errors_have_the_exit_codes_of_the_other_commands() {
    let (_server, user) = User::with_token("--write=app:");
    user.ok("kvcli redis set app:a 1");
    assert_eq!(user.run("kvcli redis get app:none", 1), "");

    for (line, code, message) in [
        ("kvcli redis rename app:none app:b", 1, "no such key"),
        ("kvcli redis", 2, "COMMAND"),
        ("kvcli redis nonsense", 2, "unknown command"),
        ("kvcli redis subscribe app:news", 2, "use a Redis client"),
        ("kvcli redis select 1", 2, "kvcli redis --db N"),
        ("kvcli redis multi", 2, "kvcli txn"),
        ("kvcli redis --tx $(kvcli tx begin) incr app:a", 2, "interactive transaction"),
        (r#"kvcli redis eval 'return {err="ERR \27[2J"}' 0"#, 2, r"ERR \x1b[2J"),
        ("kvcli redis hlen app:a", 5, "WRONGTYPE"),
        ("kvcli redis get other", 6, "NOPERM"),
    ] {
        let text = user.run(line, code);
        assert!(text.contains(message), "{line}: {text}");
    }
    assert_eq!(user.ok("kvcli get app:a"), "1");
}

#[test]
fn standard_input_can_replace_any_argument() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("kvcli set a=new,b=old && kvcli redis -o raw dump a > a.dump");

    for (line, expected) in [
        ("kvcli redis -X PAYLOAD restore b 0 PAYLOAD replace < a.dump && kvcli get b", "OK\nnew"),
        ("printf input | kvcli redis -X rpush rpush list rpush rpush", "2\n"),
        // After the command's name, the option is data.
        ("kvcli redis -- rpush list -X", "3\n"),
        ("kvcli redis lrange list 0 -1", "input\nrpush\n-X\n"),
    ] {
        assert_eq!(user.ok(line), expected, "{line}");
    }
    assert!(user.run("kvcli redis -X DATA set a data", 2).contains("expected the argument `DATA`"));
}
