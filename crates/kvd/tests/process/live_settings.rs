//! Tests that a reload applies every setting that CONFIG SET can change, and names the changed and the overridden settings.

use kvd_testkit::{Nodes, RespConnection};

use super::sandbox::{Outcome, Sandbox};

const COMPLETE: &str = "the configuration was reloaded, and all settings are in effect\n";
const INCOMPLETE: &str = "the configuration was reloaded, except for the settings in the warnings\n";

#[test]
fn reload_applies_an_edited_setting_and_keeps_other_overrides() {
    let sandbox = Sandbox::new();
    sandbox.write("kvd.toml", "");
    sandbox.kvd(&["start", "--listen", "0", "--config", "kvd.toml"]).exits_with(0);

    for (setting, parameter, configured, overriding) in [
        ("memory.max = 90000000", "maxmemory", "90000000", "80000000"),
        ("memory = { max = 90000000, policy = 'evict' }", "maxmemory-policy", "allkeys-lfu", "volatile-lfu"),
        ("resp.notify = 'Ex'", "notify-keyspace-events", "xE", "gK"),
        ("slow_log.entries_max = 77", "slowlog-max-len", "77", "55"),
        ("slow_log.threshold = '7ms'", "slowlog-log-slower-than", "7000", "5000"),
    ] {
        let reload = |text: &str| {
            sandbox.write("kvd.toml", text);
            let stdout = sandbox.kvd(&["reload"]).exits_with(0).stdout;
            assert!(stdout.contains("all settings are in effect"), "{setting}: {stdout}");
            sandbox.parameter(parameter)
        };
        let default = reload("");
        assert!(reload(setting).contains(configured), "{setting}");

        assert_eq!(sandbox.connect().run_line(&format!("CONFIG SET {parameter} {overriding}")), "OK");
        assert!(reload(setting).contains(overriding), "{setting}");
        assert_eq!(reload(""), default, "{setting}");
    }
}

/// Replaces kvd.toml, and reloads the server.
fn reload_with(sandbox: &Sandbox, text: &str) -> Outcome {
    sandbox.write("kvd.toml", text);
    sandbox.kvd(&["reload"]).exits_with(0)
}

#[test]
fn reload_names_each_changed_setting() {
    let sandbox = Sandbox::new();
    sandbox.write("kvd.toml", "memory.max = '1GiB'");
    sandbox.kvd(&["start", "--listen", "0", "--config", "kvd.toml"]).exits_with(0);

    let edited = reload_with(&sandbox, "memory.max = '2GiB'\nlimits.key_bytes_max = 100");
    assert_eq!(edited.stderr, "memory.max changed from \"1GiB\" to \"2GiB\"\n");
    assert!(edited.stdout.ends_with("limits.key_bytes_max\n"), "{}", edited.stdout);

    sandbox.write("new.toml", "log.level = 'debug'");
    let switched = sandbox.kvd(&["reload", "--config", "new.toml"]).exits_with(0);
    for change in [
        "memory.max changed from \"2GiB\" to its default (not set)\n",
        "log.level changed from its default (\"info\") to \"debug\"\n",
    ] {
        assert!(switched.stderr.contains(change), "{}", switched.stderr);
    }

    let unchanged = sandbox.kvd(&["reload"]).exits_with(0);
    assert_eq!((&*unchanged.stdout, &*unchanged.stderr), (COMPLETE, ""));
}

#[test]
fn reload_names_an_edit_for_as_long_as_a_flag_or_a_variable_overrides_it() {
    for (start, origin) in [
        ("kvd start --max-memory 3GiB", "--max-memory"),
        ("kvd start --set memory.max=3GiB", "--set memory.max=3GiB"),
        ("KVD_MEMORY__MAX=3GiB kvd start", "environment variable KVD_MEMORY__MAX"),
    ] {
        let sandbox = Sandbox::new();
        sandbox.write("kvd.toml", "memory.max = '1GiB'");
        sandbox.sh(&format!("{start} --listen 0 --config kvd.toml --data-dir data")).exits_with(0);
        assert_eq!(reload_with(&sandbox, "memory.max = '1GiB'").stdout, COMPLETE, "{start}");

        let warning = format!("warning: memory.max has no effect, because the server was started with {origin}.");
        for _ in 0..2 {
            let outcome = reload_with(&sandbox, "memory.max = '2GiB'");
            assert!(outcome.stderr.starts_with(&warning), "{}", outcome.stderr);
            assert_eq!(outcome.stdout, INCOMPLETE, "{start}");
        }

        assert_eq!(reload_with(&sandbox, "memory.max = '3GiB'").stdout, COMPLETE, "{start}");
    }
}

