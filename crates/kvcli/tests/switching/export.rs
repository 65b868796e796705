//! Tests `kvcli export --format resp`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::thread;

use kvd_testkit::{Flavor, Nodes, RedisServer, RespConnection, RespReply, Server, resp_request};

use crate::user::User;

const EXPORT_ALL: &str = "kvcli export --db all --format resp";

/// An expiry time in the year 2100, in Unix milliseconds.
const FUTURE_MS: u64 = 4_102_444_800_123;

/// The number of members that takes three records in an export.
const MANY: u64 = 2_100;

/// The commands that create the small keys. `FUTURE` stands for [`FUTURE_MS`].
const SMALL_KEYS: &str = r#"
    SET text "two\r\nlines" PXAT FUTURE
    SET "" ""
    SET "\xff\x00\r\n" "\x00\xfe*1\r\n"
    SETBIT paged 3000000 1
    SETRANGE paged 70000 middle
    PFADD sparse a b c
    GEOADD places 13.361389 38.115556 Palermo 15.087269 37.502669 Catania
    ZADD scores -inf low inf high 0.1 tenth 5e-324 tiny 1.7976931348623157e308 huge 9007199254740993 odd 0 "\xff"
    HSET hash plain 1 "\xff" "\xfe" "" "" expiring 2
    HPEXPIREAT hash FUTURE FIELDS 2 expiring "\xff"
    SADD integers 3 1 2
    SADD set "" "\xff" a
    RPUSH list b a b "" "\xff"
    PEXPIREAT list FUTURE

    XGROUP CREATE never-used g 0 MKSTREAM
    XGROUP DESTROY never-used g
    XADD emptied 5-5 f v
    XDEL emptied 5-5
    PEXPIREAT emptied FUTURE
    XADD last-id 18446744073709551615-18446744073709551615 f v

    XADD jobs 1-1 f 1 f 2
    XADD jobs 2-1 "\xff" "\xfe"
    XADD jobs 3-1 f 3
    XADD jobs 4-1 f 4
    XADD jobs 5-1 f 5
    XGROUP CREATE jobs "\xff" 0
    XGROUP CREATE jobs kvcli-export 0
    XGROUP CREATE jobs unread 3-1
    XGROUP CREATECONSUMER jobs unread idle
    XREADGROUP GROUP "\xff" "\xfe" COUNT 2 STREAMS jobs >
    XREADGROUP GROUP "\xff" second STREAMS jobs >
    XREADGROUP GROUP kvcli-export first COUNT 4 STREAMS jobs >
    XCLAIM jobs kvcli-export other 0 2-1 TIME 1700000000000 RETRYCOUNT 7
    XACK jobs kvcli-export 4-1
    XTRIM jobs MINID 2
    XDEL jobs 3-1 5-1

    XADD only-pending 1-1 f v
    XGROUP CREATE only-pending g 0
    XREADGROUP GROUP g c STREAMS only-pending >
    XTRIM only-pending MAXLEN 0

    SELECT 15
    SET text other
    SELECT 3
    SADD list other
"#;

#[track_caller]
fn run(connection: &mut RespConnection, line: &str) {
    let reply = connection.run_line(line);
    assert!(!reply.starts_with("(error)"), "{line:.100}: {reply}");
}

/// Joins the arguments for the members 1 to [`MANY`].
fn many(arguments: impl Fn(u64) -> String) -> String {
    (1..=MANY).map(arguments).collect::<Vec<_>>().join(" ")
}

/// Writes keys of every type to the databases 0, 3 and 15.
fn fill(server: &Server) {
    let mut connection = RespConnection::open(server.resp_address());
    for line in SMALL_KEYS.replace("FUTURE", &FUTURE_MS.to_string()).lines().filter(|line| !line.is_empty()) {
        run(&mut connection, line);
    }

    let members = many(|number| format!("m{number}"));
    let score = |number: u64| f64::from_bits(number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 2);
    for line in [
        format!("SET large {}", "0123456789".repeat(30_000)),
        format!("PFADD dense {members} {}", many(|number| number.to_string())),
        format!("SADD large-set {members}"),
        format!("RPUSH large-list {members}"),
        format!("ZADD large-scores {}", many(|number| format!("{:e} m{number}", score(number)))),
        format!("HSET large-hash {}", many(|number| format!("m{number} {number}"))),
        format!("HPEXPIREAT large-hash {} FIELDS 3 m1 m1500 m2100", FUTURE_MS - 1),
        format!("PEXPIREAT large-hash {FUTURE_MS}"),
    ] {
        run(&mut connection, &line);
    }

    // The pending entries of each group take several records, and the messages need a temporary file.
    let add = "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], n .. '-0', 'f', string.rep('x', 600) .. n) end";
    for line in [
        format!("EVAL \"{add}\" 1 events {MANY}"),
        "XGROUP CREATE events a 0".to_owned(),
        "XGROUP CREATE events b 0".to_owned(),
        "XREADGROUP GROUP a first COUNT 700 STREAMS events >".to_owned(),
        "XREADGROUP GROUP a second COUNT 700 STREAMS events >".to_owned(),
        "XREADGROUP GROUP b first COUNT 1100 STREAMS events >".to_owned(),
        "XTRIM events MINID 50".to_owned(),
        "XDEL events 1000-0 1001-0 2100-0".to_owned(),
        format!("PEXPIREAT events {FUTURE_MS}"),
    ] {
        run(&mut connection, &line);
    }
}

