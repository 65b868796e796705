//! Tests that a later command keeps a server's tokens, its older data and its settings from CONFIG SET.

use std::fs;

use kvd_testkit::{RawConnection, RespReply, unique_peer_address};
use serde_json::Value;

use super::sandbox::{Sandbox, kill};

const START: &str = "kvd start --data-dir data --listen 0";
const TOKENS: &str = "--set security.tokens=tokens.toml";

fn with_token_file() -> Sandbox {
    let sandbox = Sandbox::new();
    sandbox.write("kvd.toml", "");
    sandbox.sh("kvd token create ops --admin --config kvd.toml --data-dir data").exits_with(0);
    sandbox
}

fn ready(sandbox: &Sandbox) -> Value {
    serde_json::from_slice(&fs::read(sandbox.data().join("kvd.ready")).unwrap()).unwrap()
}

fn requires_tokens(sandbox: &Sandbox) -> bool {
    sandbox.connect().run_line("GET a").contains("NOAUTH")
}

/// Runs a command that must be refused, and returns the flags that it suggests: first to keep, then to discard.
#[track_caller]
fn refused(sandbox: &Sandbox, command: &str) -> Vec<String> {
    let error = sandbox.sh(command).exits_with(2).stderr;
    error.split('`').filter(|text| text.starts_with("--")).map(str::to_owned).collect()
}

/// Starts a server with these flags, writes three versions of a key, and stops the server.
fn with_versions(flags: &str) -> Sandbox {
    let sandbox = Sandbox::new();
    sandbox.write("defaults.toml", "history.versions = 0");
    sandbox.sh(&format!("{START} {flags}")).exits_with(0);
    for value in ["1", "2", "3"] {
        assert_eq!(sandbox.connect().run_line(&format!("SET a {value}")), "OK");
    }
    sandbox.kvd(&["stop"]).exits_with(0);
    sandbox
}

fn count_versions(sandbox: &Sandbox) -> usize {
    let mut connection = RawConnection::open(ready(sandbox)["listen"][0].as_str().unwrap().parse().unwrap());
    connection.send(b"GET /v1/history/a HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let history: Value = serde_json::from_slice(&connection.read_response().body).unwrap();
    history["items"].as_array().unwrap_or_else(|| panic!("{history}")).len()
}

#[test]
fn restart_starts_a_stopped_server_as_it_last_ran() {
    let sandbox = with_token_file();
    sandbox.sh(&format!("KVD_MEMORY__MAX=90000000 {START} {TOKENS} --fsync always")).exits_with(0);
    let settings = || ready(&sandbox)["launch"].clone();
    let original = settings();

    for between in
        ["true", &format!("{START} --in-memory; kvd stop --data-dir data --in-memory"), &format!("! {START}")]
    {
        sandbox.kvd(&["stop"]).exits_with(0);
        sandbox.sh(between).exits_with(0);
        sandbox.kvd(&["restart"]).exits_with(0);

        assert!(requires_tokens(&sandbox), "{between}");
        assert_eq!(ready(&sandbox)["policy"], "always", "{between}");
        assert_eq!(settings(), original, "{between}");
    }
}

#[test]
fn restart_does_not_replace_a_stopped_foreground_server() {
    let mut server = kvd_testkit::Server::start();
    server.stop();

    let output =
        server.launch().command("kvd").args(["restart", "--data-dir"]).arg(server.data_dir()).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("last ran in the foreground"), "{output:?}");
}

#[test]
fn only_an_explicit_setting_turns_authentication_off() {
    let enable_by_reload = "echo \"security.tokens = 'tokens.toml'\" >kvd.toml; kvd reload --data-dir data";
    for (start, is_killed) in [
        (format!("{START} {TOKENS}"), false),
        (format!("{START} {TOKENS}"), true),
        (format!("{START} --config kvd.toml; {enable_by_reload}"), false),
        (format!("kvd cluster secret admin.token; {START} --set security.admin_token_file=admin.token"), false),
    ] {
        let sandbox = with_token_file();
        sandbox.sh(&start).exits_with(0);
        if is_killed {
            kill(sandbox.pid());
        } else {
            sandbox.kvd(&["stop"]).exits_with(0);
        }

        refused(&sandbox, "kvd serve --data-dir data --listen 0");
        let advice = refused(&sandbox, &format!("{START} --set security.insecure_no_auth=true"));
        for (flags, is_required) in [(&*advice[0], true), (&advice[1], false), ("", false)] {
            sandbox.sh(&format!("{START} {flags}")).exits_with(0);
            assert_eq!(requires_tokens(&sandbox), is_required, "{start}, then {flags}");
            sandbox.kvd(&["stop"]).exits_with(0);
        }
    }
}

