//! Compares the output of `kvd rewind` with exports that were taken at the time.

use std::fs;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant, SystemTime};

use kvd_testkit::{Nodes, RespConnection, Server};

use super::{Operator, add_every_type};

const KEEP: [&str; 2] = ["--set", "storage.keep_for=1h"];

/// The longest pause between commits that the listing treats as one burst.
const BURST_PAUSE_MAX: Duration = Duration::from_millis(100);

/// The longest pause between commits that the listing treats as related.
const RELATED_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The number of stalled attempts after which a test fails.
const ATTEMPTS_MAX: usize = 5;

const USER_COUNT: usize = 40;

/// Returns whether `kvd rewind` succeeded, and its standard output followed by its standard error.
fn rewind(operator: &Operator, server: &Server, line: &str) -> (bool, String) {
    let mut command = operator.launch.command("kvd");
    command.env_clear().env("KVD_CONFIG", "/dev/null").env("HOME", operator.home.path()).current_dir(&operator.home);
    let output = command.args(["rewind", "--data-dir"]).arg(server.data_dir()).args(line.split(' ')).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Repeats `kvd rewind` until its output contains `text`, because the files lag behind the responses.
#[track_caller]
fn rewind_until(operator: &Operator, server: &Server, line: &str, text: &str) -> String {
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

fn run(server: &Server, commands: &[&str]) {
    let mut connection = RespConnection::open(server.resp_address());
    for command in commands {
        let reply = connection.run_line(command);
        assert!(!reply.starts_with("(error)"), "{command}: {reply}");
    }
}

/// Returns a time after all earlier writes and before all later ones.
fn mark() -> String {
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

/// The start and end of a command. The times of its commits are in between.
type Span = Range<Instant>;

/// The listing after a deletion of all users.
#[derive(Debug)]
struct Attempt {
    /// The lines that name a target, each with the number of users that its target restores.
    lines: Vec<(String, usize)>,
    /// An upper bound for the longest pause between two commits of the deletion.
    longest_pause: Duration,
}

impl Attempt {
    /// Returns whether the line at `index` contains `text` and has a target that restores `user_count` users.
    fn has_line(&self, index: usize, text: &str, user_count: usize) -> bool {
        self.lines.get(index).is_some_and(|(line, restored)| line.contains(text) && *restored == user_count)
    }
}

/// Starts a standalone server. Its commits get the time at which they are written, so it must write before it responds.
fn start_standalone() -> Server {
    Server::start_with(&[&KEEP[..], &["--fsync", "always"]].concat())
}

fn timed(command: impl FnOnce()) -> Span {
    let start = Instant::now();
    command();
    start..Instant::now()
}

fn delete(server: &Server, keys: &[String]) -> Span {
    timed(|| run(server, &[&format!("DEL {}", keys.join(" "))]))
}

/// Returns an upper bound for the time between two consecutive commits of these commands.
fn longest_pause(spans: &[Span]) -> Duration {
    let within_commands = spans.iter().map(|span| span.end - span.start);
    let between_commands = spans.windows(2).map(|pair| pair[1].end - pair[0].start);
    within_commands.chain(between_commands).max().unwrap()
}

/// Deletes sessions while users are added, and then all users with `delete_users`. Tries every target of the listing.
fn delete_and_list(server: &Server, delete_users: impl Fn(&Operator, &[String]) -> Vec<Span>) -> Attempt {
    let operator = Operator::new();
    let users: Vec<String> = (0..USER_COUNT).map(|number| format!("app:user:{number}")).collect();
    let routine = ["MSET app:session:a 1 app:session:b 2", "DEL app:session:a app:session:b"];
    for added in users.chunks(10) {
        run(server, &routine);
        run(server, &[&format!("MSET {} old", added.join(" old "))]);
    }

    // With partitions, a target cannot separate two commits of the same millisecond.
    mark();
    run(server, &routine);
    let spans = delete_users(&operator, &users);
    run(server, &routine);

    // The files have the whole deletion once they show no user at a later time.
    run(server, &["SET app:last value"]);
    rewind_until(&operator, server, "--to-time 0s --prefix app:last -f last.ndjson", "wrote 1 key ");
    rewind_until(&operator, server, "--to-time 0s --prefix app: -f last.ndjson", "wrote 1 key ");

    let listing = rewind_until(&operator, server, "--list", "newest");
    let mut lines = Vec::new();
    for line in listing.lines() {
        let Some((_, target)) = line.split_once(", use ") else { continue };
        let export = format!("{target} --prefix app:user: -f users.ndjson");
        let output = rewind_until(&operator, server, &export, "wrote ");
        let restored = output.split(' ').nth(1).unwrap().parse().unwrap();
        lines.push((line.to_owned(), restored));
    }
    Attempt { lines, longest_pause: longest_pause(&spans) }
}

/// Asserts that an attempt has the expected listing. The listing groups commits by their times, so a stall of the
/// machine can change it. Only an attempt with a measured pause above `pause_max` is repeated.
#[track_caller]
fn assert_listing(pause_max: Duration, run_attempt: impl Fn() -> Attempt, is_expected: impl Fn(&Attempt) -> bool) {
    let mut stalled = Vec::new();
    while stalled.len() < ATTEMPTS_MAX {
        let attempt = run_attempt();
        if is_expected(&attempt) {
            return;
        }
        assert!(attempt.longest_pause > pause_max, "the listing is wrong, although nothing stalled: {attempt:#?}");

        // A short stall can split the deletion, but must not leave any of its keys without a target.
        if attempt.longest_pause <= RELATED_PAUSE_MAX {
            let restores_all = attempt.lines.iter().any(|(_, restored)| *restored == USER_COUNT);
            assert!(restores_all, "no target has all users: {attempt:#?}");
        }
        stalled.push(attempt);
    }
    panic!("every attempt stalled and had a wrong listing: {stalled:#?}");
}

#[test]
fn deletion_is_listed_by_its_own_size_and_prefix_in_every_mode() {
    let is_listed_whole = |attempt: &Attempt| {
        let whole = r#" 40 keys with prefix "app:user:" in database 0; to undo, use "#;
        (0..attempt.lines.len()).any(|index| attempt.has_line(index, whole, USER_COUNT))
    };

    for batch in [None, Some(1), Some(3)] {
        let run_on = |server: &Server| {
            delete_and_list(server, |operator, users| match batch {
                None => vec![timed(|| drop(operator.ok(&server.url(), "delete --prefix app:user: --yes")))],
                Some(batch) => users.chunks(batch).map(|keys| delete(server, keys)).collect(),
            })
        };

        assert_listing(BURST_PAUSE_MAX, || run_on(&start_standalone()), is_listed_whole);
        assert_listing(BURST_PAUSE_MAX, || run_on(&Nodes::unpartitioned_with(1, &KEEP)[0]), is_listed_whole);
        assert_listing(BURST_PAUSE_MAX, || run_on(&Nodes::start_with(8, 1, &KEEP)[0]), is_listed_whole);
    }
}

#[test]
fn deletion_that_begins_slowly_gets_a_target_with_all_its_keys() {
    let run_attempt = || {
        let server = start_standalone();
        delete_and_list(&server, |_, users| {
            let mut spans = Vec::new();
            for keys in [&users[..1], &users[1..2], &users[2..3], &users[3..]] {
                sleep(Duration::from_millis(250));
                spans.push(delete(&server, keys));
            }
            spans
        })
    };

    assert_listing(RELATED_PAUSE_MAX, run_attempt, |attempt| {
        attempt.lines.len() == 2
            && attempt.has_line(0, r#" 37 keys with prefix "app:user:" in database 0; to undo, use "#, 37)
            && attempt.has_line(1, "lacks a few keys that were deleted just before", USER_COUNT)
    });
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

    operator.ok(&server.url(), "set a=1");
    let wrote = "wrote 1 key as of revision 1 to out\n";
    assert_eq!(rewind(&operator, &server, "--to-revision 1 -f out"), (true, format!("{wrote}{reading}")));
    let replaced = format!("{wrote}{reading}replaced the existing file out\n");
    assert_eq!(rewind(&operator, &server, "--to-revision 1 -f out"), (true, replaced));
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