#[test]
fn reload_names_an_edit_that_leaves_config_set_in_effect() {
    let sandbox = Sandbox::new();
    sandbox.write("kvd.toml", "");
    sandbox.kvd(&["start", "--listen", "0", "--config", "kvd.toml"]).exits_with(0);
    assert_eq!(sandbox.connect().run_line("CONFIG SET maxmemory-policy allkeys-lfu"), "OK");

    // The edit states the default, so the configured value does not change.
    let outcome = reload_with(&sandbox, "memory.policy = 'reject'");
    assert!(outcome.stderr.contains("`kvcli config set memory.policy default`"), "{}", outcome.stderr);
    assert_eq!(outcome.stdout, INCOMPLETE);

    assert_eq!(sandbox.connect().run_line("CONFIG SET maxmemory-policy default"), "OK");
    assert_eq!(sandbox.kvd(&["reload"]).exits_with(0).stdout, COMPLETE);
}

#[test]
fn reload_names_each_edit_that_the_cluster_overrides() {
    let sandbox = Sandbox::new();
    sandbox.write("kvd.toml", "");
    let file = sandbox.dir.path().join("kvd.toml");
    let nodes = Nodes::unpartitioned_with(2, &["--config", file.to_str().unwrap()]);

    let mut connection = RespConnection::open(nodes[0].resp_address());
    for (parameter, value) in [
        ("maxmemory", "900mb"),
        ("maxmemory-policy", "volatile-lfu"),
        ("notify-keyspace-events", "Kg"),
        ("slowlog-log-slower-than", "5000"),
        ("slowlog-max-len", "55"),
    ] {
        assert_eq!(connection.run_line(&format!("CONFIG SET {parameter} {value}")), "OK");
    }
    nodes.until_health(0, |_| {
        RespConnection::open(nodes[0].resp_address()).run_line("CONFIG GET slowlog-max-len").contains("55")
    });

    let edits = [
        "memory.max = '1GiB'",
        "memory.policy = 'evict'",
        "resp.notify = 'Ex'",
        "slow_log.threshold = '7ms'",
        "slow_log.entries_max = 77",
    ];
    sandbox.write("kvd.toml", &edits.join("\n"));
    let mut reload = nodes[0].launch().command("kvd");
    let output = reload.args(["reload", "--data-dir"]).arg(nodes[0].data_dir()).output().unwrap();
    let outcome = Outcome::of(output).exits_with(0);

    for edit in edits {
        let (name, _) = edit.split_once(' ').unwrap();
        let warning = format!("warning: {name} has no effect, because CONFIG SET overrides it");
        assert!(
            outcome.stderr.contains(&warning) && nodes[0].log().contains(&format!("{name} has no effect")),
            "{}",
            outcome.stderr
        );
    }
    assert!(!outcome.stderr.contains("changed from"), "{}", outcome.stderr);
    assert_eq!(outcome.stdout, INCOMPLETE);
}

#[test]
fn a_member_replicates_a_value_that_its_configuration_has_already() {
    let mut nodes = Nodes::unpartitioned_with(1, &["--set=resp.notify=Ex"]);
    let mut connection = RespConnection::open(nodes[0].resp_address());
    for expected in ["outside of MULTI", "OK"] {
        connection.run_line("MULTI");
        connection.run_line("CONFIG SET notify-keyspace-events Ex");
        let reply = connection.run_line("EXEC");
        assert!(reply.contains(expected), "{reply}");
        assert_eq!(connection.run_line("CONFIG SET notify-keyspace-events Ex"), "OK");
    }

    nodes[0].stop();
    nodes[0].launch_mut().args.push("--set=resp.notify=Kg".into());
    nodes[0].restart();

    let run = |line: &str| RespConnection::open(nodes[0].resp_address()).run_line(line);
    nodes.until_health(0, |_| run("CONFIG GET notify-keyspace-events").contains("xE"));

    assert_eq!(run("CONFIG SET notify-keyspace-events default"), "OK");
    nodes.until_health(0, |_| run("CONFIG GET notify-keyspace-events").contains("gK"));
}
