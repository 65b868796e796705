//! Tests creating, using and revoking tokens on a running server.

use std::fs;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kvd_testkit::{EventStream, Launch, RawConnection};

use crate::secure::guarded::{AuthServer, bearer};

#[test]
fn one_secret_works_in_every_client_until_it_is_revoked() {
    let guarded = AuthServer::start("", &[]);
    let secret = guarded.token(&["create", "worker", "--read=config/", "--write=jobs/"]);
    let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("worker:{secret}")));
    for authorization in [bearer(&secret), basic] {
        let status = guarded.request(&authorization, "PUT /v1/keys/jobs/1", "done").status;
        assert_eq!(status, if authorization.starts_with("Bea") { 201 } else { 204 });
        assert_eq!(guarded.request(&authorization, "GET /v1/keys/jobs/1", "").text(), "done");
        assert_eq!(guarded.request(&authorization, "GET /v1/keys/other", "").status, 403);
    }

    let other = format!("Basic {}", BASE64_STANDARD.encode(format!("ops:{secret}")));
    assert_eq!(guarded.request(&other, "GET /v1/keys/jobs/1", "").status, 401, "the name belongs to another token");
    let whoami = guarded.request(&bearer(&secret), "GET /v1/whoami", "");
    assert_eq!(
        whoami.text(),
        r#"{"name":"worker","read":["config/"],"write":["jobs/"],"admin":false,"expires_at_ms":null}"#
    );

    let mut resp = guarded.resp(&secret);
    assert_eq!(resp.run_line("ACL WHOAMI"), "\"worker\"");
    assert_eq!(resp.run_line("GET jobs/1"), "\"done\"");
    assert_eq!(resp.run_line(&format!("HELLO 3 AUTH worker {secret}")).split(',').next(), Some("{\"server\""));
    assert_eq!(resp.run_line("SET config/a 1"), "(error) NOPERM No permissions to access a key");
    assert_eq!(
        resp.run_line("FLUSHALL"),
        "(error) NOPERM User worker has no permissions to run the 'flushall' command"
    );

    let mut kept = RawConnection::open(guarded.server.address());
    assert_eq!(guarded.request_on(&mut kept, &bearer(&secret), "GET /v1/keys/jobs/1", "").status, 200);
    let authorization = bearer(&secret);
    let headers = format!("Authorization: {authorization}\n");
    let [mut busy, mut idle] = ["jobs/", "config/"]
        .map(|prefix| EventStream::open(guarded.server.address(), &format!("/v1/watch?prefix={prefix}"), &headers));

    guarded.token(&["revoke", "worker"]);
    assert_eq!(guarded.resp(&guarded.admin).run_line("SET jobs/2 secret"), "OK");
    assert_eq!(guarded.request_on(&mut kept, &authorization, "GET /v1/keys/jobs/1", "").status, 401);
    assert_eq!(resp.run_line("GET jobs/1"), "(error) NOAUTH Authentication required.");

    for watch in [&mut busy, &mut idle] {
        let blocks: Vec<_> = std::iter::from_fn(|| watch.next_block()).collect();
        assert!(blocks.iter().all(|block| block.data.is_none()), "{blocks:?}");
        assert!(watch.ended_cleanly() && blocks.last().unwrap().comment.contains("revoked"), "{blocks:?}");
    }

    assert_eq!(guarded.token(&["export"]), std::fs::read_to_string(guarded.path("tokens.toml")).unwrap().trim());
}

