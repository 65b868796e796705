//! Tests that a reload applies every setting that CONFIG SET can change.

use super::sandbox::Sandbox;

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
