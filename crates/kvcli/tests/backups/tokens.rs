//! Tests that a backup has the tokens, and that a restore brings them back unless the store has revoked them.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use kvd_testkit::{Launch, Nodes, Server};

use super::Operator;

/// A token file, and an operator for each of its tokens.
pub(super) struct Team<const N: usize> {
    pub(super) setting: String,
    pub(super) members: [Operator; N],
}

impl<const N: usize> Team<N> {
    /// The first token is an administrator. The others have `permissions`, which are flags of `kvd token create`.
    pub(super) fn new(names: [&str; N], permissions: &[&str]) -> Team<N> {
        let mut members = names.map(|_| Operator::new());
        let config = members[0].path("kvd.toml");
        let file = members[0].path("tokens.toml");
        let settings = format!("[security]\ntokens = {file:?}\n[storage]\ndir = {:?}", members[0].path("data"));
        fs::write(&config, settings).unwrap();

        for (member, name) in members.iter_mut().zip(names) {
            let permissions = if name == names[0] { &["--admin"] } else { permissions };
            let mut create = Launch::default().command("kvd");
            create.env("KVD_CONFIG", &config).args(["token", "create", name]).args(permissions);

            let output = create.output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            member.set("KVD_TOKEN", str::from_utf8(&output.stdout).unwrap().trim());
        }
        Team { setting: format!("--set=security.tokens={}", file.display()), members }
    }
}

fn team<const N: usize>(names: [&str; N]) -> Team<N> {
    Team::new(names, &["--read"])
}

/// Runs `kvd token` for a running server, and returns its standard output.
#[track_caller]
fn kvd_token(server: &Server, line: &str) -> String {
    let mut command = Launch::default().command("kvd");
    command.arg("token").args(line.split(' ')).arg("--data-dir").arg(server.data_dir());

    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    str::from_utf8(&output.stdout).unwrap().trim().to_owned()
}

/// Revokes the tokens `gone` and `rotated`, and returns an operator with a new token that is also named `rotated`.
fn revoke_and_rotate(server: &Server) -> Operator {
    kvd_token(server, "revoke gone");
    kvd_token(server, "revoke rotated");

    let mut successor = Operator::new();
    successor.set("KVD_TOKEN", &kvd_token(server, "create rotated --read"));
    successor
}

const LEFT_OUT: &str = "the store has revoked or changed them: gone, rotated\n";

const NAMES: [&str; 4] = ["ops", "kept", "gone", "rotated"];

fn revocations_survive_a_restore(server: &Server, [ops, kept, gone, rotated]: [Operator; 4]) {
    let url = server.url();
    ops.ok(&url, "set a=1");
    ops.ok(&url, "backup create saved");
    let successor = revoke_and_rotate(server);

    ops.fails(&url, "backup restore saved --replace --yes", 0, LEFT_OUT);
    for valid in [&kept, &successor] {
        assert_eq!(valid.ok(&url, "get a"), "1");
    }
    for revoked in [&gone, &rotated] {
        revoked.fails(&url, "get a", 6, "token");
    }

    ops.fails(&url, "backup restore saved --replace --yes --tokens-file restored.toml", 0, LEFT_OUT);
    let file: toml::Table = fs::read_to_string(ops.path("restored.toml")).unwrap().parse().unwrap();
    assert_eq!(Vec::from_iter(file["token"].as_table().unwrap().keys()), ["kept", "ops"]);
}

#[test]
fn revocations_survive_a_restore_into_the_same_standalone_server() {
    let Team { setting, members } = team(NAMES);
    revocations_survive_a_restore(&Server::start_with(&[&setting]), members);
}

#[test]
fn revocations_survive_a_restore_into_the_same_cluster() {
    let Team { setting, members } = team(NAMES);
    revocations_survive_a_restore(&Nodes::unpartitioned_with(2, &[&setting])[1], members);
}

#[test]
fn revocations_survive_a_restore_into_the_same_partitioned_store() {
    let Team { setting, members } = team(NAMES);
    revocations_survive_a_restore(&Nodes::start_with(2, 1, &[&setting])[0], members);
}