#[test]
fn reload_and_restart_keep_tokens_that_an_edit_omits() {
    let sandbox = with_token_file();
    sandbox.write("kvd.toml", "security.tokens = 'tokens.toml'");
    sandbox.sh(&format!("{START} --config kvd.toml")).exits_with(0);

    for (settings, status) in [("", 2), ("security.tokens = 'none'", 0)] {
        sandbox.write("kvd.toml", settings);
        assert!(sandbox.kvd(&["reload"]).exits_with(0).stdout.ends_with("security.tokens\n"));
        assert!(requires_tokens(&sandbox));

        sandbox.kvd(&["restart", "--force"]).exits_with(status);
        assert_eq!(requires_tokens(&sandbox), status != 0);
    }
}

#[test]
fn converted_and_copied_stores_still_need_tokens() {
    let address = unique_peer_address();
    let init = format!("kvd cluster init {address} --data-dir data");
    for convert in [
        init.clone(),
        format!("{init}; mv data old; kvd cluster recover old {address} --data-dir data"),
        "mv data old; kvd salvage old data".to_owned(),
        format!("{init}; mv data old; kvd salvage old data"),
    ] {
        let sandbox = with_token_file();
        sandbox.sh(&format!("{START} {TOKENS}; kvd stop --data-dir data; {convert}")).exits_with(0);

        let advice = refused(&sandbox, START);
        sandbox.sh(&format!("{START} {}", advice[0])).exits_with(0);
        assert!(requires_tokens(&sandbox), "{convert}");
    }
}

#[test]
fn the_advice_of_salvage_keeps_the_tokens_of_a_cluster() {
    let sandbox = Sandbox::new();
    let address = unique_peer_address();
    sandbox.sh(&format!("kvd cluster init {address} --data-dir data; {START}")).exits_with(0);
    sandbox.sh("kvd token create ops --admin --data-dir data; kvd stop --data-dir data; mv data old").exits_with(0);

    let report = sandbox.sh("kvd salvage old data").exits_with(0).stdout;
    refused(&sandbox, START);
    for step in report.lines().filter_map(|line| line.strip_prefix("next step")) {
        sandbox.sh(&format!("KVD_SERVER__LISTEN=127.0.0.1:0 {step}")).exits_with(0);
    }
    assert!(requires_tokens(&sandbox), "{report}");
}

#[test]
fn omitted_history_setting_does_not_delete_older_versions() {
    let sandbox = with_versions("--history 5");
    let address = unique_peer_address();
    let init = format!("kvd cluster init {address} --data-dir data");
    let recover = format!("kvd cluster recover old {address} --data-dir data");

    // A file with the default must not pass for a decision.
    for (prepare, command) in
        [("true", format!("{START} --config defaults.toml")), ("true", init), ("mv data old", recover)]
    {
        sandbox.sh(prepare).exits_with(0);
        let advice = refused(&sandbox, &command);
        sandbox.sh(&format!("{command} {}; kvd stop --data-dir data", advice[0])).exits_with(0);

        let advice = refused(&sandbox, START);
        sandbox.sh(&format!("{START} {}", advice[0])).exits_with(0);
        assert_eq!(count_versions(&sandbox), 3, "{command}");
        sandbox.kvd(&["stop"]).exits_with(0);
    }
}

#[test]
fn older_versions_are_detected_without_a_record_of_the_settings() {
    for convert in
        ["true".to_owned(), format!("kvd cluster init {} --data-dir data --history 5", unique_peer_address())]
    {
        let sandbox = with_versions("--history 5");
        sandbox.sh(&format!("{convert}; rm data/kvd.last")).exits_with(0);

        for command in [START.to_owned(), format!("{START} --config defaults.toml")] {
            assert_eq!(refused(&sandbox, &command), ["--history N", "--history 0"]);
        }
        sandbox.sh(&format!("{START} --history 0; kvd stop --data-dir data; {START}")).exits_with(0);
    }
}

#[test]
fn tokens_beside_the_data_are_detected_without_a_record_of_the_settings() {
    let sandbox = Sandbox::new();
    sandbox.sh("kvd token create ops --admin --config /dev/null --data-dir data").exits_with(0);
    sandbox.sh(&format!("{START} --set security.tokens=data/tokens.toml; kvd stop --data-dir data")).exits_with(0);
    assert!(sandbox.sh(START).exits_with(2).stderr.contains("run `kvd restart --data-dir "));

    fs::remove_file(sandbox.data().join("kvd.last")).unwrap();
    let advice = refused(&sandbox, START);
    sandbox.sh(&format!("{START} {}", advice[0])).exits_with(0);
    assert!(requires_tokens(&sandbox));
}

