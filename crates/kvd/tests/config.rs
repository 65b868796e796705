//! Tests configuration with the real binary: the precedence of sources, and errors that name their source and exit with
//! status 2 before anything starts.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use kvd_testkit::not_tested;
use rustix::process::geteuid;

use crate::unprivileged;

/// A `kvd config check` command that is isolated from the user's environment variables and files.
struct Check {
    dir: tempfile::TempDir,
    command: Command,
}

impl Check {
    fn new() -> Check {
        Check::of(Command::new(env!("CARGO_BIN_EXE_kvd")))
    }

    fn of(mut command: Command) -> Check {
        let dir = tempfile::tempdir().unwrap();
        command.env_clear().env("HOME", dir.path()).current_dir(dir.path()).args(["config", "check"]);
        Check { dir, command }
    }

    fn file(self, name: &str, text: &str) -> Check {
        let path = self.dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
        self
    }

    fn env(mut self, name: &str, value: impl AsRef<std::ffi::OsStr>) -> Check {
        self.command.env(name, value);
        self
    }

    fn args(mut self, args: &[&str]) -> Check {
        self.command.args(args);
        self
    }

    fn run(mut self) -> Output {
        self.command.output().unwrap()
    }

    /// Asserts that the configuration is valid, and returns standard output.
    fn accepted(self) -> String {
        let output = self.run();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!((output.status.code(), stderr.as_str()), (Some(0), ""));
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert!(stdout.ends_with("\nok\n"), "{stdout}");
        stdout
    }

    /// Asserts that the configuration is rejected, and returns the error message.
    fn rejected(self) -> String {
        let output = self.run();
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert_eq!((output.status.code(), stdout.as_str()), (Some(2), ""));
        let stderr = String::from_utf8(output.stderr).unwrap();
        stderr.strip_prefix("kvd: ").unwrap().trim_end().to_owned()
    }
}

#[test]
fn file_errors_name_the_line_and_column() {
    for (text, error) in [
        ("[server]\nlisen = []\n", "kvd.toml:2:1: unknown key \"server.lisen\"; did you mean \"server.listen\"?"),
        ("\n[sever]\nlisten = []\n", "kvd.toml:2:2: unknown table or key \"sever\"; did you mean \"server\"?"),
        (
            "listen = []\n",
            "kvd.toml:1:1: unknown table or key \"listen\"; did you mean \"cluster.listen\" or \"resp.listen\" or \
             \"sentinel.listen\" or \"server.listen\"?",
        ),
        ("log.lvel = \"info\"\n", "kvd.toml:1:5: unknown key \"log.lvel\"; did you mean \"log.level\"?"),
        (
            "[resp]\nlisten = 3\n",
            "kvd.toml:2:10: expected HOST:PORT, tls:HOST:PORT or unix:PATH, or a list of them; for example: \
             `resp.listen = \"127.0.0.1:6679\"`",
        ),
        (
            "[storage]\nversions = 3\n",
            "kvd.toml:2:1: unknown key \"storage.versions\"; `kvd config --help` lists all keys",
        ),
        ("server = 3\n", "kvd.toml:1:1: \"server\" is a table; set its keys individually, as server.KEY"),
        (
            "[server]\nlisten = 7480\n",
            "kvd.toml:2:10: expected HOST:PORT, tls:HOST:PORT or unix:PATH, or a list of them; for example: \
             `server.listen = [\"127.0.0.1:7480\"]`",
        ),
        (
            "[server]\nlisten = [\"unix:\"]\n",
            "kvd.toml:2:10: expected a socket path such as unix:/run/kvd.sock, found \"unix:\"; for example: \
             `server.listen = [\"127.0.0.1:7480\"]`",
        ),
        (
            "[server]\nsocket_mode = \"rw\"\n",
            "kvd.toml:2:15: expected an octal mode such as \"0660\", found \"rw\"; for example: `server.socket_mode \
             = \"0600\"`",
        ),
        (
            "[limits]\nvalue_bytes_max = \"64 potatoes\"\n",
            "kvd.toml:2:19: invalid value: string \"64 potatoes\", expected a size: bytes, or a number with a unit \
             such as \"64MiB\" or \"64MB\"; for example: `limits.value_bytes_max = 67108864`",
        ),
        (
            "[limits]\nconnections_max = -1\n",
            "kvd.toml:2:19: invalid value: integer `-1`, expected a whole number; for example: \
             `limits.connections_max = 16384`",
        ),
        (
            "[limits]\nheader_timeout = \"10\"\n",
            "kvd.toml:2:18: expected a duration such as \"10s\" or \"5m\", found \"10\": time unit needed, for \
             example 10sec or 10ms; for example: `limits.header_timeout = \"10s\"`",
        ),
        (
            "[expiry]\ndefault_ttl = \"never\"\n",
            "kvd.toml:2:15: expected \"none\" or a duration such as \"10s\" or \"1h\", found \"never\": expected \
             number at 0; for example: `expiry.default_ttl = \"none\"`",
        ),
        (
            "[log]\nlevel = \"loud\"\n",
            "kvd.toml:2:9: unknown variant `loud`, expected one of `trace`, `debug`, `info`, `warn`, `error`; for \
             example: `log.level = \"info\"`",
        ),
        (
            "[log]\nlevel = \"info\"\nlevel = \"warn\"\n",
            "kvd.toml:3:1: duplicate key `level`: put each setting into the table that already exists, and set it only once",
        ),
        (
            "[tls]\n[log]\n[tls]\n",
            "kvd.toml:3:2: duplicate key `tls`: put each setting into the table that already exists, and set it only once",
        ),
        ("[log\n", "kvd.toml:1:5: unclosed table, expected `]`"),
    ] {
        assert_eq!(Check::new().file("kvd.toml", text).rejected(), error, "{text}");
    }
}

