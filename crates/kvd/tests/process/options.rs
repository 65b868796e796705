//! Tests that each command applies or reports its options, whether they come from a flag, a variable or a file.

use super::sandbox::{Sandbox, kill};

/// The settings that keep a server in `data` and on a free port.
const PLACE: &str = "storage.dir = 'data'\nserver.listen = '127.0.0.1:0'\n";

/// Starts a server that reads ./kvd.toml. Its default data directory is inside the sandbox, even for root.
fn started(settings: &str, flags: &str) -> Sandbox {
    let sandbox = Sandbox::new();
    sandbox.write("kvd.toml", settings);
    sandbox.write("tokens.toml", "");
    sandbox.sh("kvd token create ops --admin --config kvd.toml --data-dir data").exits_with(0);
    sandbox.sh(&format!("unset KVD_CONFIG; kvd start {flags}")).exits_with(0);
    sandbox
}

#[test]
fn reload_and_restart_apply_a_named_file_and_report_other_sources() {
    // Each row has the command, the resulting size of the slow log, and a part of standard error.
    let cases = [
        ("kvd VERB --config new.toml", "22", ""),
        ("mkdir sub; cd sub; kvd VERB --config=../new.toml --data-dir ../data", "22", ""),
        ("KVD_CONFIG=new.toml kvd VERB", "11", "new.toml was not applied"),
        (
            "mkdir sub; cd sub; cp ../new.toml kvd.toml; unset KVD_CONFIG; kvd VERB --data-dir ../data",
            "11",
            "was not applied",
        ),
        ("kvd VERB --config <(cat new.toml)", "11", "name a regular file"),
        ("KVD_SLOW_LOG__ENTRIES_MAX=22 kvd VERB --data-dir data", "11", "KVD_SLOW_LOG__ENTRIES_MAX was not applied"),
        ("echo \"log.level = 'debug'\" >>new.toml; kvd VERB --config new.toml", "22", "was started with --log-level"),
    ];

    for verb in ["reload", "restart"] {
        for (script, entries, warning) in cases {
            let sandbox = started(&format!("{PLACE}slow_log.entries_max = 11\n"), "--config kvd.toml --log-level info");
            sandbox.write("new.toml", &format!("{PLACE}slow_log.entries_max = 22\n"));

            let script = script.replace("VERB", verb);
            let outcome = sandbox.sh(&script).exits_with(0);
            assert!(sandbox.parameter("slowlog-max-len").contains(entries), "{script}");
            assert!(outcome.stderr.contains(warning), "{script}: {}", outcome.stderr);
            assert_eq!(outcome.stderr.contains("warning:"), !warning.is_empty(), "{script}: {}", outcome.stderr);
            assert!(warning.is_empty() || !outcome.stdout.contains("all settings"), "{script}");

            for later in ["reload", "restart"] {
                sandbox.kvd(&[later]).exits_with(0);
                assert!(sandbox.parameter("slowlog-max-len").contains(entries), "{script}, then {later}");
            }
        }
    }
}

#[test]
fn rejected_file_does_not_replace_the_current_one() {
    let sandbox = started(PLACE, "");
    sandbox.write("new.toml", &format!("{PLACE}security.tokens = 'missing.toml'"));

    for verb in ["reload", "restart"] {
        sandbox.kvd(&[verb, "--config", "new.toml"]).exits_with(2);
        sandbox.kvd(&[verb]).exits_with(0);
    }
}

#[test]
fn reload_does_not_switch_to_a_file_that_loses_the_store_or_the_tokens() {
    let tokens = "security.tokens = 'tokens.toml'\n";
    let sandbox = started(&format!("{PLACE}{tokens}"), "");
    sandbox.write("open.toml", PLACE);
    sandbox.write("elsewhere.toml", &format!("{}{tokens}", PLACE.replace("'data'", "'other'")));

    for (file, setting) in [("open.toml", "security.tokens"), ("elsewhere.toml", "storage.dir")] {
        let outcome = sandbox.sh(&format!("kvd reload --data-dir data --config {file}")).exits_with(2);
        assert!(outcome.stderr.contains(setting), "{}", outcome.stderr);
    }

    let restarted = sandbox.sh("kvd restart --data-dir data").exits_with(0);
    assert!(!restarted.stderr.contains("warning:"), "{}", restarted.stderr);
}

