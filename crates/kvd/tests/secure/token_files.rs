//! Tests which token file `kvd token` uses for the server selected by `--data-dir`, and what the command reports about
//! other servers.

use std::fs;
use std::path::Path;

use kvd_testkit::{Launch, Server};

use crate::secure::guarded::AuthServer;

/// Runs `kvd` with `--data-dir` and without a configuration file. Returns standard output and standard error.
#[track_caller]
fn kvd(data_dir: &Path, args: &[&str]) -> (String, String) {
    let output = Launch::default().command("kvd").args(args).arg("--data-dir").arg(data_dir).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn accepts(server: &Server, secret: &str) -> bool {
    let mut kvcli = server.launch().command("kvcli");
    kvcli.env("KVD_TOKEN", secret).args(["--url", &server.url(), "list"]).output().unwrap().status.success()
}

#[test]
fn without_a_configuration_file_tokens_are_in_the_data_directory() {
    let mut server = Server::start();
    let dir = server.data_dir();
    let (first, advice) = kvd(&dir, &["token", "create", "first", "--admin"]);
    let setting = format!("security.tokens={}", dir.join("tokens.toml").display());
    assert!(advice.contains(&format!("--set {setting}")), "{advice}");

    server.stop();
    server.launch_mut().args.extend(["--set".to_owned(), setting]);
    server.restart();
    let (second, _) = kvd(&dir, &["token", "create", "second", "--admin"]);
    assert!(accepts(&server, &first) && accepts(&server, &second));

    kvd(&dir, &["token", "revoke", "first"]);
    assert!(!accepts(&server, &first));
}

#[test]
fn the_data_directory_leads_to_the_token_file_of_its_server() {
    let guarded = AuthServer::start("", &[]);
    let (secret, _) = kvd(&guarded.server.data_dir(), &["token", "create", "new", "--admin"]);
    assert!(accepts(&guarded.server, &secret));
    assert!(fs::read_to_string(guarded.path("tokens.toml")).unwrap().contains("token.new"));
}

#[test]
fn only_servers_with_the_same_token_file_are_suggested_for_a_reload() {
    let related = AuthServer::start("", &[]);
    let unrelated = AuthServer::start("", &[]);
    let config = related.path("kvd.toml");
    let (_, advice) = kvd(&related.path("unused"), &["token", "create", "new", "--config", config.to_str().unwrap()]);
    let names = |guarded: &AuthServer| advice.contains(guarded.server.data_dir().to_str().unwrap());
    assert!(names(&related) && !names(&unrelated), "{advice}");
}

#[test]
fn the_list_of_a_stopped_member_has_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    kvd(&data_dir, &["token", "create", "me", "--admin"]);
    assert_eq!(kvd(&data_dir, &["token", "list"]).1, "");

    kvd(&data_dir, &["cluster", "init", "127.0.0.1:1"]);
    let config = dir.path().join("kvd.toml");
    fs::write(&config, format!("security.tokens = '{}'", data_dir.join("tokens.toml").display())).unwrap();

    for args in [&["token", "list"][..], &["token", "list", "--config", config.to_str().unwrap()]] {
        let (list, warning) = kvd(&data_dir, args);
        assert!(list.starts_with("me ") && warning.contains("may include revoked tokens"), "{list}{warning}");
    }
}

#[test]
fn a_running_server_without_tokens_does_not_get_the_files_of_another_configuration() {
    let server = Server::start();
    let other = tempfile::tempdir().unwrap();
    let config = other.path().join("kvd.toml");
    let other_tokens = other.path().join("tokens.toml");
    for (name, settings) in [("a", format!("security.tokens = '{}'", other_tokens.display())), ("b", String::new())] {
        fs::write(&config, settings).unwrap();
        kvd(&server.data_dir(), &["token", "create", name, "--admin", "--config", config.to_str().unwrap()]);
        let tokens = fs::read_to_string(server.data_dir().join("tokens.toml")).unwrap();
        assert!(tokens.contains(&format!("token.{name}")) && !other_tokens.exists(), "{tokens}");
    }
}
