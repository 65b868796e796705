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
        ("kvcli redis incrby n -5 --db 1", "-5\n"),
        ("kvcli get n --db 1", "-5"),
        ("kvcli redis -- zadd z -inf low 2 high", "2\n"),
        (r"printf 'a\tb\n' | kvcli redis -x rpush list first", "2\n"),
        ("kvcli redis lrange list 0 -1", "first\na\\tb\\n\n"),
        ("kvcli redis lrange list 0 -1 -o raw", "first\na\tb\n\n"),
        ("kvcli redis lindex list 1 -o raw", "a\tb\n"),
        ("kvcli redis lindex list 1 -o tsv", "a\\tb\\n\n"),
        ("kvcli redis smembers none", ""),
        ("kvcli redis xadd log 1-1 kind login", "1-1\n"),
        ("kvcli redis xrange log - +", "1-1\tkind\tlogin\n"),
        (r"printf '\377' | kvcli redis -x set binary", "OK\n"),
        ("kvcli redis mget binary none", "\\xff\n\n"),
        ("kvcli redis mget binary none --json", "{\"result\":[{\"base64\":\"/w==\"},null]}\n"),
        ("kvcli redis zrange z 0 -1 -o ndjson", "\"low\"\n\"high\"\n"),
        ("echo 'redis lrange list 0 0' | kvcli shell", "first\n"),
    ] {
        assert_eq!(user.ok(line), expected, "{line}");
    }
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
        ("kvcli redis zcount app:z -inf 0", 2, "put `--` before the command"),
        ("kvcli redis incr app:a --tx $(kvcli tx begin)", 2, "interactive transaction"),
        (r#"kvcli redis eval 'return {err="ERR \27[2J"}' 0"#, 2, r"ERR \x1b[2J"),
        ("kvcli redis hlen app:a", 5, "WRONGTYPE"),
        ("kvcli redis get other", 6, "NOPERM"),
    ] {
        let text = user.run(line, code);
        assert!(text.contains(message), "{line}: {text}");
    }
    assert_eq!(user.ok("kvcli get app:a"), "1");
}
