//! Signals, job control and the terminal for the commands of `lock` and `watch`. The tests need `setsid` and /proc.
#![cfg(target_os = "linux")]

use kvd_testkit::{Server, TerminalSession};

use crate::user::User;

const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";
const PROMPT: &str = "prompt>";

/// The two ways to run a command.
const RUNNERS: [&str; 2] = ["kvcli lock job --", "kvcli watch c/ --from 1 --debounce 1ms --"];

const SCRIPTS: [(&str, &str); 9] = [
    ("await", r#"for _ in $(seq 1200); do eval "$1" > /dev/null 2>&1 && exit; sleep 0.05; done; exit 99"#),
    // Prints the state of the process in the file `pid`: S for sleeping, T for stopped, and Z once it has ended.
    ("state", "cut -d ' ' -f 3 /proc/$(cat pid)/stat 2> /dev/null || echo Z"),
    ("work", "echo $PPID > parent; echo $$ > pid; echo working; exec sleep 100"),
    ("ask", "echo asking; read answer < /dev/tty; echo got $answer"),
    ("ask-and-work", "./ask; exec ./work"),
    (
        "give-up",
        "trap 'exit 9' INT; echo $PPID > parent; echo $$ > pid; echo working; while [ -e pid ]; do sleep 0.05; done",
    ),
    // Handles SIGHUP, and has a worker that does not.
    ("reload", "trap 'touch reloaded' HUP; ./linger & wait"),
    // Logs each signal, and keeps running until the file `done` exists.
    (
        "linger",
        r#"for name in TERM INT; do trap "echo $name >> log" $name; done; echo $$ > pid
           until [ -e done ] || [ ! -e pid ]; do sleep 0.05; done; echo finished >> log"#,
    ),
    // Leaves a file if it runs at all after a suspension.
    ("witness", r#"trap "echo > ran" CONT TERM; sleep 100 & echo $$ > pid; echo working; wait"#),
];

fn start() -> (Server, User) {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("kvcli set c/a=1");
    for (name, script) in SCRIPTS {
        user.ok(&format!("cat > {name} <<'END'\n#!/bin/sh\n{script}\nEND\nchmod +x {name}"));
    }
    (server, user)
}

/// Types `line` into an interactive bash that has a controlling terminal.
fn type_into_bash(user: &User, line: &str) -> TerminalSession {
    let mut terminal = user.on_terminal(&format!("PS1='{PROMPT}' exec setsid --ctty bash --norc --noediting -i"));
    enter(&mut terminal, line);
    terminal
}

fn enter(terminal: &mut TerminalSession, line: &str) {
    terminal.wait_for(PROMPT);
    terminal.type_in(&format!("{line}\n"));
}

fn answer(terminal: &mut TerminalSession) {
    terminal.wait_for("asking");
    terminal.type_in("yes\n");
    terminal.wait_for("got yes");
}

fn last_status(terminal: &mut TerminalSession) -> u8 {
    enter(terminal, "echo status'='$?");
    terminal.wait_for("status=");
    terminal.wait_for("\n").trim().parse().unwrap()
}

fn await_state(user: &User, state: char) {
    user.ok(&format!("./await '[ $(./state) = {state} ]'"));
}

#[test]
fn ctrl_c_ends_the_command_and_the_calling_script() {
    let (_server, user) = start();
    for runner in RUNNERS {
        for command in [
            "./work",
            "./give-up",
            "./give-up < /dev/null",
            "timeout 100 ./work",
            "./work < /dev/null",
            "./ask-and-work < /dev/null",
        ] {
            let line = format!("{runner} {command}; touch next");
            for line in [format!("bash -c '{line}'"), format!("for _ in 1; do {line}; done")] {
                let mut terminal = type_into_bash(&user, &line);
                if command.contains("ask") {
                    answer(&mut terminal);
                }
                terminal.wait_for("working");
                terminal.type_in(CTRL_C);

                assert_eq!(last_status(&mut terminal), 130, "{line}");
                assert_eq!(user.ok("test ! -e next && ./state"), "Z\n", "{line}");
                user.run("kvcli exists job", 1);
            }
        }
    }
}

#[test]
fn a_command_that_handles_ctrl_c_gets_it_once_and_keeps_its_status() {
    for line in ["kvcli lock job -- ./linger", "kvcli lock job -- ./linger < /dev/null"] {
        let (_server, user) = start();
        let mut terminal = type_into_bash(&user, line);
        user.ok("./await 'test -s pid'");
        terminal.type_in(CTRL_C);
        user.ok("./await 'test -s log' && kvcli exists job && touch done");

        assert_eq!(last_status(&mut terminal), 0, "{line}");
        assert_eq!(user.ok("cat log"), "INT\nfinished\n", "{line}");
    }
}

#[test]
fn sigint_from_another_process_ends_a_command_in_the_foreground() {
    let (_server, user) = start();
    for runner in RUNNERS {
        let mut terminal = type_into_bash(&user, &format!("{runner} ./work"));
        terminal.wait_for("working");
        user.ok("kill -INT $(cat parent)");

        assert_eq!(last_status(&mut terminal), 130, "{runner}");
        assert_eq!(user.ok("./state"), "Z\n", "{runner}");
    }
}

#[test]
fn a_command_and_its_caller_can_both_read_the_terminal() {
    let (_server, user) = start();
    for (line, questions) in [
        ("kvcli lock job -- ./ask", 1),
        ("kvcli lock job -- ./ask | cat", 1),
        ("text=$(kvcli lock job -- ./ask >&2)", 1),
        ("kvcli lock job -- timeout --foreground 100 ./ask | cat", 1),
        ("kvcli lock job -- kvcli lock inner -- ./ask | cat", 1),
        ("sh -c 'kvcli lock job -- ./ask; ./ask'", 2),
        // Like `top`, this command fails unless it has the terminal from the start.
        (r#"kvcli lock job -- sh -c "trap : TTIN; . ./ask""#, 1),
        (r#"sh -c 'set -m; kvcli lock job -- sh -c "trap : TTIN; . ./ask"; true'"#, 1),
        ("sh -c 'kvcli lock job -- ./await \"touch up; rm done\" & ./await \"rm up\"; ./ask; touch done; wait'", 1),
        ("kvcli lock job -- sh -c './ask >&2; echo; ./await \"rm done\"' | sh -c 'read _; ./ask; touch done'", 2),
    ] {
        let mut terminal = type_into_bash(&user, line);
        for _ in 0..questions {
            answer(&mut terminal);
        }
        assert_eq!(last_status(&mut terminal), 0, "{line}");
    }
}

#[test]
fn a_background_command_that_reads_the_terminal_waits_for_fg() {
    let (_server, user) = start();
    let mut terminal = type_into_bash(&user, "set -b; kvcli lock job --ttl 5m -- ./ask &");
    terminal.wait_for("Stopped");
    terminal.type_in("fg\nyes\n");
    terminal.wait_for("got yes");
    assert_eq!(last_status(&mut terminal), 0);
}

#[test]
fn a_suspended_command_continues_after_fg_and_bg() {
    let (_server, user) = start();
    for runner in RUNNERS {
        for line in [
            format!("{runner} timeout 100 ./work"),
            format!("bash -c '{runner} ./work; true'"),
            format!("{runner} ./work | cat"),
        ] {
            let mut terminal = type_into_bash(&user, &line);
            terminal.wait_for("working");
            for resume in ["fg", "bg"] {
                terminal.type_in(CTRL_Z);
                await_state(&user, 'T');
                enter(&mut terminal, resume);
                await_state(&user, 'S');
            }

            enter(&mut terminal, "kill %1");
            await_state(&user, 'Z');
        }
    }
}

#[test]
fn a_suspended_command_never_runs_again_after_its_lock_has_expired() {
    let (_server, user) = start();
    let command = if kvd_platform::IS_LINUX { "sh -c 'timeout 100 ./witness; true'" } else { "timeout 100 ./witness" };
    let mut terminal = type_into_bash(&user, &format!("kvcli lock job --ttl 3s -- {command}"));
    terminal.wait_for("working");
    terminal.type_in(CTRL_Z);
    assert_eq!(user.ok("kvcli lock job -- ./state 2> /dev/null"), "Z\n");

    enter(&mut terminal, "fg");
    terminal.wait_for("while kvcli was suspended");
    assert_eq!(last_status(&mut terminal), 5);
    assert_eq!(user.ok("test ! -e ran && ./state"), "Z\n");
}

#[test]
fn sigstop_pauses_a_command_on_a_terminal_and_keeps_its_lock() {
    for command in ["./linger", "timeout 100 ./linger", "./linger | cat"] {
        let (_server, user) = start();
        let mut terminal = type_into_bash(&user, &format!("kvcli lock job --ttl 3s -- {command}"));
        user.ok("./await 'test -s pid'; kill -STOP $(cat pid)");
        user.run("kvcli lock job --wait 3500ms -- true", 5);
        user.ok("kill -CONT $(cat pid); touch done");

        assert_eq!(last_status(&mut terminal), 0, "{command}");
        assert_eq!(user.ok("cat log"), "finished\n", "{command}");
    }
}

#[test]
fn a_command_that_is_continued_without_kvcli_ends_before_its_lock() {
    let group = "$(cut -d ' ' -f 5 /proc/$(cat pid)/stat)";
    let mut stops = vec![
        "kill -TSTP $(cat pid)".to_owned(),
        format!("kill -TSTP -{group}"),
        format!("kill -STOP -{group}"),
        "kill -TSTP $(cat parent)".to_owned(),
        "kill -STOP $(cat parent)".to_owned(),
    ];
    if kvd_platform::IS_LINUX {
        stops.push(format!("kill -STOP $(cat parent); kill -STOP -{group}"));
    }

    for stop in stops {
        let (_server, user) = start();
        let mut terminal = type_into_bash(&user, "kvcli lock job --ttl 3s -- ./work");
        terminal.wait_for("working");
        user.ok(&stop);
        terminal.wait_for("Stopped");

        user.ok("kill -CONT $(cat pid)");
        assert_eq!(user.ok("kvcli lock job -- ./state 2> /dev/null"), "Z\n", "{stop}");
        enter(&mut terminal, "fg");
        assert_eq!(last_status(&mut terminal), 5, "{stop}");
    }
}

#[test]
fn a_command_that_stops_itself_like_an_editor_returns_to_the_shell() {
    let (_server, user) = start();
    for stop in ["kill -STOP 0", "kill -TSTP 0", "kill -TSTP $$"] {
        let mut terminal = type_into_bash(&user, &format!("kvcli lock job --ttl 5m -- sh -c '{stop}; ./ask'"));
        terminal.wait_for("Stopped");
        enter(&mut terminal, "fg");
        answer(&mut terminal);
        assert_eq!(last_status(&mut terminal), 0, "{stop}");
    }
}

#[test]
fn ctrl_z_suspends_nested_locks_and_the_shorter_one_ends_the_command() {
    if !kvd_platform::IS_LINUX {
        return;
    }

    let (_server, user) = start();
    let mut terminal = type_into_bash(&user, "kvcli lock outer --ttl 5m -- kvcli lock job --ttl 3s -- ./ask-and-work");
    answer(&mut terminal);
    terminal.wait_for("working");
    terminal.type_in(CTRL_Z);
    terminal.wait_for("Stopped");
    assert_eq!(user.ok("kvcli lock job -- ./state 2> /dev/null"), "Z\n");

    enter(&mut terminal, "fg");
    assert_eq!(last_status(&mut terminal), 5);
}

#[test]
fn a_program_that_starts_kvcli_keeps_the_terminal() {
    for runner in RUNNERS {
        let (_server, user) = start();
        // Like Python's `subprocess`, this passes the terminal on as standard input.
        let program =
            format!(r#"{runner} ./linger < /dev/tty & ./await "test -s pid"; ./ask; touch done; kill $!; wait"#);
        let mut terminal = type_into_bash(&user, &format!("sh -c '{program}'"));
        answer(&mut terminal);
        assert_eq!(last_status(&mut terminal), 0, "{runner}");
    }
}

#[test]
fn kvcli_reports_a_command_that_it_may_not_signal() {
    // Only root can start a process of another user. Without the capability CAP_KILL, it may not signal that process.
    let lock = "setpriv --bounding-set -kill kvcli lock job --ttl 3s --";
    let (_server, user) = start();
    if !kvd_platform::IS_LINUX || user.ok("id -u") != "0\n" {
        return kvd_testkit::not_tested("a command that kvcli may not signal: requires root on Linux");
    }

    let step = "setpriv --reuid 65534 sh -c 'echo $$; exec sleep 100' > pid 2>&1";
    user.ok(&format!("cat > step <<'END'\nexec {step}\nEND"));
    for (command, event, status, message) in [
        ("sh step", "kvcli delete job", 5, "and could not stop the command"),
        ("sh -c 'sh step; true'", "kvcli delete job", 5, "and could not stop the command"),
        ("sh -c 'echo $$ > parent; sh step; true'", "kill -KILL $(cat parent)", 137, "cannot stop the processes"),
    ] {
        let text = user.run(&format!("{lock} {command} & ./await 'test -s pid'; {event}; wait $!"), status);
        user.ok("kill $(cat pid) && rm pid");
        assert!(text.contains(message) && text.contains("stop the remaining processes yourself"), "{command}: {text}");
    }
}

#[test]
fn ctrl_z_does_not_hang_a_terminal_without_a_shell() {
    let (_server, user) = start();
    let mut terminal = user.on_terminal("exec setsid --ctty kvcli lock job -- ./ask");
    terminal.wait_for("asking");
    terminal.type_in(&format!("{CTRL_Z}yes\n"));
    terminal.wait_for("got yes");
    assert!(terminal.finish().0.success());
}

#[test]
fn sigterm_reaches_a_step_once_and_kvcli_waits_for_it() {
    for runner in RUNNERS {
        for target in ["$!", "-$!"] {
            let (_server, user) = start();
            let start = format!("setsid {runner} sh -c './linger; echo end >> log' & ./await 'test -s pid'");
            let finish = "./await 'test -s log'; touch done; wait $!; echo $? >> log";
            user.ok(&format!("{start}; kill -TERM {target}; {finish}"));
            assert_eq!(user.ok("cat log"), "TERM\nfinished\n143\n", "{runner} {target}");
        }
    }
}

#[test]
fn the_lock_is_renewed_while_an_interrupted_step_cleans_up() {
    let (_server, user) = start();
    let start = "kvcli lock job --ttl 3s -- sh -c './linger; true' & ./await 'test -s pid'";
    user.run(&format!("{start}; kill $!; kvcli lock job --wait 3500ms -- rm log; touch done; wait $!"), 143);
    assert_eq!(user.ok("cat log"), "TERM\nfinished\n");
}

#[test]
fn the_steps_of_a_killed_kvcli_end_before_its_lock() {
    let (_server, user) = start();
    let start = "kvcli lock job --ttl 4s -- sh -c './linger; true' & ./await 'test -s pid'";
    user.ok(&format!("{start}; kill -KILL $!; kvcli lock job -- ./state > seen; touch done"));
    assert_eq!(user.ok("cat seen"), "Z\n");
}

#[test]
fn a_step_in_another_group_ends_before_the_lock_of_a_killed_or_stopped_kvcli() {
    if !kvd_platform::IS_LINUX {
        return;
    }

    for signal in ["KILL", "STOP"] {
        let (_server, user) = start();
        let start = "kvcli lock job --ttl 4s -- sh -c 'timeout 100 ./linger; true' & ./await 'test -s pid'";
        // A lock that outlasts its time to live shows that kvcli has been running, and so has scanned for groups.
        let scan = "kvcli lock job --wait 4s -- true";
        let next = "kvcli lock job -- ./state > seen";
        user.ok(&format!("{start}; {scan}; kill -{signal} $!; {next}; kill -CONT $!; wait; touch done"));
        assert_eq!(user.ok("cat seen"), "Z\n", "{signal}");
    }
}

#[test]
fn a_command_that_handles_sigint_without_a_terminal_keeps_its_status() {
    let (_server, user) = start();
    user.run("(./await 'test -s pid'; kill -INT $(cat parent)) & setsid --wait kvcli lock job -- ./give-up", 9);
}

#[test]
fn a_handled_sighup_reaches_only_the_command_and_does_not_change_its_end() {
    let (_server, user) = start();
    let start = "kvcli lock job -- ./reload & ./await 'test -s pid'";
    user.ok(&format!("{start}; kill -HUP $!; ./await '! kvcli exists job'; touch done"));
    assert_eq!(user.ok("cat reloaded log"), "finished\n");
}

#[test]
fn an_unhandled_sighup_ends_the_job() {
    for runner in RUNNERS {
        let (_server, user) = start();
        user.run(&format!("{runner} sh -c './work; true' & ./await 'test -s pid'; kill -HUP $!; wait $!"), 129);
        assert_eq!(user.ok("./state"), "Z\n", "{runner}");
    }
}

#[test]
fn the_loss_of_the_terminal_ends_the_workers_too() {
    let (_server, user) = start();
    // When the session's leader exits, the system revokes the terminal and sends SIGHUP to kvcli's group.
    let session = r#"exec setsid --ctty sh -c 'kvcli lock job -- ./reload & ./await "test -s pid"'"#;
    let _terminal = user.on_terminal(session);

    user.ok("./await 'test -e reloaded' && kvcli lock job -- true");
    await_state(&user, 'Z');
}

#[test]
fn the_orphan_of_a_crashed_command_is_killed_if_it_ignores_sigterm() {
    let (_server, user) = start();
    let command = r#"sh -c './linger & ./await "test -s pid"; kill -KILL $$'"#;
    let release = "./await 'test -s pid && ! kvcli exists job'";
    user.run(&format!("kvcli lock job -- {command} & {release}; touch done; wait $!"), 137);
    assert_eq!(user.ok("cat log; ./state"), "TERM\nZ\n");
}

#[test]
fn the_end_of_a_watch_leaves_the_daemons_of_earlier_runs_alone() {
    let (_server, user) = start();
    let start = "setsid kvcli watch c/ --from 1 -- sh -c './linger & false' 2> errors & ./await 'grep failed errors'";
    user.ok(&format!("{start}; kill -TERM -$!; wait; touch done"));
    assert_eq!(user.ok("cat log"), "finished\n");
}

#[test]
fn a_command_can_start_a_session_or_leave_a_daemon() {
    let (_server, user) = start();
    user.run("kvcli lock job -- setsid sh -c 'exit 7'", 7);

    user.ok("kvcli lock job -- sh -c './linger &'; touch done");
    assert_eq!(user.ok("cat log"), "finished\n");
}
