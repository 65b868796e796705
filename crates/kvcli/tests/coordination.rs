//! `lock`, `watch -- COMMAND` and `subscribe` on a standalone server.
//! tests/clients/test_kvcli_jobs.py covers clusters.

use kvd_testkit::Server;

use crate::user::User;

/// A shell function that waits until a file is not empty.
const AWAIT: &str = "await() { for _ in $(seq 600); do [ -s $1 ] && return; sleep 0.05; done; exit 99; }";

fn start() -> (Server, User) {
    let server = Server::start();
    let user = User::at(server.url());
    (server, user)
}

#[test]
fn a_lock_admits_one_command_at_a_time_with_rising_revisions() {
    let (_server, user) = start();
    let critical =
        r#"sh -c 'mkdir inside && echo $KVD_LOCK_REVISION >> revisions && sleep 0.1 && rmdir inside || touch failed'"#;
    user.ok(&format!("for _ in 1 2 3 4 5; do kvcli lock job -- {critical} & done; wait; test ! -e failed"));

    let revisions: Vec<u64> = user.ok("cat revisions").lines().map(|line| line.parse().unwrap()).collect();
    assert!(revisions.len() == 5 && revisions.is_sorted_by(|earlier, later| earlier < later), "{revisions:?}");
    user.run("kvcli exists job", 1);
}