#[test]
fn other_errors_name_the_variable_or_argument() {
    let unknown = Check::new().env("KVD_LOG__LEVLE", "info").rejected();
    assert_eq!(unknown, "environment variable KVD_LOG__LEVLE: unknown key \"log.levle\"; did you mean \"log.level\"?");

    let of_another_version = Check::new().env("KVD_REPLICATION__PEERS", "3").rejected();
    assert!(
        of_another_version.starts_with("environment variable KVD_REPLICATION__PEERS: unknown key"),
        "{of_another_version}"
    );

    let wrong = Check::new().env("KVD_SERVER__WORKERS", "many").rejected();
    assert_eq!(
        wrong.split("; ").next().unwrap(),
        "environment variable KVD_SERVER__WORKERS: invalid value: string \"many\", expected a whole number"
    );

    let unknown = Check::new().args(&["--set", "log.lvel=info"]).rejected();
    assert_eq!(unknown, "--set log.lvel=info: unknown key \"log.lvel\"; did you mean \"log.level\"?");

    let incomplete = Check::new().args(&["--set", "log.level"]).rejected();
    assert_eq!(incomplete, "--set log.level: expected section.key=value, such as log.level=debug");

    let small = Check::new().env("KVD_log__level", "info").rejected();
    assert_eq!(small, "environment variable KVD_log__level: the name must be in upper case: KVD_LOG__LEVEL");

    let one_underscore = Check::new().env("KVD_SERVER_LISTEN", "127.0.0.1:0").rejected();
    assert_eq!(
        one_underscore,
        "environment variable KVD_SERVER_LISTEN: unknown setting; did you mean KVD_SERVER__LISTEN?"
    );

    Check::new().file("kvd.toml", "").env("KVD_URL", "http://h:1").env("KVD_TX", "1").accepted();

    let wrong = Check::new().args(&["--listen", "localhost"]).rejected();
    assert!(
        wrong.starts_with(
            "--listen: expected a listen address (HOST:PORT, tls:HOST:PORT or unix:PATH), found \
         \"localhost\""
        ),
        "{wrong}"
    );
}