#[test]
fn batch_with_one_forbidden_key_is_rejected_entirely() {
    let guarded = AuthServer::start("", &[]);
    let authorization = bearer(&guarded.token(&["create", "worker", "--write=jobs/"]));
    let sets = r#"{"items":[{"key":"jobs/1","value":"1"},{"key":"other","value":"1"}]}"#;
    let refused = guarded.request(&authorization, "POST /v1/mset", sets);
    assert_eq!(refused.status, 403);
    let text = refused.text();
    assert!(text.contains("\"pointer\":\"#/items/1\""), "{text}");
    assert!(text.contains(r#"may only write keys that start with \"jobs/\""#), "{text}");

    let checks = r#"{"checks":[{"key":"other","absent":true}],"ops":[{"op":"set","key":"jobs/1","value":"1"}]}"#;
    assert_eq!(
        guarded.request(&authorization, "POST /v1/txn", checks).status,
        403,
        "a condition also reveals information about \
         a key"
    );

    let mut resp = guarded.resp(&guarded.token(&["create", "another", "--write=jobs/"]));
    assert_eq!(resp.run_line("MSET jobs/1 1 other 1"), "(error) NOPERM No permissions to access a key");
    assert_eq!(resp.run_line("MULTI"), "OK");
    assert_eq!(resp.run_line("SET jobs/1 1"), "QUEUED");
    assert_eq!(resp.run_line("SET other 1"), "(error) NOPERM No permissions to access a key");
    assert!(resp.run_line("EXEC").contains("EXECABORT"));
    assert_eq!(guarded.request(&bearer(&guarded.admin), "GET /v1/keys/jobs/1", "").status, 404);

    fs::write(guarded.path("table.csv"), "jobs/2,2\nother,2\n").unwrap();
    let secret = guarded.token(&["create", "importer", "--write=jobs/"]);
    let imported = guarded.run_as(&secret, &["import", "table.csv"]);
    assert_eq!(imported.status.code(), Some(6), "{imported:?}");
    assert_eq!(guarded.request(&bearer(&guarded.admin), "GET /v1/keys/jobs/2", "").status, 404);
}

#[test]
fn transaction_is_accessible_only_to_the_token_that_began_it() {
    let guarded = AuthServer::start("", &[]);
    let [owner, other] = ["one", "other"].map(|name| bearer(&guarded.token(&["create", name, "--write"])));
    let response = guarded.request(&owner, "POST /v1/tx", r#"{"mode":"read-write"}"#);
    assert_eq!(response.status, 201, "{response:?}");
    let location = String::from_utf8(response.header("location").unwrap().as_bytes().to_vec()).unwrap();
    assert_eq!(guarded.request(&other, &format!("POST {location}/commit"), "").status, 410);
    assert_eq!(guarded.request(&owner, &format!("POST {location}/commit"), "").status, 200);
    assert_eq!(
        guarded.request(&other, &format!("POST {location}/commit"), "").status,
        410,
        "the outcome is private too"
    );
}

#[test]
fn local_administration_needs_no_token_and_is_audited() {
    let guarded = AuthServer::start("log.level = 'error'\n", &[]);
    let data = guarded.server.data_dir();
    let data = data.to_str().unwrap();
    for command in ["status", "reload"] {
        let output = guarded.run("kvd", &[command, "--data-dir", data]);
        assert!(output.status.success(), "{command}: {output:?}");
    }

    // An operator who has lost all tokens can still use the admin socket.
    let socket = format!("unix://{data}/kvd.admin.sock");
    let output = guarded.run("kvcli", &["--url", &socket, "set", "a=1"]);
    assert!(output.status.success(), "{output:?}");

    let worker = guarded.token(&["create", "worker", "--write=a"]);
    assert_eq!(guarded.request(&bearer(&worker), "DELETE /v1/keys?all=true", "").status, 403);
    assert_eq!(guarded.request(&bearer(&guarded.admin), "DELETE /v1/keys?all=true", "").status, 200);
    assert_eq!(guarded.request("Bearer kvd_wrong", "GET /v1/keys/a", "").status, 401);
    guarded.resp(&worker).run_line("CONFIG SET port 1");

    let log = guarded.server.log();
    for (token, action, outcome) in [
        ("owner", "reload", "allowed"),
        ("worker", "clear", "refused"),
        ("ops", "clear", "allowed"),
        ("worker", "config set", "refused"),
    ] {
        let is_line = |line: &str| {
            [("target", "audit"), ("token", token), ("action", action), ("outcome", outcome)]
                .iter()
                .all(|(field, value)| line.contains(&format!("\"{field}\":\"{value}\"")))
        };
        assert!(log.lines().any(is_line), "{token} {action} {outcome}: {log}");
    }

    let metrics = guarded.request(&bearer(&worker), "GET /metrics", "");
    assert!(metrics.text().contains("\nkvd_auth_failures_total 1\n"), "{}", metrics.text());

    // Secrets must not appear in the log, the token file or the command line.
    let tokens = fs::read_to_string(guarded.path("tokens.toml")).unwrap();
    let line = fs::read(format!("/proc/{}/cmdline", guarded.server.pid())).unwrap();
    for secret in [&worker, &guarded.admin] {
        assert!(!log.contains(secret.as_str()) && !tokens.contains(secret.as_str()));
        assert!(!line.windows(secret.len()).any(|part| part == secret.as_bytes()));
    }
}

#[test]
fn a_file_without_tokens_stops_a_start_and_fails_a_reload() {
    let mut guarded = AuthServer::start("", &[]);
    let tokens = guarded.path("tokens.toml");
    let data = guarded.server.data_dir();
    let good = fs::read(&tokens).unwrap();

    for (text, expected) in
        [("", "contains no tokens"), ("[token.a]\nsha256 = 1", "cannot load tokens"), ("x", "cannot load tokens")]
    {
        fs::write(&tokens, text).unwrap();
        let output = guarded.run("kvd", &["reload", "--data-dir", data.to_str().unwrap()]);
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && error.contains(expected), "{error}");
        assert_eq!(guarded.request("", "GET /v1/keys/a", "").status, 401, "the previous tokens are still required");
        assert_eq!(guarded.request(&bearer(&guarded.admin), "GET /v1/keys/a", "").status, 404);
    }

    fs::remove_file(&tokens).unwrap();
    guarded.server.stop();
    let failed = guarded.server.failing_start();
    assert!(!failed.status.success());
    assert!(String::from_utf8(failed.stderr).unwrap().contains("does not exist"));

    fs::write(&tokens, good).unwrap();
    guarded.server.restart();
    assert_eq!(guarded.request(&bearer(&guarded.admin), "GET /v1/keys/a", "").status, 404);
}

#[test]
fn reload_never_disables_authentication() {
    let guarded = AuthServer::start("", &[]);
    let data = guarded.server.data_dir();
    fs::write(guarded.path("kvd.toml"), "").unwrap();
    let output = guarded.run("kvd", &["reload", "--data-dir", data.to_str().unwrap()]);
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.success() && stdout.contains("need a restart") && stdout.contains("security.tokens"),
        "{stdout}"
    );
    assert_eq!(guarded.request("", "GET /v1/keys/a", "").status, 401);
    assert_eq!(guarded.request(&bearer(&guarded.admin), "GET /v1/keys/a", "").status, 404);
}

#[test]
fn kvcli_login_saves_a_token() {
    let guarded = AuthServer::start("", &[]);
    let url = guarded.server.url();
    let refused = guarded.run("kvcli", &["--url", &url, "get", "a"]);
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(6) && error.contains("kvcli login URL"), "{error}");

    let login = |secret: &str, more: &[&str]| {
        use std::io::Write as _;
        let mut command = guarded.server.launch().command("kvcli");
        command.env("HOME", guarded.dir.path()).env_remove("XDG_CONFIG_HOME").args(["login", &url]).args(more);
        let mut child = command
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        writeln!(child.stdin.take().unwrap(), "{secret}").unwrap();
        child.wait_with_output().unwrap()
    };
    assert_eq!(login("kvd_wrong", &[]).status.code(), Some(6));

    let log_in_as_admin = |more: &[&str]| {
        let output = login(&guarded.admin, more);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };

    // The local kvd.toml has another address, which kvcli would use without `--profile`.
    let message = log_in_as_admin(&[]);
    assert!(message.contains("you are ops, with full access; `kvcli --profile default` now connects to"), "{message}");
    assert!(log_in_as_admin(&["--profile", "work"]).contains("`kvcli --profile work` now connects to"));
    assert!(guarded.run("kvcli", &["--profile", "work", "set", "b=1"]).status.success());

    // Without a local server configuration, kvcli now uses the saved profile by default.
    let mut command = guarded.server.launch().command("kvcli");
    command.env("HOME", guarded.dir.path()).env_remove("XDG_CONFIG_HOME").env("KVD_CONFIG", "");
    assert!(command.args(["set", "a=1"]).status().unwrap().success());
    for name in ["127.0.0.1", "localhost"] {
        let url = url.replace("127.0.0.1", name);
        assert_eq!(guarded.run("kvcli", &["--url", &url, "get", "a"]).stdout, b"1", "{url}");
    }

    let permissions = fs::metadata(guarded.path(".config/kvd/default.token")).unwrap().permissions();
    let mode = std::os::unix::fs::PermissionsExt::mode(&permissions);
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn first_token_can_be_created_while_the_configuration_is_invalid() {
    let dir = tempfile::tempdir().unwrap();
    let kvd = |args: &[&str]| {
        let mut command = Launch::with(&[]).command("kvd");
        command.env("HOME", dir.path()).env_remove("XDG_CONFIG_HOME").current_dir(dir.path());
        command.env("KVD_CONFIG", dir.path().join("kvd.toml")).args(args).output().unwrap()
    };

    fs::write(dir.path().join("kvd.toml"), "server.listen = 'tls:0.0.0.0:7481'\n").unwrap();
    let refused = kvd(&["config", "check"]);
    assert!(refused.status.code() == Some(2), "{refused:?}");

    let created = kvd(&["token", "create", "me", "--admin"]);
    assert!(created.status.success() && created.stdout.starts_with(b"kvd_"), "{created:?}");
    let stderr = String::from_utf8(created.stderr).unwrap();
    assert!(stderr.contains(&format!("tokens = \"{}\"", dir.path().join("tokens.toml").display())), "{stderr}");
}