#[test]
fn revocations_survive_a_cutover_and_the_restore_of_another_stores_backup() {
    let Team { setting, members: [ops, gone, rotated] } = team(["ops", "gone", "rotated"]);
    fs::copy(ops.path("tokens.toml"), ops.path("source.toml")).unwrap();
    let source = Server::start_with(&[&format!("--set=security.tokens={}", ops.path("source.toml").display())]);
    ops.ok(&source.url(), "set a=1");
    ops.ok(&source.url(), "backup create saved");

    let nodes = Nodes::unpartitioned_with(1, &[&setting]);
    let url = nodes[0].url();
    let successor = revoke_and_rotate(&nodes[0]);
    let assert_revoked = || {
        assert_eq!(successor.ok(&url, "get a"), "1");
        gone.fails(&url, "get a", 6, "token");
        rotated.fails(&url, "get a", 6, "token");
    };

    ops.mirror(&format!("cutover --from {} --to {url}", source.url()), 0, LEFT_OUT);
    assert_revoked();
    ops.fails(&url, "backup restore saved --replace --yes", 0, LEFT_OUT);
    assert_revoked();
}

#[test]
fn cluster_gets_the_tokens_of_the_backup_and_keeps_the_callers() {
    let Team { setting, members: [old_ops, old_app] } = team(["ops", "app"]);
    let source = Server::start_with(&[&setting]);
    old_ops.ok(&source.url(), "set a=1");

    old_app.fails(&source.url(), "backup create saved", 6, "--no-tokens");
    old_app.ok(&source.url(), "backup create saved --no-tokens");
    old_app.fails(&source.url(), "backup restore saved --replace --yes", 6, "may write all keys");
    old_ops.ok(&source.url(), "backup create saved");

    let Team { setting, members: [rescue, new_app, extra] } = team(["rescue", "app", "extra"]);
    let restore = format!("backup restore {}", old_ops.path("saved").display());
    for nodes in [Nodes::unpartitioned_with(1, &[&setting]), Nodes::start_with(2, 1, &[&setting])] {
        let url = nodes[0].url();
        rescue.fails(&url, &restore, 2, "the current tokens app, extra");
        rescue.fails(&url, &format!("{restore} --yes"), 0, "these tokens become valid: app, ops");

        for valid in [&rescue, &old_ops, &old_app] {
            assert_eq!(valid.ok(&url, "get a"), "1");
        }
        for revoked in [&new_app, &extra] {
            revoked.fails(&url, "get a", 6, "token");
        }
    }
}

#[test]
fn standalone_server_gets_the_tokens_through_a_file() {
    let Team { setting, members: [ops] } = team(["ops"]);
    let source = Server::start_with(&[&setting]);
    let mut target = Server::start();
    ops.ok(&source.url(), "set a=1");
    ops.ok(&source.url(), "backup create saved");
    ops.ok(&source.url(), "backup restore saved --replace --yes");

    let anonymous = Operator::new();
    let url = target.url();
    let restore = format!("backup restore {}", ops.path("saved").display());
    anonymous.fails(&url, &restore, 2, "--tokens-file");
    fs::write(anonymous.path("taken"), "other tokens").unwrap();
    anonymous.fails(&url, &format!("{restore} --tokens-file taken"), 8, "cannot create taken");
    anonymous.ok(&url, &format!("{restore} --tokens-file tokens.toml"));

    target.stop();
    target.launch_mut().args.push(format!("--set=security.tokens={}", anonymous.path("tokens.toml").display()));
    target.restart();
    assert_eq!(ops.ok(&target.url(), "get a"), "1");
    anonymous.fails(&target.url(), "get a", 6, "token");
}