#[test]
fn restart_never_loses_the_store_or_the_tokens_with_a_file() {
    let tokens = "security.tokens = 'tokens.toml'";
    // The user's default file keeps a wrongly restarted server inside the sandbox.
    let fallback = "mkdir -p .config/kvd; echo \"storage.dir = 'other'\" >.config/kvd/kvd.toml; rm kvd.toml";
    let enable = format!("echo \"{tokens}\" >>kvd.toml; kvd reload --data-dir data; {fallback}");

    for (settings, flags, change, restart, reason) in [
        ("", "", fallback, "", "storage.dir"),
        ("", "", &format!("{fallback}; kvd reload --data-dir data"), "--force", "kvd.toml no longer exists"),
        (tokens, "--data-dir data", fallback, "", "would not require the tokens"),
        ("", "--data-dir data", &enable, "", "would not require the tokens"),
        (tokens, "--data-dir data", "touch new.toml", "--config new.toml", "would not require the tokens"),
        ("", "", "echo \"storage.dir = 'other'\" >new.toml", "--config new.toml", "storage.dir"),
    ] {
        let sandbox = started(&format!("{PLACE}{settings}\n"), &format!("--listen 0 {flags}"));
        let pid = sandbox.pid();
        sandbox.sh(change).exits_with(0);
        let assert_refused = || {
            let stderr = sandbox.sh(&format!("kvd restart --data-dir data {restart}")).exits_with(2).stderr;
            assert!(stderr.contains(reason), "{change}: {stderr}");
            assert!(!sandbox.dir.path().join("other").exists(), "{change}");
        };

        assert_refused();
        sandbox.kvd(&["status"]).exits_with(0);
        kill(pid);
        assert_refused();

        sandbox.write("restored.toml", &format!("{PLACE}{tokens}"));
        sandbox.kvd(&["restart", "--config", "restored.toml"]).exits_with(0);
        assert!(sandbox.connect().run_line("GET a").contains("NOAUTH"), "{change}");
    }
}

#[test]
fn restart_warns_about_a_harmless_loss_and_an_edit_that_turns_authentication_off() {
    for (settings, change, warning) in [
        ("slow_log.entries_max = 11", "rm kvd.toml", "kvd.toml no longer exists"),
        (
            "security.tokens = 'tokens.toml'",
            "echo \"security.tokens = 'none'\" >kvd.toml",
            "stops requiring the tokens",
        ),
    ] {
        let sandbox = started(settings, "--listen 0 --data-dir data");
        let stderr = sandbox.sh(&format!("{change}; kvd restart --data-dir data")).exits_with(0).stderr;
        assert!(stderr.contains(warning), "{stderr}");
    }
}

#[test]
fn option_without_an_effect_is_reported() {
    let sandbox = started(PLACE, "");
    sandbox.write("other.toml", "storage.dir = 'other'\nsecurity.tokens = 'other-tokens.toml'");
    let address = "address=$(kvd status --data-dir data | grep -om1 '127.0.0.1:[0-9]*' | head -1)";
    let peer = kvd_testkit::unique_peer_address();

    for (script, message) in [
        ("kvd status --listen $address --data-dir data --in-memory", "--in-memory has no effect"),
        ("kvd token list --listen unix:none.sock --config kvd.toml", "--listen matches no running server"),
        ("kvd token list --data-dir data --config other.toml", "other-tokens.toml (other.toml:2:"),
        ("kvd rewind --list --data-dir data --in-memory", "--in-memory does not change"),
        ("kvd config check --in-memory --fsync always", "--fsync has no effect"),
        ("kvd config show --in-memory --set storage.keep_for=1h", "--set storage.keep_for=1h has no effect"),
        ("kvd start --config <(cat other.toml) --listen 0", "cannot read its configuration from"),
        ("kvd start --config /dev/stdin --listen 0 <other.toml", "cannot read its configuration from"),
        (&format!("kvd cluster init {peer} --data-dir member --workers 2"), "--workers does not change"),
        (&format!("kvd cluster recover member {peer} --data-dir new --partitions 4"), "--partitions does not change"),
        ("kvd cluster drain --data-dir data --history 2", "--history does not change"),
        ("kvd cluster shrink --data-dir data --max-memory 1GiB", "--max-memory does not change"),
        ("kvd cluster try --stop --partitions", "--partitions has no effect"),
        #[cfg(target_os = "linux")]
        ("KVD_CONFIG=other.toml kvd status --listen $address", "--listen selects the server in"),
        #[cfg(target_os = "linux")]
        ("kvd reload --pid $(cat data/kvd.pid) --in-memory", "--in-memory has no effect"),
    ] {
        let output = sandbox.sh(&format!("{address}; {script} 2>&1")).stdout;
        assert!(output.contains(message), "{script}: {output}");
    }
}