#[test]
fn a_memory_limit_is_a_size_and_shown_as_given() {
    let shown = Check::new().args(&["--max-memory", "64MiB", "--set", "memory.policy=evict"]).accepted();
    assert!(shown.contains("64MiB") && shown.contains("--max-memory"), "{shown}");
    assert!(shown.contains("evict"), "{shown}");

    let refused = Check::new().args(&["--max-memory", "much"]).rejected();
    assert!(refused.starts_with("--max-memory: ") && refused.contains("a size: bytes"), "{refused}");

    let refused = Check::new().args(&["--set", "memory.policy=lru"]).rejected();
    assert!(refused.contains("expected one of `reject`, `evict`, `volatile`"), "{refused}");
}

#[test]
fn invalid_flag_value_gets_a_specific_message() {
    let output = Check::new().args(&["--workers", "x"]).run();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr.contains("'x'") && stderr.contains("a whole number of threads, such as 4"), "{stderr}");
}

#[test]
fn flags_win_over_set_over_environment_over_file() {
    let file = "[log]\nlevel = \"error\"\nformat = \"json\"\n[server]\nworkers = 1\nstop_timeout = \"1s\"\n";
    let checked = Check::new()
        .file("kvd.toml", file)
        .env("KVD_LOG__LEVEL", "warn")
        .env("KVD_SERVER__WORKERS", "2")
        .env("KVD_SERVER__STOP_TIMEOUT", "2s")
        .args(&["--set", "log.level=info", "--set", "server.workers=3", "--log-level", "trace"])
        .accepted();
    assert_eq!(
        checked,
        "configuration file kvd.toml\n\
         log.format = \"json\"  (kvd.toml:3:1)\n\
         log.level = \"trace\"  (--log-level)\n\
         server.stop_timeout = \"2s\"  (environment variable KVD_SERVER__STOP_TIMEOUT)\n\
         server.workers = 3  (--set server.workers=3)\n\
         ok\n"
    );
}

#[test]
fn variables_and_flags_are_parsed_as_the_type_of_their_key() {
    let checked = Check::new()
        .file("kvd.toml", "")
        .env("KVD_STORAGE__DIR", "123")
        .env("KVD_LIMITS__VALUE_BYTES_MAX", "1MiB")
        .env("KVD_STORAGE__IN_MEMORY", "true")
        .args(&["--set", "http.allowed_hosts=a.example, b.example", "--set", "limits.batch_items_max=7"])
        .args(&["--listen", "127.0.0.1:1", "--listen", "[::1]:2"])
        .accepted();

    for line in [
        "http.allowed_hosts = [\"a.example\", \"b.example\"]",
        "limits.batch_items_max = 7",
        "limits.value_bytes_max = \"1MiB\"",
        "server.listen = [\"127.0.0.1:1\", \"[::1]:2\"]",
        "storage.dir = \"123\"",
        "storage.in_memory = true",
    ] {
        assert!(checked.contains(&format!("\n{line}  (")), "{line} is not in\n{checked}");
    }
}

#[test]
fn default_ttl_is_none_or_within_range() {
    for (text, refusal) in [
        ("none", None),
        ("1ms", None),
        ("36500d", None),
        ("0s", Some("from 1ms to 36500d")),
        ("999us", Some("from 1ms to 36500d")),
        ("36501d", Some("from 1ms to 36500d")),
        ("-1s", Some("expected \"none\" or a duration")),
    ] {
        let check = Check::new().env("KVD_EXPIRY__DEFAULT_TTL", text);
        match refusal {
            None => assert!(check.accepted().contains(&format!("expiry.default_ttl = \"{text}\"")), "{text}"),
            Some(refusal) => {
                let refused = check.rejected();
                assert!(refused.contains(refusal) && refused.contains("KVD_EXPIRY__DEFAULT_TTL"), "{text}: {refused}");
            }
        }
    }

    let transactions = Check::new().args(&["--set", "limits.transactions_bytes_max=1MiB"]).rejected();
    assert!(transactions.starts_with("limits.batch_bytes_max (the default): "), "{transactions}");
}