#[test]
fn restored_file_with_an_imported_password_is_private() {
    let Team { setting, members: [ops] } = team(["ops"]);
    let file = fs::read_to_string(ops.path("tokens.toml")).unwrap();
    fs::write(ops.path("tokens.toml"), format!("{file}imported = true\n")).unwrap();
    let source = Server::start_with(&[&setting]);
    ops.ok(&source.url(), "backup create saved");

    let empty = Server::start();
    ops.ok(&empty.url(), "backup restore saved --tokens-file restored.toml");
    assert!(fs::read_to_string(ops.path("restored.toml")).unwrap().contains("imported = true"));
    assert_eq!(fs::metadata(ops.path("restored.toml")).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn scheduled_backup_has_the_tokens() {
    let Team { setting, members: [ops, app] } = team(["ops", "app"]);
    let source = Server::start_with(&[&setting, &format!("--set=backup.to={}", ops.path("saved").display())]);
    super::schedule::wait_until(|| source.log().contains("created and verified"));

    let empty = Server::start();
    ops.ok(&empty.url(), "backup restore saved --tokens-file restored.toml");
    let target = Server::start_with(&[&format!("--set=security.tokens={}", ops.path("restored.toml").display())]);
    app.fails(&target.url(), "set a=1", 6, "");
    ops.ok(&target.url(), "set a=1");
}

#[test]
fn cutover_copies_the_tokens() {
    let Team { setting, members: [ops, app] } = team(["ops", "app"]);
    let source = Server::start_with(&[&setting]);
    ops.ok(&source.url(), "set a=1");

    // The target's token file has only the first token.
    let file = fs::read_to_string(ops.path("tokens.toml")).unwrap();
    let mut tokens: toml::Table = file.parse().unwrap();
    tokens["token"].as_table_mut().unwrap().remove("app");
    fs::write(ops.path("ops.toml"), tokens.to_string()).unwrap();
    let nodes = Nodes::start_with(2, 1, &[&format!("--set=security.tokens={}", ops.path("ops.toml").display())]);
    app.fails(&nodes[0].url(), "get a", 6, "token");

    let cutover = ["mirror", "cutover", "--from", &source.url(), "--to", &nodes[0].url()].map(str::to_owned);
    assert_eq!(app.command().args(&cutover).output().unwrap().status.code(), Some(6));

    // A refused cut-over must not change the target's tokens.
    ops.ok(&nodes[0].url(), "set own=1");
    assert_eq!(ops.command().args(&cutover).output().unwrap().status.code(), Some(5));
    app.fails(&nodes[0].url(), "get a", 6, "token");
    ops.ok(&nodes[0].url(), "delete own");

    let change = "{\"kvd_export\":2}\n{\"change\":\"delete\",\"key\":\"a\"}\n{\"end\":true,\"items\":1}\n";
    fs::write(app.path("change.ndjson"), change).unwrap();
    app.fails(&source.url(), "import change.ndjson", 6, "");

    assert!(ops.command().args(&cutover).status().unwrap().success());
    assert_eq!(app.ok(&nodes[0].url(), "get a"), "1");
}

#[test]
fn cutover_can_leave_out_the_tokens() {
    let Team { setting, members: [ops] } = team(["ops"]);
    let source = Server::start_with(&[&setting]);
    let target = Server::start();
    ops.ok(&source.url(), "set a=1");

    let cutover = format!("cutover --no-tokens --from {} --to {}", source.url(), target.url());
    ops.mirror(&cutover, 0, "the target accepts writes");
    assert_eq!(Operator::new().ok(&target.url(), "get a"), "1");
}

#[test]
fn token_that_cannot_clear_restores_only_without_replacing() {
    let Team { setting, members: [ops, app] } = Team::new(["ops", "app"], &["--write", "--no-clear"]);
    let server = Server::start_with(&[&setting]);
    let url = server.url();
    app.ok(&url, "set a=1");
    app.ok(&url, "backup create saved --no-tokens");

    for flags in ["--yes", "--yes --prefix a"] {
        app.fails(&url, &format!("backup restore saved --replace {flags}"), 6, "--replace needs a token");
    }
    app.fails(&url, "delete --all --yes", 6, "may not clear a database");
    assert_eq!(app.ok(&url, "get a"), "1");

    ops.ok(&url, "delete --all --yes");
    app.ok(&url, "backup restore saved");
    assert_eq!(app.ok(&url, "get a"), "1");
}
