//! Tests that every data command has the same result however it is sent, and that its description agrees with Valkey's.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use kvd_client::{Client, blocking};
use kvd_redis::{COMMANDS, Flags};
use kvd_testkit::{Nodes, RespConnection, RespReply, Server, resp_request};

use super::deployments::{eventually, expect, open};

/// The payload of a list with one element. The element makes the checksum consist of letters and digits.
const PAYLOAD: &str = "\x01\x01\x0532958\x09\0iwcf877V";

struct Example {
    words: Vec<String>,
    depends_on_time: bool,
    /// Whether the command is refused or differs inside a transaction or a script.
    must_run_alone: bool,
    /// Whether the command must run alone in a partitioned store.
    spans_keyspace: bool,
}

fn examples() -> Vec<Example> {
    let lines = include_str!("every_command.txt").lines();
    let requests = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));

    let parse = |line: &str| {
        let request = line.trim_start_matches(['~', '!', '?', ' ']);
        let marks = &line[..line.len() - request.len()];
        let words = request.split(' ').map(|word| word.replace('@', "{t}").replace("PAYLOAD", PAYLOAD)).collect();
        Example {
            words,
            depends_on_time: marks.contains('~'),
            must_run_alone: marks.contains('!'),
            spans_keyspace: marks.contains('?'),
        }
    };
    requests.map(parse).collect()
}

/// The ways to send a command.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Direct,
    Pipelined,
    Transaction,
    /// A transaction that contains a script, and therefore runs as a job.
    Job,
    Script,
}

/// Returns the requests that send `example` in this way. The last one gets the reply.
fn requests(example: &Example, way: Way, is_partitioned: bool) -> Vec<Vec<&str>> {
    let words: Vec<&str> = example.words.iter().map(String::as_str).collect();

    match way {
        _ if example.must_run_alone || example.spans_keyspace && is_partitioned => vec![words],
        Way::Direct | Way::Pipelined => vec![words],
        Way::Transaction => vec![vec!["MULTI"], words, vec!["EXEC"]],
        Way::Job => vec![vec!["MULTI"], words, vec!["EVAL", "return 1", "1", "{t}s"], vec!["EXEC"]],
        Way::Script => vec![[vec!["EVAL", "return redis.call(unpack(ARGV))", "1", "{t}s"], words].concat()],
    }
}

/// The replies to all examples, and the keyspace notifications, hits and misses that they have caused.
struct Results {
    replies: Vec<String>,
    notifications: Vec<String>,
    lookups: [u64; 2],
}

/// Returns the server's counts of hits and misses.
fn lookups(client: &mut RespConnection) -> [u64; 2] {
    let RespReply::Bulk(info) = client.command(&["INFO", "stats"]) else { panic!("expected a string") };
    let info = String::from_utf8(info.to_vec()).unwrap();

    let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap();
    ["keyspace_hits:", "keyspace_misses:"].map(field)
}

/// Returns the counts of hits and misses of one member of a cluster.
fn member_lookups(member: &Server) -> [u64; 2] {
    let stats = blocking::Client::new(Client::new(&member.url()).unwrap()).unwrap().stats().unwrap();
    [stats.hits, stats.misses]
}

fn run_examples(server: &Server, way: Way, is_partitioned: bool) -> Results {
    let examples = examples();
    let mut client = open(server);
    let mut subscriber = open(server);
    subscriber.run_line("PSUBSCRIBE __keyspace@0__:{t}*");
    let [hits_before, misses_before] = lookups(&mut client);

    if way == Way::Pipelined {
        client.send(&examples.iter().flat_map(|example| resp_request(&example.words)).collect::<Vec<_>>());
    }

    let mut replies = Vec::new();
    for example in &examples {
        let requests = requests(example, way, is_partitioned);
        if way != Way::Pipelined {
            client.send(&requests.iter().flat_map(|request| resp_request(request)).collect::<Vec<_>>());
        }

        let mut received: Vec<_> = requests.iter().map(|_| client.read()).collect();
        let reply = match received.pop().unwrap() {
            RespReply::Array(mut replies) if requests.len() > 1 => replies.remove(0),
            reply => reply,
        };
        let request = example.words.join(" ");
        assert!(!matches!(reply, RespReply::Error(_)), "{way:?}: {request}: {reply}");
        replies.push(if example.depends_on_time { request } else { format!("{request}: {reply}") });
    }

    expect(&mut client, "SET {t}end 1; DEL {t}end", &["OK", "(integer) 1"]);
    let messages = std::iter::repeat_with(|| subscriber.read().to_string());
    let notifications = messages.take_while(|message| !message.contains("{t}end")).collect();
    let [hits, misses] = lookups(&mut client);
    Results { replies, notifications, lookups: [hits - hits_before, misses - misses_before] }
}

fn enable_notifications(server: &Server) {
    eventually(|| open(server).run_line("SADD ready 1").starts_with("(integer)"));
    expect(&mut open(server), "DEL ready; CONFIG SET notify-keyspace-events KA", &["(integer) 1", "OK"]);
}

#[test]
fn every_data_command_has_an_example() {
    let examples = examples();
    let has_example = |name: &str| {
        let is_named =
            |example: &Example| name.split('|').zip(&example.words).all(|(part, word)| word.eq_ignore_ascii_case(part));
        examples.iter().any(is_named)
    };

    // Scripts and functions have their own tests, and a partitioned store has no SWAPDB.
    let exceptions = "eval_ro evalsha_ro fcall_ro function|delete function|flush function|load function|restore swapdb";
    let data_commands = COMMANDS.iter().filter(|spec| spec.flags.has(Flags::READ) || spec.flags.has(Flags::WRITE));
    let missing: Vec<_> = data_commands.map(|spec| spec.name).filter(|name| !has_example(name)).collect();
    assert_eq!(missing.join(" "), exceptions);
}

