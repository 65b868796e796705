//! Tests input and output that pause, and servers whose limits differ from the defaults.

use std::io::{self, Read as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use kvd_testkit::{Nodes, Server};

use crate::user::User;

const SHORT_BODY_TIMEOUT: &str = "--set=limits.body_idle_timeout=2s";
const SHORT_KEEP_ALIVE_TIMEOUT: &str = "--set=limits.keep_alive_timeout=2s";

/// The length of a pause, which exceeds the server's timeouts, and the position at which the data pauses.
const PAUSE: Duration = Duration::from_secs(3);
const PAUSE_AT_BYTES: u64 = 1_200_000;

/// Writes 2,000 pairs of 1 KB.
const WRITE_CSV: &str = r#"seq -f "key%g,$(printf 'v%0999d' 0)" 1000 2999 > pairs.csv"#;

/// Stores 700 KB of strings, then a list of 1.5 MB, in which an export pauses, and then another string.
const STORE_LIST: &str = r#"head -n 700 pairs.csv | kvcli import - && kvcli set z=1 &&
    kvcli redis EVAL "for i = 1, 5000 do redis.call('RPUSH', 'list', i .. string.rep('x', 300)) end return 1" 0"#;

/// Returns a shell command that prints a file with a pause.
fn with_pause(file: &str) -> String {
    interrupted_by(file, &format!("sleep {}", PAUSE.as_secs()))
}

/// Returns a shell command that prints a file, and runs `command` in the middle.
fn interrupted_by(file: &str, command: &str) -> String {
    format!("(head -c {PAUSE_AT_BYTES} {file}; {command}; tail -c +{} {file})", PAUSE_AT_BYTES + 1)
}

/// Returns a shell command that waits until the server has closed an idle connection, or exits after a minute.
///
/// A fixed pause could end just as the server closes the connection, and HTTP then loses the request.
fn wait_for_idle_timeout(server: &Server) -> String {
    let is_closing = format!("grep -q 'was idle for' '{}'", server.log_file().display());
    format!("for _ in $(seq 600); do {is_closing} && break; sleep 0.1; done; {is_closing} || exit; sleep 1")
}

fn start(arguments: &[&str]) -> (Server, User) {
    let server = Server::start_with(arguments);
    let user = User::at(server.url());
    user.ok(WRITE_CSV);
    (server, user)
}

/// Runs the cases side by side, so that their pauses overlap.
fn for_each_at_once<T: Sync>(cases: &[T], test: impl Fn(&T) + Sync) {
    thread::scope(|scope| {
        for case in cases {
            scope.spawn(|| test(case));
        }
    });
}

#[test]
fn an_import_counts_and_skips_across_a_pause() {
    let nodes = Nodes::start_with(2, 1, &[SHORT_BODY_TIMEOUT, SHORT_KEEP_ALIVE_TIMEOUT]);
    let user = User::at(nodes[0].url());
    user.ok(&format!("{WRITE_CSV}; kvcli set key2999=old"));

    let input = interrupted_by("pairs.csv", &wait_for_idle_timeout(&nodes[0]));
    let answer = user.json(&format!("{input} | kvcli import - --skip 1500"));

    let counts = ["items", "created", "replaced", "skipped"].map(|name| answer[name].as_u64().unwrap());
    assert_eq!(counts, [2_000, 499, 1, 1_500]);
    assert!(answer.get("revisions").is_some(), "{answer}");
}

#[test]
fn an_import_can_pause_within_a_collection() {
    for_each_at_once(&["", "--format cbor"], |format| {
        let (_server, user) = start(&[SHORT_BODY_TIMEOUT]);
        user.ok(&format!("{STORE_LIST} && kvcli export {format} > before && kvcli delete --all --yes"));

        let answer = user.json(&format!("{} | kvcli import - --mode insert", with_pause("before")));

        assert_eq!(answer["created"], 702);
        user.ok(&format!("kvcli export {format} | cmp - before"));
    });
}

#[test]
fn a_large_collection_is_imported_with_and_without_a_temporary_directory() {
    let (_server, user) = start(&[]);
    user.ok(
        r#"kvcli redis EVAL "for i = 1, 40 do redis.call('RPUSH', 'list', i .. string.rep('x', 1e6)) end return 1" 0"#,
    );
    user.ok("kvcli set z=1 && kvcli export --format cbor > before");

    for directory in [".", "missing"] {
        user.ok(&format!("kvcli delete --all --yes && TMPDIR={directory} kvcli import - < before"));
        user.ok("kvcli export --format cbor | cmp - before");
    }
}

#[test]
fn errors_after_a_pause_have_their_positions_in_the_whole_input() {
    let edits = ["5G; 1900s/value/other/", "$s/2000/3/", "1900d", "$s/$/\\n{\"end\":true,\"items\":1}/"];
    for_each_at_once(&edits, |edit| {
        let (_server, user) = start(&[SHORT_BODY_TIMEOUT]);
        user.ok(&format!("kvcli import pairs.csv && kvcli export | sed '{edit}' > damaged"));
        let expected = user.run("kvcli import damaged", 8).replace("damaged", "standard input");

        assert_eq!(user.run(&format!("{} | kvcli import -", with_pause("damaged")), 8), expected);
    });
}

/// Starts a proxy that pauses once in the responses of each connection, and returns its URL.
fn pausing_proxy(server: &Server) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let address = server.address();
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut server = TcpStream::connect(address).unwrap();
            let mut from_client = client.try_clone().unwrap();
            let mut to_server = server.try_clone().unwrap();
            thread::spawn(move || io::copy(&mut from_client, &mut to_server));
            thread::spawn(move || {
                io::copy(&mut (&server).take(PAUSE_AT_BYTES), &mut client)?;
                thread::sleep(PAUSE);
                io::copy(&mut server, &mut client)?;
                client.shutdown(Shutdown::Both)
            });
        }
    });
    url
}