#[track_caller]
fn elements(reply: RespReply) -> Vec<RespReply> {
    let RespReply::Array(elements) = reply else { panic!("expected an array, found {reply}") };
    elements
}

#[track_caller]
fn bulk(reply: &RespReply) -> &[u8] {
    let RespReply::Bulk(bytes) = reply else { panic!("expected a string, found {reply}") };
    bytes
}

/// The fields of XINFO STREAM FULL to compare. The others describe a server's data structures, or consumers' idle times.
const STREAM_FIELDS: [&str; 13] = [
    "length",
    "last-generated-id",
    "max-deleted-entry-id",
    "entries-added",
    "recorded-first-entry-id",
    "entries",
    "groups",
    "name",
    "last-delivered-id",
    "entries-read",
    "pel-count",
    "pending",
    "consumers",
];

/// Lists the fields of a stream, a group or a consumer from the reply to XINFO STREAM FULL.
fn describe_stream(info: RespReply, facts: &mut Vec<String>) {
    for pair in elements(info).chunks(2) {
        let name = String::from_utf8_lossy(bulk(&pair[0]));
        match (&*name, pair[1].clone()) {
            (name, _) if !STREAM_FIELDS.contains(&name) => {}
            ("groups" | "consumers", children) => {
                for child in elements(children) {
                    describe_stream(child, facts);
                }
            }
            (_, RespReply::Array(items)) => facts.extend(items.iter().map(|item| format!("{name} {item}"))),
            (_, value) => facts.push(format!("{name} {value}")),
        }
    }
}

/// Lists a key's type, expiry time and contents in a form that does not depend on the server.
fn describe(connection: &mut RespConnection, key: &[u8]) -> Vec<String> {
    let mut query = |before: &str, after: &[&[u8]]| {
        let mut arguments: Vec<&[u8]> = before.split(' ').map(str::as_bytes).collect();
        arguments.push(key);
        arguments.extend(after);
        connection.command(&arguments)
    };

    let kind = query("TYPE", &[]).to_string();
    let mut facts = Vec::new();
    match kind.as_str() {
        "string" => facts.push(query("GET", &[]).to_string()),
        "list" => facts.extend(elements(query("LRANGE", &[b"0", b"-1"])).iter().map(RespReply::to_string)),
        "set" => {
            facts.extend(elements(query("SMEMBERS", &[])).iter().map(RespReply::to_string));
            facts.sort();
        }
        "zset" => {
            for pair in elements(query("ZRANGE", &[b"0", b"-1", b"WITHSCORES"])).chunks(2) {
                let score: f64 = String::from_utf8_lossy(bulk(&pair[1])).parse().unwrap();
                facts.push(format!("{} {score:e}", pair[0]));
            }
        }
        "hash" => {
            let pairs = elements(query("HGETALL", &[]));
            let count = (pairs.len() / 2).to_string();
            let mut fields = vec![b"FIELDS", count.as_bytes()];
            fields.extend(pairs.iter().step_by(2).map(bulk));

            for (pair, expiry) in pairs.chunks(2).zip(elements(query("HPEXPIRETIME", &fields))) {
                facts.push(format!("{} {} {expiry}", pair[0], pair[1]));
            }
            facts.sort();
        }
        "stream" => describe_stream(query("XINFO STREAM", &[b"FULL", b"COUNT", b"0"]), &mut facts),
        _ => panic!("unknown type {kind}"),
    }

    facts.push(format!("{kind} that expires at {}", query("PEXPIRETIME", &[])));
    facts
}

/// The description of each key, by `DATABASE:KEY`.
type Contents = BTreeMap<String, Vec<String>>;

