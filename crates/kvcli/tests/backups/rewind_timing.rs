//! Tests how `kvd rewind --list` groups commits by their times.
//!
//! A stall of the machine can split a deletion, so these tests measure the pauses between their commands. They repeat an
//! attempt only if it had a pause that explains a different listing.

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use kvd_testkit::{Nodes, Server};

use super::Operator;
use super::rewind::{KEEP, mark, rewind_until, run};

/// The longest pause between commits that the listing treats as one burst.
const BURST_PAUSE_MAX: Duration = Duration::from_millis(100);

/// The longest pause between commits that the listing treats as related.
const RELATED_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The number of stalled attempts after which a test fails.
const ATTEMPTS_MAX: usize = 5;

const USER_COUNT: usize = 40;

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

/// Asserts that an attempt has the expected listing. Only an attempt with a pause above `pause_max` is repeated.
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