#[test]
fn every_data_command_has_the_same_result_in_every_way_and_mode() {
    let standalone = Server::start();
    let cluster = Nodes::unpartitioned(2);
    let partitions = Nodes::start(2, 2);
    let modes = [("standalone", &standalone), ("cluster", &cluster[1]), ("partitions", &partitions[1])];
    for (_, server) in modes {
        enable_notifications(server);
    }

    let expected = run_examples(&standalone, Way::Direct, false);
    for (mode, server) in modes {
        for way in [Way::Direct, Way::Pipelined, Way::Transaction, Way::Job, Way::Script] {
            // INFO has the leader's counts. A follower counts the reads that it serves itself.
            let own_lookups = || if mode == "cluster" { member_lookups(server) } else { [0, 0] };
            let before = own_lookups();
            let results = run_examples(server, way, mode == "partitions");
            let after = own_lookups();
            let lookups = [0, 1].map(|kind| results.lookups[kind] + after[kind] - before[kind]);

            for (reply, expected) in results.replies.iter().zip(&expected.replies) {
                assert_eq!(reply, expected, "{mode}, {way:?}");
            }
            for (index, expected) in expected.notifications.iter().enumerate() {
                assert_eq!(results.notifications.get(index), Some(expected), "{mode}, {way:?}, notification {index}");
            }
            assert_eq!(results.notifications.len(), expected.notifications.len(), "{mode}, {way:?}");
            assert_eq!(lookups, expected.lookups, "{mode}, {way:?}");
        }
    }
}

/// A Valkey server, which is killed when this is dropped.
pub(super) struct Valkey(Child);

impl Valkey {
    pub(super) fn start() -> (Valkey, RespConnection) {
        let program = std::env::var("VALKEY_SERVER").expect("set VALKEY_SERVER, or run make test-commands");
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();

        let mut command = Command::new(program);
        command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string(), "--save", ""]);
        let mut valkey = Valkey(command.stdout(Stdio::piped()).spawn().unwrap());

        let mut log = BufReader::new(valkey.0.stdout.as_mut().unwrap()).lines();
        assert!(log.any(|line| line.unwrap().contains("Ready to accept connections")), "Valkey has not started");
        (valkey, RespConnection::open(address))
    }
}

impl Drop for Valkey {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Returns the arity and the flags of a command, or `None` if the server does not have it.
fn arity_and_flags(connection: &mut RespConnection, name: &str) -> Option<String> {
    let RespReply::Array(commands) = connection.command(&["COMMAND", "INFO", name]) else {
        panic!("expected an array")
    };
    let RespReply::Array(info) = &commands[0] else { return None };
    Some(format!("{} {}", info[1], info[2]))
}

#[test]
#[ignore = "needs Valkey: make test-commands"]
fn flags_and_keys_agree_with_valkey() {
    let (_valkey, mut valkey) = Valkey::start();
    let server = Server::start();
    let mut kvd = open(&server);

    let mut only_in_kvd = BTreeSet::new();
    for spec in COMMANDS {
        match arity_and_flags(&mut valkey, spec.name) {
            Some(expected) => assert_eq!(arity_and_flags(&mut kvd, spec.name), Some(expected), "{}", spec.name),
            None => drop(only_in_kvd.insert(spec.name.to_uppercase())),
        }
    }
    assert_eq!(Vec::from_iter(&only_in_kvd), ["DELEX", "DIGEST"]);

    let others = [
        "EVAL s 2 a b c",
        "EVALSHA_RO s 1 a",
        "EVAL s 0",
        "FCALL f 2 a b c",
        "WATCH a b",
        "SPUBLISH c m",
        "SSUBSCRIBE c",
        "GET",
        "GEORADIUS a 1 1 1 m STORE b STOREDIST c",
    ];
    let requests = examples().into_iter().map(|example| example.words.join(" ")).chain(others.map(str::to_owned));
    for request in requests.filter(|request| !only_in_kvd.contains(request.split(' ').next().unwrap())) {
        let line = format!("COMMAND GETKEYS {request}");
        assert_eq!(kvd.run_line(&line), valkey.run_line(&line), "{request}");
    }
}

/// Returns the section and the name of each field of INFO.
fn info_fields(connection: &mut RespConnection) -> BTreeSet<String> {
    let RespReply::Bulk(text) = connection.command(&["INFO", "everything"]) else { panic!("expected a string") };

    let mut fields = BTreeSet::new();
    for section in str::from_utf8(&text).unwrap().split("# ").skip(1) {
        let (title, lines) = section.split_once("\r\n").unwrap();
        let names = lines.lines().filter_map(|line| line.split_once(':'));
        fields.extend(names.map(|(name, _)| format!("{title} {name}")));
    }
    fields
}

#[test]
#[ignore = "needs Valkey: make test-commands"]
fn info_fields_agree_with_valkey() {
    let (_valkey, mut valkey) = Valkey::start();
    let server = Server::start_with(&["--in-memory"]);

    let in_valkey = info_fields(&mut valkey);
    let in_kvd = info_fields(&mut open(&server));
    let only_in_kvd = in_kvd.difference(&in_valkey).filter(|field| !field.contains("stats "));
    assert_eq!(Vec::from_iter(only_in_kvd), ["Server kvd_version", "Server redis_mode"]);
}