#[test]
fn a_mirror_outlasts_a_pause_of_its_source() {
    for_each_at_once(&["kvcli import pairs.csv", STORE_LIST], |store| {
        let (source, user) = start(&[]);
        let target = Server::start_with(&[SHORT_BODY_TIMEOUT]);
        user.ok(store);

        let text = user.ok(&format!("kvcli mirror cutover --from {} --to {}", pausing_proxy(&source), target.url()));

        assert!(!text.contains("timed out"), "{text}");
        user.ok(&format!("kvcli mirror verify --from $KVD_URL --to {}", target.url()));
    });
}

#[test]
fn a_listing_continues_after_its_reader_pauses() {
    let (server, user) = start(&[SHORT_BODY_TIMEOUT, SHORT_KEEP_ALIVE_TIMEOUT]);
    user.ok("kvcli import pairs.csv");

    let lines = user.ok(&format!("kvcli get --prefix key | ({}; wc -l)", wait_for_idle_timeout(&server)));

    assert_eq!(lines.trim(), "2000");
}

#[test]
fn a_large_string_is_renamed_without_a_transfer() {
    // The server would refuse to receive the value, other than in an import.
    let (_server, user) = start(&["--set=limits.value_bytes_max=1KiB"]);
    user.ok("printf 'old,%02000000d' 0 | kvcli import - --format csv");

    assert_eq!(user.ok("kvcli rename old new && kvcli get new | wc -c").trim(), "2000000");
}

#[test]
fn commands_follow_a_raised_limit_on_items() {
    let (_server, user) = start(&["--set=limits.batch_items_max=11000"]);
    user.ok("seq 11000 > keys && sed 's/$/,v/' keys | kvcli set --from - --format csv");

    user.ok("kvcli get --keys-from keys -o ndjson > items.ndjson && kvcli set --from items.ndjson");

    assert_eq!(user.json("kvcli delete --keys-from keys")["deleted"], 11_000);
}

#[test]
fn commands_follow_a_lowered_limit_on_items() {
    let (_server, user) = start(&["--set=limits.batch_items_max=100"]);

    let text = user.run("kvcli set --from pairs.csv", 7);
    assert!(text.contains("batch_items_max is 100") && text.contains("kvcli import pairs.csv"), "{text}");
    let text = user.run("seq 20000 | kvcli delete --keys-from -", 7);
    assert!(text.contains("`split -l 100`"), "{text}");

    user.ok("kvcli import pairs.csv");
    assert_eq!(user.json("kvcli expire --prefix key 1h")["changed"], 2_000);
    assert_eq!(user.json("kvcli delete --prefix key --yes")["deleted"], 2_000);
}
