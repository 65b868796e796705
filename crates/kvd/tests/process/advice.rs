//! Follows kvd's advice from the state that the README leaves: a server that was started with `--data-dir ./data`, and a
//! kvd.toml that was created afterwards.

use std::fs;
use std::path::Path;

use kvd_testkit::{RespConnection, not_tested};

use super::sandbox::{Outcome, Sandbox};

/// Runs a command line that looks for kvd.toml in the default locations.
fn run(sandbox: &Sandbox, line: &str) -> Outcome {
    let args: Vec<&str> = line.split(' ').skip(1).collect();
    Outcome::of(sandbox.bare_command(&args).env_remove("KVD_CONFIG").output().unwrap())
}

/// Returns whether a command without `--data-dir` could reach a server that is installed on this machine.
fn has_system_server() -> bool {
    rustix::process::geteuid().is_root() && Path::new("/var/lib/kvd").exists()
}

/// Returns the sandbox, and a function that sends a Redis command on a new connection.
fn after_readme() -> (Sandbox, impl Fn(&str) -> String) {
    let sandbox = Sandbox::new();
    // The user's empty file hides any /etc/kvd/kvd.toml.
    let user_dir = sandbox.dir.path().join(".config/kvd");
    fs::create_dir_all(&user_dir).unwrap();
    fs::write(user_dir.join("kvd.toml"), "").unwrap();

    let ready = run(&sandbox, "kvd start --data-dir ./data --listen 127.0.0.1:0 --log-format json").ready();
    run(&sandbox, "kvd config init kvd.toml").exits_with(0);
    let address = ready["resp"][0].as_str().unwrap().parse().unwrap();
    (sandbox, move |line: &str| RespConnection::open(address).run_line(line))
}

/// Puts the suggested lines into kvd.toml, at the place that the advice names.
fn add_lines(sandbox: &Sandbox, advice: &str) {
    let (_, advice) = advice.split_once("add these lines to ").expect(advice);
    let (place, rest) = advice.split_once(":\n").unwrap();
    let lines: String =
        rest.split_inclusive('\n').filter(|line| line.starts_with('[') || line.contains(" = ")).collect();

    let path = sandbox.dir.path().join("kvd.toml");
    let text = fs::read_to_string(&path).unwrap();
    let edited = match place.split_once("below its line ") {
        Some((_, header)) => text.replace(&format!("\n{header}\n"), &format!("\n{header}\n{lines}")),
        None if place.ends_with("at its end") => text + &lines,
        None => lines + &text,
    };
    fs::write(path, edited).unwrap();
}

fn commands_in(advice: &str) -> Vec<&str> {
    advice.split('`').filter(|text| text.starts_with("kvd ")).collect()
}

#[test]
fn the_advice_for_a_first_token_enables_authentication() {
    if has_system_server() {
        return not_tested("commands without --data-dir, because root would use the system-wide directory");
    }

    for (flags, settings) in [
        ("", None),
        (" --data-dir ./data", None),
        ("", Some("[log]\nlevel = 'info'\n")),
        ("", Some("security.insecure_no_tls = true\n[log]\n")),
    ] {
        let (sandbox, redis) = after_readme();
        if let Some(settings) = settings {
            fs::write(sandbox.dir.path().join("kvd.toml"), settings).unwrap();
        }

        let first = run(&sandbox, &format!("kvd token create first --admin{flags}")).exits_with(0);
        add_lines(&sandbox, &first.stderr);
        run(&sandbox, commands_in(&first.stderr)[0]).exits_with(0);
        assert!(redis("GET a").contains("NOAUTH"), "{}", first.stderr);
        assert_eq!(redis(&format!("AUTH {}", first.stdout.trim())), "OK");

        let second = run(&sandbox, &format!("kvd token create second --admin{flags}")).exits_with(0);
        assert_eq!(redis(&format!("AUTH {}", second.stdout.trim())), "OK");
        run(&sandbox, &format!("kvd token revoke first{flags}")).exits_with(0);
        assert!(redis(&format!("AUTH {}", first.stdout.trim())).contains("WRONGPASS"));
    }
}

#[test]
fn the_advice_for_certificates_keeps_the_configuration_valid() {
    let (sandbox, _) = after_readme();
    for line in ["kvd cert new tls --host db.example", "kvd cert client tls worker"] {
        add_lines(&sandbox, &run(&sandbox, line).exits_with(0).stderr);
    }

    let checked = run(&sandbox, "kvd config check --data-dir data --listen tls:127.0.0.1:0").exits_with(0);
    assert!(checked.stdout.contains("tls.client_ca = "), "{}", checked.stdout);
    assert!(run(&sandbox, "kvd cert new tls").stderr.contains("in place of the current values"));
}

#[test]
fn reload_finds_the_local_server_unless_another_is_selected() {
    if has_system_server() {
        return not_tested("commands without --data-dir, because root would use the system-wide directory");
    }

    let (sandbox, _) = after_readme();
    fs::write(sandbox.dir.path().join("kvd.toml"), "history.versions = 5").unwrap();
    fs::write(sandbox.dir.path().join("other.toml"), "storage.dir = 'other'").unwrap();
    for flags in ["--data-dir other", "--config other.toml", "--in-memory"] {
        run(&sandbox, &format!("kvd reload {flags}")).exits_with(1);
    }

    let error = run(&sandbox, "kvd restart").exits_with(1).stderr;
    assert!(error.contains("--data-dir ./data") && !error.contains("kvd start"), "{error}");

    let pid = sandbox.pid();
    let reloaded = run(&sandbox, "kvd reload").exits_with(0);
    run(&sandbox, commands_in(&reloaded.stdout)[0]).exits_with(0);
    assert_ne!(sandbox.pid(), pid);
}

#[test]
fn the_commands_in_tips_work() {
    let (sandbox, _) = after_readme();
    fs::write(sandbox.dir.path().join("redis.conf"), "requirepass correct-horse\n").unwrap();

    for (guess, count) in [("kvd start --requirepass x", 2), ("kvd logs", 1)] {
        let tip = run(&sandbox, guess).exits_with(2).stderr;
        let commands = commands_in(&tip);
        assert_eq!(commands.len(), count, "{tip}");
        for command in commands {
            run(&sandbox, &command.replace("FILE", "redis.conf").replace("DIR", "./data")).exits_with(0);
        }
    }
}

#[test]
fn restart_names_a_deleted_working_directory() {
    let sandbox = Sandbox::new();
    let first_dir = sandbox.dir.path().canonicalize().unwrap().join("first");
    fs::create_dir(&first_dir).unwrap();
    let mut start = sandbox.bare_command(&["start", "--listen", "127.0.0.1:0", "--data-dir"]);
    Outcome::of(start.arg(sandbox.data()).current_dir(&first_dir).output().unwrap()).exits_with(0);
    let pid = sandbox.pid();
    fs::remove_dir(&first_dir).unwrap();

    let error = sandbox.kvd(&["restart"]).exits_with(1).stderr;
    assert!(error.contains(&format!("{}, which no longer exists", first_dir.display())), "{error}");
    assert!(!error.contains("invalid"), "{error}");
    assert_eq!(sandbox.pid(), pid);

    fs::create_dir(&first_dir).unwrap();
    sandbox.kvd(&["restart"]).exits_with(0);
}
