//! Makes first guesses that fail, and runs the commands that their hints suggest.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use kvd_testkit::Server;

use crate::user::User;

/// The words that stand for the user's own in a hint, and what a user would type instead.
const PLACEHOLDERS: &[(&str, &str)] = &[
    ("KEY", "k"),
    ("NEW_KEY", "renamed"),
    ("PREFIX", "p/"),
    ("OTHER_PREFIX", "p/"),
    ("NEW_PREFIX", "q/"),
    ("PATTERN", "'c*'"),
    ("CHANNEL", "c"),
    ("COMMAND", "true"),
    ("FILE", "pairs.env"),
    ("FIELD", "f"),
    ("NAME", "f"),
    ("VALUE", "v"),
    ("SCORE", "1"),
    ("LIST", "taken"),
    ("KEY=VALUE", "k=v"),
    ("N", "$(kvcli head k --json | sed 's/.*revision.:\\([0-9]*\\).*/\\1/')"),
    ("LOCATION", "backups"),
];

fn typed(word: &str) -> &str {
    PLACEHOLDERS.iter().find(|(placeholder, _)| *placeholder == word).map_or(word, |(_, typed)| typed)
}

/// Returns the commands in backticks that start with `kvcli` or `kvd`.
fn suggestions(message: &str) -> Vec<String> {
    let quoted = message.split('`').skip(1).step_by(2);
    let commands = quoted.filter(|text| text.starts_with("kvcli ") || text.starts_with("kvd "));
    commands.map(|command| command.split(' ').map(typed).collect::<Vec<_>>().join(" ")).collect()
}

#[test]
fn the_commands_in_hints_work() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("echo A=1 > pairs.env");

    let string = "kvcli set k=1";
    let list = "kvcli add -t list k v";
    for (setup, guesses) in [
        (string, "decr k, incrby k 5, count, version, bigkeys, du, type k, move k, get k --format tsv, incr k --by 5"),
        (string, "ttl k 5m, expire k --ttl 5m, slow 5, client list, compare a b, redis client list"),
        (
            string,
            "list --prefix p/, list --values, list --count, export --prefix p/, top --prefix p/, diff --prefix p/",
        ),
        (string, "exists --prefix p/, ttl --prefix p/, rename --prefix p/ q/, set --prefix p/, config show, hotkeys"),
        ("true", "elect k, lock k true"),
        (list, "lrange k 0 1, lpush k v, rpush k v, lpop k, blpop k 0, lrem k 1 v, hdel k v"),
        ("true", "hset k f v, sadd k v, zadd k 1 v, xadd k f v, hincrby k f 1, zincrby k 1 v"),
    ] {
        for guess in guesses.split(", ") {
            user.ok(&format!("kvcli delete --all --yes && kvcli set p/1=1 && {setup}"));
            let commands = suggestions(&user.run(&format!("kvcli {guess}"), 2));

            assert!(!commands.is_empty(), "{guess}");
            for command in commands {
                user.ok(&command);
            }
        }
    }
}

/// Covers the tips that the other tests have no guess for, including any new ones.
#[test]
fn every_command_in_the_table_of_tips_works() {
    // These run until they are stopped, or need another server or a terminal. Other tests run them.
    let elsewhere = ["kvd ", "kvcli watch", "kvcli subscribe", "kvcli mirror", "kvcli login", "kvcli backup restore"];
    let source = include_str!("../src/flags/advice.rs");
    let (tips, _) = source.split_once("const READ_ONLY_COMMANDS").unwrap();
    let commands: BTreeSet<_> = suggestions(&tips.replace("COMMAND ARGUMENT", "get k")).into_iter().collect();
    assert!(commands.len() > 40, "{commands:?}");

    for command in commands.iter().filter(|command| !elsewhere.iter().any(|start| command.starts_with(start))) {
        let server = Server::start_with(&["--history", "5"]);
        let setup = match command.split(' ').nth(1).unwrap() {
            "add" | "lock" => "true",
            "incr" if command.contains("--") => "true",
            "members" if command.contains("--reverse") => "kvcli add -t zset k v 1",
            "members" | "pop" | "remove" => "kvcli add -t list k v",
            _ => "kvcli set k=1 && kvcli set k=2 && kvcli set k=3",
        };
        User::at(server.url()).ok(&format!("echo A=1 > pairs.env && kvcli set p/1=1 && {setup} && {command}"));
    }
}

#[test]
fn the_endless_commands_in_hints_work() {
    let server = Server::start();
    let user = User::at(server.url());

    for guess in
        ["psubscribe c", "subscribe --prefix c", "redis subscribe c", "monitor", "watch --prefix p/", "watch p/ echo"]
    {
        let [command] = &suggestions(&user.run(&format!("kvcli {guess}"), 2))[..] else { panic!("{guess}") };
        let command = command.replace("-- true", "-- cat");
        let feed =
            "for _ in $(seq 100); do [ -s out ] && break; kvcli set p/1=1; kvcli publish c text; sleep 0.3; done";
        user.ok(&format!("rm -f out; {command} > out & {feed}; kill $!; test -s out"));
    }
}

#[test]
fn a_typo_gets_the_intended_command() {
    let user = User::at(String::new());
    let typos = "histroy:history stat:stats watc:watch lsit:list gte:get delte:delete improt:import exprot:export hist:history \
                 exist:exists satus:status pign:ping subscibe:subscribe lokc:lock backpu:backup memebers:members expier:expire";

    for (typo, command) in typos.split(' ').filter_map(|pair| pair.split_once(':')) {
        let message = user.run(&format!("kvcli {typo}"), 2);
        assert!(
            message.lines().any(|line| line.contains("tip:") && line.contains(&format!("'{command}'"))),
            "{message}"
        );
    }
}

