//! Compares the output of `kvd rewind` with exports that were taken at the time.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant, SystemTime};

use kvd_testkit::{Nodes, RespConnection, Server};

use super::{Operator, add_every_type};

pub(super) const KEEP: [&str; 2] = ["--set", "storage.keep_for=1h"];

/// Returns whether `kvd rewind` succeeded, and its standard output followed by its standard error.
fn rewind(operator: &Operator, server: &Server, line: &str) -> (bool, String) {
    let mut command = operator.launch.command("kvd");
    command.env_clear().env("KVD_CONFIG", "/dev/null").env("HOME", operator.home.path()).current_dir(&operator.home);
    let output = command.args(["rewind", "--data-dir"]).arg(server.data_dir()).args(line.split(' ')).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Repeats `kvd rewind` until its output contains `text`, because the files lag behind the responses.
#[track_caller]
pub(super) fn rewind_until(operator: &Operator, server: &Server, line: &str, text: &str) -> String {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let (is_ok, output) = rewind(operator, server, line);
        if output.contains(text) {
            return output;
        }
        assert!((is_ok || output.contains("try again")) && Instant::now() < deadline, "{line}: {output}");
        sleep(Duration::from_millis(100));
    }
}

pub(super) fn run(server: &Server, commands: &[&str]) {
    let mut connection = RespConnection::open(server.resp_address());
    for command in commands {
        let reply = connection.run_line(command);
        assert!(!reply.starts_with("(error)"), "{command}: {reply}");
    }
}

/// Returns a time after all earlier writes and before all later ones.
pub(super) fn mark() -> String {
    sleep(Duration::from_millis(500));
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    sleep(Duration::from_millis(500));
    time
}

fn matches_earlier_exports(server: &Server) {
    let operator = Operator::new();
    add_every_type(server);
    run(server, &["SETRANGE large 40000 end", "SAVE", "SETRANGE large 20000 middle", "SET brief value PX 1"]);
    let first = (operator.contents(&server.url()), mark());
    run(server, &["HSET hash other value", "LPOP long", "DEL set", "SAVE", "XADD stream 2-1 a b", "ZADD sorted 3 a"]);
    let second = (operator.contents(&server.url()), mark());
    run(server, &["FLUSHALL"]);

    let is_done = AtomicBool::new(false);
    scope(|scope| {
        scope.spawn(|| {
            // Relaxed: the flag guards no other data.
            for _ in (0..30).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                run(server, &["INCR a"; 20]);
                run(server, &["SAVE"]);
            }
        });

        for (expected, time) in [first, second] {
            rewind_until(&operator, server, &format!("--to-time {time} -f past.ndjson"), "wrote");
            let copy = Server::start();
            operator.ok(&copy.url(), "import --mode insert past.ndjson");
            assert_eq!(operator.contents(&copy.url()), expected);
            assert!(!fs::read_to_string(operator.path("past.ndjson")).unwrap().contains("brief"));
        }
        is_done.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
    });

    rewind_until(&operator, server, "--list", "all keys in");
    // The last write of an idle store is included, although no later log entry shows that it is committed.
    run(server, &["SET last value"]);
    rewind_until(&operator, server, "--to-time 0s --prefix last -f last.ndjson", "wrote 1 key ");
}

#[test]
fn standalone_server_is_rewound() {
    matches_earlier_exports(&Server::start_with(&KEEP));
}

#[test]
fn cluster_member_is_rewound() {
    matches_earlier_exports(&Nodes::unpartitioned_with(1, &KEEP)[0]);
}

#[test]
fn partitioned_node_is_rewound() {
    matches_earlier_exports(&Nodes::start_with(4, 1, &KEEP)[0]);
}

#[test]
fn routine_deletions_do_not_hide_a_large_deletion() {
    let operator = Operator::new();
    let server = Server::start_with(&KEEP);
    let users: Vec<String> = (1..=12).map(|number| format!("user/{number}")).collect();
    let set_users = format!("MSET {} old", users.join(" old "));
    let delete_users = format!("DEL {}", users.join(" "));

    let routine = ["MSET job/a 1 job/b 2", "DEL job/a job/b"];
    run(&server, &routine);
    run(&server, &[&set_users, &delete_users]);
    run(&server, &routine);

    let listed = rewind_until(&operator, &server, "--list", "to undo");
    let expected = r#"12 keys with prefix "user/" in database 0; to undo, use --to-revision 3"#;
    assert!(listed.contains(expected), "{listed}");
}