#[test]
fn explicit_file_takes_precedence_over_default_locations() {
    let file_in = |checked: String| checked.lines().next().unwrap().to_owned();
    let everywhere = || {
        let check =
            Check::new().file("kvd.toml", "").file("xdg/kvd/kvd.toml", "").file("a.toml", "").file("b.toml", "");
        let xdg = check.dir.path().join("xdg");
        check.env("XDG_CONFIG_HOME", xdg)
    };

    let by_flag = everywhere().env("KVD_CONFIG", "b.toml").args(&["--config", "a.toml"]);
    assert_eq!(file_in(by_flag.accepted()), "configuration file a.toml");
    let by_variable = everywhere().env("KVD_CONFIG", "b.toml");
    assert_eq!(file_in(by_variable.accepted()), "configuration file b.toml");
    assert_eq!(file_in(everywhere().accepted()), "configuration file kvd.toml");

    let of_user = Check::new().file(".config/kvd/kvd.toml", "");
    let path = of_user.dir.path().join(".config/kvd/kvd.toml");
    assert_eq!(file_in(of_user.accepted()), format!("configuration file {}", path.display()));
}

#[test]
fn explicit_file_must_exist() {
    let by_flag = Check::new().args(&["--config", "absent.toml"]).rejected();
    assert!(by_flag.starts_with("cannot read the configuration file absent.toml: No such file"), "{by_flag}");
    assert!(by_flag.ends_with("specified by --config; create one with `kvd config init FILE`"), "{by_flag}");
    let by_variable = Check::new().env("KVD_CONFIG", "absent.toml").rejected();
    assert!(by_variable.contains("specified by KVD_CONFIG;"), "{by_variable}");
}

#[test]
fn public_address_without_tokens_requires_opt_in() {
    for public in ["0.0.0.0:0", "[::]:0", "192.0.2.1:7480", "[::ffff:192.0.2.1]:7480"] {
        let error = Check::new().file("kvd.toml", "").args(&["--listen", "127.0.0.1:0", "--listen", public]).rejected();
        assert!(error.starts_with(&format!("server.listen (--listen): {public} is reachable")), "{error}");
        assert!(error.ends_with("--set security.insecure_no_auth=true"), "{error}");
        let consent = "security.insecure_no_auth=true";
        Check::new().file("kvd.toml", "").args(&["--listen", public, "--set", consent]).accepted();
    }

    let resp = Check::new().file("kvd.toml", "").args(&["--resp", "0.0.0.0:0"]).rejected();
    assert!(resp.starts_with("resp.listen (--resp): 0.0.0.0:0 is reachable"), "{resp}");

    for private in ["127.0.0.1:0", "127.1.2.3:0", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
        Check::new().file("kvd.toml", "").args(&["--listen", private]).accepted();
    }
}

#[test]
fn resp_flag_accepts_an_address_or_off() {
    for accepted in ["off", "6679", "127.0.0.1:0", "[::1]:6679", "unix:/run/kvd.sock"] {
        let checked = Check::new().file("kvd.toml", "").args(&["--resp", accepted]).accepted();
        assert!(checked.contains(&format!("resp.listen = \"{accepted}\"  (--resp)")), "{checked}");
    }

    for wrong in ["on", "unix:", ""] {
        let refused = Check::new().file("kvd.toml", "").args(&["--resp", wrong]).rejected();
        let names_the_value = refused.contains(&format!("found \"{wrong}\""));
        assert!(refused.starts_with("--resp: expected ") && names_the_value, "{refused}");
    }
}