#[test]
fn a_lock_passes_on_input_output_and_status() {
    let (_server, user) = start();
    assert_eq!(user.run(r#"echo text | kvcli lock job -- sh -c 'cat; echo $KVD_LOCK_KEY; exit 7'"#, 7), "text\njob\n");
    user.run("kvcli lock job -- sh -c 'kill -TERM $$'", 143);
    assert!(user.run("kvcli lock job -- ./missing", 127).contains("cannot run `./missing`"));

    let line = "kvcli lock job -- sh -c 'trap \"exit 9\" TERM; echo 1 > started; while sleep 0.05; do :; done' &";
    user.run(&format!("{AWAIT}; {line} await started; kill $!; wait $!"), 9);
    user.run("kvcli exists job", 1);
}

#[test]
fn a_lock_is_renewed_and_never_replaces_a_key() {
    let (_server, user) = start();
    user.ok("kvcli lock job --ttl 4s -- sh -c 'sleep 5; kvcli exists job'");

    user.ok("kvcli set job=data");
    assert!(user.run("kvcli lock job --wait 200ms -- true", 5).contains("the key `job` exists and does not expire"));
    assert_eq!(user.ok("kvcli get job"), "data");
}

#[test]
fn a_lost_lock_stops_all_processes_and_leaves_the_next_holder_alone() {
    let (_server, user) = start();
    // The inner process ignores SIGTERM, and loses its parent.
    let command = r#"sh -c '(sh -c "trap \"\" TERM; echo \$\$ > pid; exec sleep 100" &); sleep 100'"#;
    let text =
        user.run(&format!("{AWAIT}; kvcli lock job --ttl 4s -- {command} & await pid; kvcli set job=next; wait $!"), 5);

    assert!(text.contains("lost the lock `job`"), "{text}");
    assert_eq!(user.ok("kvcli get job"), "next");

    // Only Linux lets kvcli adopt the orphan. Elsewhere, the killed orphan exists until the system's first process reaps it.
    if kvd_platform::IS_LINUX {
        assert!(text.contains("lost the lock `job` and stopped the command"), "{text}");
        user.run("kill -0 $(cat pid)", 1);
    } else {
        user.ok("for _ in $(seq 300); do kill -0 $(cat pid) 2>/dev/null || exit 0; sleep 0.1; done; exit 1");
    }
}

#[test]
fn a_signal_stops_the_steps_of_a_script_before_the_lock_is_released() {
    let (_server, user) = start();
    let script = r#"sh -c 'sh -c "echo \$\$ > pid; exec sleep 100" > /dev/null 2>&1; true'"#;
    user.run(&format!("{AWAIT}; kvcli lock job -- {script} & await pid; kill $!; wait $!"), 143);

    user.run("kvcli exists job", 1);
    user.run("kill $(cat pid)", 1);
}

#[test]
fn a_lock_that_has_expired_during_a_pause_is_reported() {
    let (_server, user) = start();
    // The pipe closes when the command has been killed, which must happen while kvcli is still stopped.
    let pause = "sh -c 'exec > pipe; kill -STOP $PPID; sleep 100; echo survived'";
    let text =
        user.run(&format!("mkfifo pipe; kvcli lock job --ttl 3s -- {pause} & cat pipe; kill -CONT $!; wait $!"), 5);
    assert!(text.contains("lost the lock") && !text.contains("survived"), "{text}");
    assert!(!text.contains("the store"), "{text}");
}

#[test]
fn a_command_is_stopped_if_the_server_stalls() {
    let (server, user) = start();
    let pid = server.pid();
    let line = format!(
        "kvcli lock job --ttl 3s -- sh -c 'kill -STOP {pid}; sleep 100'; status=$?; kill -CONT {pid}; exit $status"
    );

    let text = user.run(&line, 5);
    assert!(text.contains("could not be renewed in time"), "{text}");
}

#[test]
fn a_watch_merges_a_burst_and_survives_a_failed_command() {
    let (_server, user) = start();
    user.ok("kvcli set c/a=1 && kvcli set c/a=2,other=1 && kvcli add -t list --escapes 'c/new\\nline' x && kvcli delete c/a");

    let command = "sh -c '{ echo $KVD_WATCH_REVISION $KVD_WATCH_INCOMPLETE; cat; } > run; \
                   mv run run$KVD_WATCH_INCOMPLETE; false'";
    let watch = format!("kvcli watch c/ --from 1 --debounce 1s -- {command} &");
    let text = user.ok(&format!("{AWAIT}; {watch} await run0; kvcli delete --all --yes; await run1; kill $!"));

    assert!(text.contains("warning: the command has failed"), "{text}");
    assert_eq!(user.ok("cat run0 run1"), "4 0\nc/a\nc/new\\nline\n5 1\n");
}

#[test]
fn a_watch_ends_if_its_command_cannot_be_started() {
    let (_server, user) = start();
    assert!(user.run("kvcli set c/a=1; kvcli watch c/ --from 1 -- ./missing", 2).contains("cannot run `./missing`"));
}

#[test]
fn one_word_after_two_dashes_is_still_the_prefix_of_a_watch() {
    let (_server, user) = start();
    user.ok("kvcli set -k -x --value 1");
    assert_eq!(
        user.ok(&format!("{AWAIT}; kvcli watch --from 1 -- -x > out & await out; kill $!; cat out")),
        "1\tset\t-x\t1\n"
    );
}

#[test]
fn a_subscription_ends_with_its_token() {
    let (server, user) = User::with_token("--write=app/");
    let revoke =
        format!("KVD_CONFIG=$HOME/server.toml kvd token revoke app --data-dir {}", server.data_dir().display());
    user.run(&format!("{AWAIT}; timeout 60 kvcli subscribe app/a 2> log & await log; {revoke}; wait $!"), 6);
}

#[test]
fn a_subscriber_gets_notifications_and_does_not_delay_a_stop() {
    let (mut server, user) = start();
    user.ok("kvcli config set resp.notify 'E$'");
    let subscribe = "kvcli subscribe __keyevent@0__:set > out 2> log & echo $! > pid";
    user.ok(&format!("{AWAIT}; {subscribe}; await log; kvcli set a=1; await out"));

    let status = server.stop();
    assert_eq!(user.ok("kill $(cat pid); cat out"), "__keyevent@0__:set\ta\n");
    assert!(status.success(), "{}", server.log());
}