fn contents(address: SocketAddr) -> Contents {
    let mut connection = RespConnection::open(address);
    let mut contents = Contents::new();
    for database in 0..16 {
        run(&mut connection, &format!("SELECT {database}"));
        for key in elements(connection.command(&["KEYS", "*"])) {
            contents.insert(format!("{database}:{}", bulk(&key).escape_ascii()), describe(&mut connection, bulk(&key)));
        }
    }
    contents
}

#[track_caller]
fn assert_same(actual: &Contents, expected: &Contents) {
    assert_eq!(Vec::from_iter(actual.keys()), Vec::from_iter(expected.keys()));
    for (key, expected_facts) in expected {
        for (actual_fact, expected_fact) in actual[key].iter().zip(expected_facts) {
            assert_eq!(actual_fact, expected_fact, "{key}");
        }
        assert_eq!(actual[key].len(), expected_facts.len(), "{key}");
    }
}

/// Returns the shell command that loads its standard input into `server`.
fn pipe_into(flavor: Flavor, server: &RedisServer) -> String {
    let address = server.address();
    format!("{} -h {} -p {} --pipe", flavor.client_program().display(), address.ip(), address.port())
}

/// Returns what a shell command writes to standard output, which may be binary.
#[track_caller]
fn output_of(user: &User, line: &str) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("output");
    user.ok(&format!("{line} > {}", path.display()));
    std::fs::read(path).unwrap()
}

/// Sends commands to a server as `redis-cli --pipe` does, and checks that none fails.
fn load(address: SocketAddr, commands: &[u8]) {
    let mut connection = RespConnection::open(address);
    connection.send(commands);
    connection.send(&resp_request(&["ECHO", "end of the commands"]));

    loop {
        match connection.read() {
            RespReply::Bulk(text) if text == b"end of the commands" => return,
            RespReply::Error(error) => panic!("{error}"),
            _ => {}
        }
    }
}

/// Encodes commands whose arguments contain no spaces.
fn encode(lines: &[&str]) -> String {
    let bytes = lines.iter().flat_map(|line| resp_request(&Vec::from_iter(line.split(' ')))).collect();
    String::from_utf8(bytes).unwrap()
}

/// Runs a shell command against a mock of kvd that responds with `export`, and returns the command's output.
#[track_caller]
fn run_with_export(export: String, line: &str, code: i32) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let user = User::at(format!("http://{}", listener.local_addr().unwrap()));
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty).unwrap();
        write!(stream, "HTTP/1.1 200 OK\r\nKvd-Revision: 1\r\nContent-Length: {}\r\n\r\n{export}", export.len())
            .unwrap();
    });

    let text = user.run(line, code);
    server.join().unwrap();
    text
}