#[test]
fn invalid_settings_are_rejected() {
    for (assignment, error) in [
        ("server.workers=0", "expected at least 1, found 0"),
        ("server.workers=1025", "expected at most 1024, found 1025"),
        ("history.versions=1001", "expected at most 1000, found 1001"),
        ("server.listen=", "expected at least one address"),
        ("server.stop_timeout=0s", "expected a duration above 0 and at most 24h"),
        ("limits.keep_alive_timeout=25h", "expected a duration above 0 and at most 24h"),
        ("limits.key_bytes_max=65537", "expected at most 65536, found 65537"),
        ("limits.header_bytes_max=8191", "expected at least 8192, found 8191"),
        ("limits.batch_items_max=0", "expected at least 1, found 0"),
        ("limits.connections_max=0", "expected at least 1, found 0"),
        (
            "limits.value_bytes_max=134217729",
            "134217729 bytes exceeds limits.batch_bytes_max (the default), which is 134217728",
        ),
        (
            "limits.inbound_bytes_max=100MB",
            "134217728 bytes exceeds limits.inbound_bytes_max (--set limits.inbound_bytes_max=100MB), which is \
             100000000",
        ),
        (
            "http.allowed_hosts=kv.example.com:80",
            "expected a host name without a port, such as kv.example.com or *.example.com, found \"kv.example.com:80\"",
        ),
        (
            "http.allowed_origins=https://app.example/",
            "expected an origin such as https://app.example.com or http://localhost:5173, without a path, a wildcard or a \
             default port, found \"https://app.example/\"",
        ),
        ("memory.max=1000000", "expected at least 1048576, found 1000000"),
        ("memory.policy=evict", "eviction requires a memory limit; set one with --max-memory or memory.max"),
        (
            "http.allowed_hosts=http://a",
            "expected a host name without a port, such as kv.example.com or *.example.com, found \"http://a\"",
        ),
        (
            "http.allowed_hosts=*",
            "expected a host name without a port, such as kv.example.com or *.example.com, found \"*\"",
        ),
    ] {
        let refused = Check::new().file("kvd.toml", "").args(&["--set", assignment]).rejected();
        assert!(refused.ends_with(&format!("): {error}")), "{assignment}: {refused}");
    }
}

#[test]
fn without_a_home_the_data_directory_must_be_named() {
    let homeless = |check: Check| {
        let mut check = check.file("kvd.toml", "");
        check.command.env_remove("HOME");
        check
    };
    homeless(Check::of(unprivileged::kvd())).args(&["--data-dir", "data"]).accepted();
    assert!(homeless(Check::of(unprivileged::kvd())).rejected().ends_with("specify one with --data-dir"));

    if !geteuid().is_root() {
        return not_tested("the default data directory of root: requires root");
    }
    // For root, the data directory defaults to /var/lib/kvd.
    homeless(Check::new()).accepted();
}

#[test]
fn the_example_file_is_accepted_by_the_server() {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../kvd.example.toml");
    Check::new().args(&["--config", example.to_str().unwrap()]).accepted();
}

/// Runs `kvd config` with `args` in the directory of `check`. Returns the exit code, standard output and standard
/// error.
fn config(check: &Check, args: &[&str]) -> (Option<i32>, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvd"));
    command.env_clear().env("HOME", check.dir.path()).current_dir(check.dir.path()).arg("config").args(args);
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn config_show_prints_an_equivalent_file() {
    let check = Check::new().file("kvd.toml", "[log]\nlevel = \"warn\"\n");
    let (code, shown, stderr) = config(&check, &["show", "--set", "limits.value_bytes_max=1MiB", "--origin"]);
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
    for line in [
        "log.level = \"warn\"  # kvd.toml:2:1",
        "limits.value_bytes_max = \"1MiB\"  # --set limits.value_bytes_max=1MiB",
        "storage.fsync = \"interval\"  # the default",
        "# memory.max is not set",
    ] {
        assert!(shown.lines().any(|shown| shown == line), "{line} is not in\n{shown}");
    }

    let (_, without_origin, _) = config(&check, &["show", "--set", "limits.value_bytes_max=1MiB"]);
    assert!(!without_origin.contains("the default"), "{without_origin}");

    let check = check.file("shown.toml", &shown);
    let (code, reloaded, stderr) = config(&check, &["show", "--config", "shown.toml"]);
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
    assert_eq!(reloaded, without_origin);
}

#[test]
fn a_file_may_be_saved_by_any_editor() {
    let text = "\u{feff}[server]\r\nlisten = \"127.0.0.1:1\"\r\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), &utf16] {
        let check = Check::new();
        std::fs::write(check.dir.path().join("kvd.toml"), bytes).unwrap();
        assert!(check.accepted().contains("\nserver.listen = \"127.0.0.1:1\"  (kvd.toml:2:1)"));
    }

    let check = Check::new();
    std::fs::write(check.dir.path().join("kvd.toml"), b"# f\xfcr\n").unwrap();
    let error = "cannot read the configuration file kvd.toml: line 1 is not UTF-8 (possibly Windows-1252): save the \
         file as UTF-8; specify another file with --config";
    assert_eq!(check.rejected(), error);
}