#[test]
fn many_routine_deletions_do_not_displace_a_larger_one() {
    let operator = Operator::new();
    let server = Server::start_with(&KEEP);
    let set_and_delete = |prefix: &str, count: usize| {
        let keys: Vec<String> = (0..count).map(|number| format!("{prefix}{number}")).collect();
        run(&server, &[&format!("MSET {} old", keys.join(" old ")), &format!("DEL {}", keys.join(" "))]);
    };

    set_and_delete("app:user:", 100);
    for _ in 0..70 {
        set_and_delete("app:session:", 10);
    }

    let listed = rewind_until(&operator, &server, "--list", "omitted    11 earlier deletions");
    assert!(
        listed.contains(r#"100 keys with prefix "app:user:" in database 0; to undo, use --to-revision 1"#),
        "{listed}"
    );
}

#[test]
fn directory_and_replaced_file_are_named_on_standard_error() {
    let operator = Operator::new();
    let server = Server::start();
    let reading = format!("reading the data directory {}\n", server.data_dir().display());
    assert!(rewind(&operator, &server, "--list").1.ends_with(&reading));

    let wrote = "wrote 0 keys as of revision 0 to out\n";
    assert_eq!(rewind(&operator, &server, "--to-revision 0 -f out"), (true, format!("{wrote}{reading}")));
    let replaced = format!("{wrote}{reading}replaced the existing file out\n");
    assert_eq!(rewind(&operator, &server, "--to-revision 0 -f out"), (true, replaced));
}

#[test]
fn uncommitted_write_is_not_replayed() {
    let operator = Operator::new();
    let nodes = Nodes::unpartitioned(2);
    run(&nodes[0], &["SET committed value"]);
    rewind_until(&operator, &nodes[1], "--to-time 0s -f follower.ndjson", "wrote 1 key ");

    nodes[1].signal(rustix::process::Signal::STOP);
    let (code, _, error) = operator.run(&nodes[0].url(), "set uncommitted=value");
    assert_ne!(code, 0, "{error}");

    let (is_ok, output) = rewind(&operator, &nodes[0], "--to-time 0s -f leader.ndjson");
    // On a slow machine, the leader can step down before it logs the write.
    assert!(output.contains(if is_ok { "wrote 1 key " } else { "not yet known to be committed" }), "{output}");
    nodes[1].signal(rustix::process::Signal::CONT);
}

#[test]
fn missing_partitions_are_named() {
    let operator = Operator::new();
    let nodes = Nodes::start(4, 1);
    nodes[0].signal(rustix::process::Signal::KILL);
    fs::rename(nodes[0].data_dir().join("partitions/2"), nodes[0].data_dir().join("moved")).unwrap();

    let (is_ok, output) = rewind(&operator, &nodes[0], "--list");
    assert!(is_ok && output.contains("only 3 of 4 partitions") && output.contains("partitions: 2\n"), "{output}");

    let (is_ok, output) = rewind(&operator, &nodes[0], "--to-revision 1 -f out");
    assert!(!is_ok && output.contains("use --to-time"), "{output}");
}

#[test]
fn retained_snapshots_are_removed_when_they_are_too_old() {
    let server = Server::start_with(&["--set", "storage.keep_for=2s"]);
    for _ in 0..5 {
        run(&server, &["INCR a", "SAVE"]);
    }

    let is_snapshot = |file: &fs::DirEntry| file.path().extension().is_some_and(|kind| kind == "snapshot");
    let deadline = Instant::now() + Duration::from_secs(60);
    while fs::read_dir(server.data_dir()).unwrap().map(Result::unwrap).filter(is_snapshot).count() != 2 {
        assert!(Instant::now() < deadline, "{}", server.log());
        sleep(Duration::from_millis(100));
    }
}

#[test]
fn keep_for_extends_the_range_and_targets_outside_it_fail() {
    for (args, is_kept) in [(&KEEP[..], true), (&[][..], false)] {
        let operator = Operator::new();
        let mut server = Server::start_with(args);
        for _ in 0..4 {
            run(&server, &["INCR a", "SAVE"]);
            // Each start begins a new segment, which lets the earlier ones be purged.
            server.stop();
            server.restart();
        }

        let (is_ok, output) = rewind(&operator, &server, "--to-revision 1 -f first");
        assert!(output.contains(if is_kept { "1 key as of revision 1" } else { "storage.keep_for" }), "{output}");
        assert_eq!((is_ok, operator.path("first").exists()), (is_kept, is_kept));

        for (line, error) in [
            ("--to-revision 999 -f out", "the files end at"),
            ("--to-time 2001-01-01T00:00:00Z -f out", "cannot go back that far"),
            ("--to-time 9000-01-01T00:00:00Z -f out", "is in the future"),
            ("--to-time yesterday -f out", "expected a time in UTC"),
            ("--to-time 1s", "--file"),
            ("--to-time 0s -f absent/out", "cannot write absent/out"),
        ] {
            let (is_ok, output) = rewind(&operator, &server, line);
            assert!(!is_ok && output.contains(error), "{line}: {output}");
        }
        assert_eq!(fs::read_dir(&operator.home).unwrap().count(), usize::from(is_kept), "no partial file is left");
    }
}