#[test]
fn no_redis_command_is_left_without_a_tip() {
    let user = User::at(String::new());
    let (_, table) = include_str!("../../../docs/reference/redis-commands.md").split_once("## All commands").unwrap();
    let rows = table.lines().filter(|line| line.starts_with("| `")).filter_map(|line| line.split('|').nth(2));
    let names: BTreeSet<_> =
        rows.flat_map(|row| row.split(',')).filter_map(|name| name.split_whitespace().next()).collect();
    assert!(names.len() > 200, "{names:?}");

    for name in names {
        let message = user.ok(&format!("kvcli {} --help || true", name.to_lowercase()));
        let has_tip = !suggestions(&message).is_empty() || message.contains("exists: 'subscribe'");
        assert!(has_tip || !message.starts_with("error:"), "{message}");
    }
    assert!(user.run("kvcli HLEN h", 2).contains("`kvcli redis "));
    assert!(user.run("kvcli undo k", 2).contains("`kvcli rollback "));
}

#[test]
fn an_unknown_option_is_not_suggested_as_a_value() {
    let user = User::at(String::new());

    for line in
        ["kvcli get a --weird", "kvcli list -Z", "kvcli watch p/ --weird=1", "kvd token create --zzz", "kvd check -Z"]
    {
        let message = user.run(line, 2);
        assert!(message.contains("unexpected argument") && !message.contains("as a value"), "{message}");
    }
    assert!(user.run("kvcli get -5", 2).contains("use '-- -5'"));
}

#[test]
fn a_pattern_gets_the_listing_that_finds_its_keys() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("kvcli set user:1=a,other=b");

    for pattern in ["user:*", "user:?", "*:1"] {
        let [command] = &suggestions(&user.ok(&format!("kvcli keys '{pattern}' | cat")))[..] else {
            panic!("{pattern}")
        };
        assert_eq!(user.ok(command), "user:1\n");
    }
}

#[test]
fn the_flags_of_redis_get_flags_that_start_a_server() {
    let user = User::at(String::new());
    let flags = "--maxmemory-policy allkeys-lru, --maxmemory-policy=volatile-ttl, --appendfsync everysec, --maxclients 100, \
                 --proto-max-bulk-len 1mb, --notify-keyspace-events Ex, --lua-time-limit 500, --slowlog-log-slower-than 20000, \
                 --slowlog-log-slower-than -1, --slowlog-max-len 5, --io-threads 2";

    for flag in flags.split(", ") {
        let message = user.run(&format!("kvd serve {flag}"), 2);
        let suggested = message.split('`').nth(1).expect(flag);
        let server =
            Server::start_with(&[&["--max-memory", "256MiB"], &suggested.split(' ').collect::<Vec<_>>()[..]].concat());
        User::at(server.url()).ok("kvcli ping");
    }
    assert!(user.run("kvd serve --requirepass x", 2).contains("kvd token create NAME --admin"));
}

#[test]
fn errors_about_files_name_the_cause() {
    let server = Server::start();
    let user = User::at(server.url());

    for (name, content, cause) in [
        ("a.json", r#"{"a":"1",}"#, "invalid JSON: trailing comma"),
        ("a.json", r#"{"a":"cut \\ud83d"}"#, "the value of `a` has half of a surrogate pair"),
        ("a.json", r#"// note\n{"a":"1"}"#, "remove the comment at line 1 column 1"),
        ("a.json", r#"{"a":"1"}\n# note\n"#, "remove the comment at line 2 column 1"),
        ("a.json", r#"/* note */\n{"a":"1"}"#, "remove the comment at line 1 column 1"),
        ("a.json", r#"{\n"a":"http://b", // note\n"c":"1"}"#, "remove the comment at line 2 column 17"),
        ("a.ndjson", r#"{"key":"a","value":"1"} // note"#, "remove the comment at line 1 column 25"),
        ("a.json", r#"{"a":"\\#1"}"#, "invalid JSON: invalid escape"),
        ("a.json", r#"{"items":"3 items","title":"Cart"}"#, "the property name `items` is reserved"),
        ("a.json", r#"{\n"title":"Cart",\n"Items":["a"]}"#, "the property name `Items` is reserved"),
        ("a.json", r#"{"key":"Key","title":"Cart"}"#, "the property name `key` is reserved"),
        ("a.csv", r"key,value\na,1\000\n", "a.csv: expected text, found a NUL byte"),
    ] {
        for command in ["import", "set --from"] {
            let message = user.run(&format!("printf '{content}' > {name}; kvcli {command} {name}"), 8);
            assert!(message.contains(cause), "{message}");
        }
    }
    assert_eq!(user.ok("kvcli list"), "");
}

#[test]
fn a_login_page_is_not_a_ready_server() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let user = User::at(format!("http://{}", listener.local_addr().unwrap()));
    std::thread::spawn(move || {
        for mut socket in listener.incoming().map(Result::unwrap) {
            assert!(socket.read(&mut [0; 4096]).unwrap() > 0);
            socket.write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 5\r\n\r\nLogin").unwrap();
        }
    });

    assert!(user.run("kvcli ping", 4).contains("check that the URL points to a kvd server"));
}