fn returns_to_redis_and_valkey(source: &Server) {
    fill(source);
    let user = User::at(source.url());
    let expected = contents(source.resp_address());
    let estimate = |connection: &mut RespConnection| {
        ["SELECT 0", "PFCOUNT sparse", "GEODIST places Palermo Catania", "SELECT 3", "PFCOUNT dense"]
            .map(|line| connection.run_line(line))
    };

    for flavor in Flavor::ALL {
        let target = RedisServer::start(flavor, "");
        run(&mut target.connect(), "RPUSH hash of-another-type");

        for flags in ["", "--unsorted"] {
            let text = user.ok(&format!("{EXPORT_ALL} {flags} | {}", pipe_into(flavor, &target)));
            assert!(text.contains("errors: 0,") && !text.contains("warning"), "{flavor:?}: {text}");
            assert_same(&contents(target.address()), &expected);
        }
        assert_eq!(estimate(&mut target.connect()), estimate(&mut RespConnection::open(source.resp_address())));
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn standalone_server_returns_to_redis_and_valkey() {
    returns_to_redis_and_valkey(&Server::start());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn partitions_return_to_redis_and_valkey() {
    returns_to_redis_and_valkey(&Nodes::start(4, 2)[1]);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn keys_and_fields_that_expire_before_they_are_loaded_stay_deleted() {
    let export = r#"{"kvd_export":2}
{"key":"string","value":"1","expires_at_ms":5}
{"key":"list","type":"list","more":true,"expires_at_ms":5,"members":[{"value":"1"}]}
{"key":"list","type":"list","part":1,"expires_at_ms":5,"members":[{"value":"2"}]}
{"key":"stream","type":"stream","more":true,"expires_at_ms":5,"members":[{"id":"1-1","fields":[{"field":"f","value":"v"}]}]}
{"key":"stream","type":"stream","part":1,"expires_at_ms":5,"members":[],"state":[{"record":"group","group":"g","id":"1-1"}]}
{"key":"hash","type":"hash","more":true,"members":[{"field":"expired","value":"1","expires_at_ms":5}]}
{"key":"hash","type":"hash","part":1,"members":[{"field":"kept","value":"2"}]}
{"end":true,"items":4}
"#;

    for flavor in Flavor::ALL {
        let target = RedisServer::start(flavor, "");
        run_with_export(
            export.to_owned(),
            &format!("kvcli export --db 0 --format resp | {}", pipe_into(flavor, &target)),
            0,
        );

        let mut connection = target.connect();
        assert_eq!(connection.run_line("KEYS *"), r#"["hash"]"#);
        assert_eq!(connection.run_line("HGETALL hash"), r#"["kept", "2"]"#);
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn failed_export_fails_the_pipeline() {
    let (_server, user) = User::with_token("--read=app:");
    let truncated = "{\"kvd_export\":1}\n{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"val";

    for flavor in Flavor::ALL {
        let target = RedisServer::start(flavor, "");
        let pipeline = format!("kvcli export --db 0 --format resp | {}", pipe_into(flavor, &target));

        for text in [user.run(&pipeline, 1), run_with_export(truncated.to_owned(), &pipeline, 1)] {
            assert!(text.contains("errors: 1,") && text.contains("the data is incomplete"), "{flavor:?}: {text}");
        }
    }
}

#[test]
fn commands_restore_every_type_in_another_kvd() {
    let source = Server::start();
    let target = Server::start();
    let user = User::at(source.url());
    fill(&source);

    let expected = contents(source.resp_address());
    assert!(
        expected["0:jobs"].iter().any(|fact| fact.starts_with(r#"pending ["3-1""#)),
        "a deleted message is pending"
    );

    let commands = output_of(&user, EXPORT_ALL);
    for _ in 0..2 {
        load(target.resp_address(), &commands);
        assert_same(&contents(target.resp_address()), &expected);
    }

    let text = user.run(&format!("TMPDIR=missing {EXPORT_ALL} > /dev/null"), 8);
    assert!(text.contains("set TMPDIR"), "{text}");
}

#[test]
fn prefix_and_database_select_the_keys() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("kvcli set app:a=1 other=2 && kvcli set --db 2 --content-type text/plain app:b=3");

    let first = ["SELECT 0", "SET app:a 1"];
    let second = ["SELECT 2", "SET app:b 3"];
    let content_types = "warning: keys written without their content type, which Redis cannot store: 1\n";
    assert_eq!(user.ok("kvcli export -q app: --format resp"), encode(&first));
    assert_eq!(user.ok("kvcli export -q --db 2 --format resp"), encode(&second) + content_types);
    assert_eq!(
        user.ok("kvcli export -q --db all app: --format resp"),
        encode(&[first, second].concat()) + content_types
    );
    assert_eq!(user.ok("kvcli export -q --db 5 --format resp"), "");
    assert!(user.ok("kvcli export --format resp").contains(&encode(&second)));

    let text = user.run("kvcli export out.resp --format resp", 1);
    assert!(text.contains("KVCLI-EXPORT-FAILED") && text.contains("use -f FILE"), "{text}");
}

#[test]
fn file_is_written_only_when_the_export_is_complete() {
    let start = "{\"kvd_export\":1}\n{\"key\":\"a\",\"value\":\"1\"}\n";
    let line = "echo old > out; kvcli export -q --db 0 --format resp -f out; echo $?; ls -A; cat out";

    let text = run_with_export(format!("{start}{{\"end\":true,\"items\":1}}\n"), line, 0);
    assert_eq!(text, format!("0\nout\n{}", encode(&["SELECT 0", "SET a 1"])));

    let text = run_with_export(start.to_owned(), line, 0);
    assert!(text.starts_with("4\nout\nold\n") && text.contains("the last record is missing"), "{text}");
}

#[test]
fn mistakes_get_advice() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok(r"printf '\377\0\0\0' | kvcli set a - && kvcli export --format resp -f data");

    for (line, code, advice) in [
        ("kvcli import data", 8, "--pipe < FILE"),
        ("kvcli import - < data", 8, "--pipe < FILE"),
        ("kvcli export -f data.resp", 2, "add --format resp"),
        ("kvcli export a --format resp --strip-prefix", 2, "only with --format env"),
        ("kvcli export --format resp > /dev/full", 8, "cannot write the output"),
    ] {
        let text = user.run(line, code);
        assert!(text.contains(advice), "{line}: {text}");
    }

    let (status, text) = user.on_terminal(EXPORT_ALL).finish();
    assert!(status.code() == Some(2) && text.contains("redis-cli --pipe"), "{text}");
}