#[test]
fn every_setting_that_retains_data_is_lowered_only_on_purpose() {
    for (others, setting, lowered) in [
        ("", "history.versions=5", "history.versions=0"),
        ("--history 5", "history.deleted_keys=200000", "history.deleted_keys=100000"),
        ("", "storage.keep_for=1h", "storage.keep_for=none"),
        ("--set backup.to=backups", "backup.keep=30", "backup.keep=7"),
        ("", "backup.keep=30", "backup.keep=7"),
    ] {
        let sandbox = with_versions(&format!("{others} --set {setting}"));
        let start = format!("{START} {others}");

        assert_eq!(refused(&sandbox, &start), [format!("--set {setting}"), format!("--set {lowered}")]);
        sandbox.sh(&format!("{start} --set {lowered}; kvd stop --data-dir data; {start}")).exits_with(0);
    }
}

#[test]
fn restart_lowers_the_history_only_for_an_explicit_edit() {
    let sandbox = Sandbox::new();
    sandbox.write("kvd.toml", "history.versions = 5");
    sandbox.sh(&format!("{START} --config kvd.toml")).exits_with(0);

    for (settings, status) in [("", 2), ("history.versions = 0", 0)] {
        sandbox.write("kvd.toml", settings);
        sandbox.kvd(&["restart"]).exits_with(status);
        sandbox.kvd(&["status"]).exits_with(0);
    }
}

#[test]
fn data_above_the_configured_limit_loads_after_config_set_has_raised_it() {
    let sandbox = Sandbox::new();
    sandbox.sh(&format!("{START} --max-memory 8MiB")).exits_with(0);
    let mut connection = sandbox.connect();
    assert_eq!(connection.run_line("CONFIG SET maxmemory 64mb"), "OK");
    for number in 0..200 {
        let reply = connection.command(&["SET", &number.to_string(), &"v".repeat(100_000)]);
        assert_eq!(reply, RespReply::Simple("OK".into()));
    }

    let init = format!("kvd cluster init {} --data-dir data --max-memory 8MiB", unique_peer_address());
    for prepare in ["true".to_owned(), format!("kvd stop --data-dir data; {init}")] {
        sandbox.sh(&format!("{prepare}; kvd restart --data-dir data")).exits_with(0);
        assert_eq!(sandbox.connect().run_line("SET one more"), "OK");
        assert_eq!(sandbox.connect().command(&["DBSIZE"]), RespReply::Integer(201));
    }
}

#[test]
fn config_set_survives_a_crash_and_init() {
    for partitions in ["", "--partitions 2"] {
        let sandbox = Sandbox::new();
        sandbox.sh(START).exits_with(0);
        assert_eq!(sandbox.connect().run_line("CONFIG SET maxmemory 80000000 slowlog-max-len 55"), "OK");
        // After a crash, the revision jumps, so the store no longer counts as empty.
        if partitions.is_empty() {
            kill(sandbox.pid());
        } else {
            sandbox.kvd(&["stop"]).exits_with(0);
        }

        let init = format!("kvd stop --data-dir data; kvd cluster init {} --data-dir data", unique_peer_address());
        for prepare in ["true".to_owned(), format!("{init} {partitions}")] {
            sandbox.sh(&format!("{prepare}; {START}")).exits_with(0);
            assert!(sandbox.parameter("maxmemory").contains("80000000"), "{prepare}");
            assert!(sandbox.parameter("slowlog-max-len").contains("55"), "{prepare}");
        }
    }
}

#[test]
fn override_that_has_ended_does_not_return() {
    for (end, settings) in [("reload", ""), ("restart", "slow_log.entries_max = 77")] {
        let sandbox = Sandbox::new();
        sandbox.write("kvd.toml", "slow_log.entries_max = 66");
        sandbox.sh(&format!("{START} --config kvd.toml")).exits_with(0);
        assert_eq!(sandbox.connect().run_line("CONFIG SET slowlog-max-len 55"), "OK");

        sandbox.write("kvd.toml", settings);
        sandbox.kvd(&[end]).exits_with(0);
        assert!(!sandbox.parameter("slowlog-max-len").contains("55"), "{end}");

        sandbox.write("kvd.toml", "slow_log.entries_max = 66");
        sandbox.kvd(&["restart"]).exits_with(0);
        assert!(sandbox.parameter("slowlog-max-len").contains("66"), "{end}");
    }
}