#[test]
fn file_created_by_root_is_readable_by_the_service_user() {
    if !geteuid().is_root() {
        return not_tested("a configuration file that root creates: requires root");
    }
    assert_eq!(modes_after_init(&Command::new(env!("CARGO_BIN_EXE_kvd"))), [0o755, 0o755, 0o644]);
}

#[test]
fn file_created_by_an_ordinary_user_follows_the_umask() {
    assert_eq!(modes_after_init(&unprivileged::kvd()), [0o700, 0o700, 0o600]);
}

/// Runs `kvd config init` with the umask 077, and returns the modes of the two new directories and of the file.
fn modes_after_init(kvd: &Command) -> [u32; 3] {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"umask 077; "$@" config init etc/kvd/kvd.toml"#, "sh"]);
    let output = shell.arg(kvd.get_program()).args(kvd.get_args()).current_dir(dir.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let mode = |path: &str| std::fs::metadata(dir.path().join(path)).unwrap().permissions().mode() & 0o777;
    ["etc", "etc/kvd", "etc/kvd/kvd.toml"].map(mode)
}

#[test]
fn config_init_never_overwrites_a_file() {
    let check = Check::new();
    let example = include_str!("../../../kvd.example.toml");
    assert_eq!(config(&check, &["init", "-"]), (Some(0), example.to_owned(), String::new()));

    assert_eq!(config(&check, &["init", "etc/kvd/kvd.toml"]).0, Some(0), "missing directories are created");
    let (code, stdout, _) = config(&check, &["init"]);
    assert_eq!((code, stdout.starts_with("wrote the default configuration to kvd.toml;")), (Some(0), true), "{stdout}");
    let path = check.dir.path().join("kvd.toml");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), example);

    std::fs::write(&path, "log.level = \"warn\"\n").unwrap();
    let (code, _, error) = config(&check, &["init"]);
    assert_eq!(code, Some(1));
    assert!(error.starts_with("kvd: kvd.toml already exists and was not changed"), "{error}");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "log.level = \"warn\"\n");
    check.accepted();
}

#[test]
fn durations_in_months_get_a_warning() {
    let warning = r#"M means months, so "30M" is about 913 days. Write "30m" for minutes, or "30months" for months"#;
    for (check, origin) in [
        (Check::new().file("kvd.toml", "expiry.default_ttl = '30M'"), "expiry.default_ttl (kvd.toml:1:8)"),
        (
            Check::new().env("KVD_STORAGE__KEEP_FOR", "30M"),
            "storage.keep_for (environment variable KVD_STORAGE__KEEP_FOR)",
        ),
        (Check::new().args(&["--set", "slow_log.threshold=30M"]), "slow_log.threshold (--set slow_log.threshold=30M)"),
    ] {
        let shown = check.accepted();
        assert!(shown.contains(&format!("{origin}: {warning}")), "{shown}");
    }

    assert!(Check::new().args(&["--set", "backup.every=1M 2d"]).accepted().contains("M means months"));
    assert!(Check::new().args(&["--set", "limits.header_timeout=30M"]).rejected().ends_with(warning));

    for setting in ["expiry.default_ttl=30m", "expiry.default_ttl=30months", "memory.max=30M", "cluster.zone=30M"] {
        assert!(!Check::new().args(&["--set", setting]).accepted().contains("M means months"), "{setting}");
    }
}
