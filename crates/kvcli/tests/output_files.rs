//! Tests the files that commands write: `-`, symbolic links, and the owner and mode of a replaced file.

use kvd_testkit::Server;
use rustix::process::geteuid;

use crate::user::User;

#[test]
fn a_dash_is_standard_output() {
    let server = Server::start();
    let user = User::at(server.url());
    user.ok("kvcli set A=1");

    for format in ["ndjson", "cbor", "env", "resp"] {
        let export = format!("kvcli export --format {format}");
        user.ok(&format!("{export} -f - > piped && test ! -e ./- && {export} -f ./- && cmp piped ./- && rm ./-"));
    }
    assert_eq!(user.ok("echo old > log && kvcli export --format env -f /dev/stdout >> log && cat log"), "old\nA=1\n");

    let rewind = format!("kvd rewind --data-dir {} --to-revision 0", server.data_dir().display());
    user.ok(&format!("{rewind} -f - > piped && test ! -e ./- && kvcli import piped"));
}

#[test]
fn tokens_and_certificates_accept_a_dash() {
    let (_server, user) = User::with_token("--write");

    let exported = user.ok("KVD_CONFIG=$HOME/server.toml kvd token export -f - && test ! -e ./-");
    assert!(exported.contains("[token.app]"), "{exported}");

    let empty = Server::start();
    user.ok("KVD_TOKEN=$(cat admin) kvcli backup create backups");
    user.ok(&format!("kvcli --url {} backup restore backups --tokens-file - >saved && test ! -e ./-", empty.url()));
    let saved: toml::Table = user.ok("cat saved").parse().unwrap();
    assert!(saved["token"].get("app").is_some(), "{saved}");

    user.ok("kvd cert new tls --host localhost && kvd cert client tls app");
    user.ok(&format!("kvcli login {} --cacert tls/ca.pem --cert tls/app.pem --key - < tls/app.key", empty.url()));
    user.ok("cmp tls/app.key .config/kvd/default.key.pem");
}

#[test]
fn replaced_files_keep_their_owner_mode_and_links() {
    let (server, user) = User::with_token("--write");
    let owner = if geteuid().is_root() { "4321:4322" } else { "$(id -u):$(id -g)" };
    let rewind = format!("kvd rewind --data-dir {} --to-revision 1 -f rewound", server.data_dir().display());
    user.ok("kvcli set A=1");

    for (command, file) in [
        ("kvcli export -f export", "export"),
        ("kvcli export --format resp -f commands", "commands"),
        ("kvcli login $KVD_URL < app", ".config/kvd/cli.toml"),
        ("kvcli login $KVD_URL < app", ".config/kvd/default.token"),
        ("KVD_CONFIG=$HOME/server.toml kvd token export -f copy.toml", "copy.toml"),
        ("kvd cert new tls --host localhost", "tls/server.key"),
        (&rewind, "rewound"),
    ] {
        user.ok(&format!(
            "{command} && mv {file} real && ln -s $HOME/real {file} && chown {owner} real && chmod 660 real"
        ));
        let access = "ls -ln real | awk '{ print $1, $3, $4 }'";
        let before = user.ok(access);

        let printed = user.ok(&format!("ln -f real old && umask 077 && {command}"));
        assert!(!printed.contains("did not keep"), "{printed}");
        user.ok(&format!("test -L {file} && test ! real -ef old"));
        assert_eq!(user.ok(access), before, "{command}");
        user.ok(&format!("rm {file} && mv real {file}"));
    }

    user.ok("mkdir links && ln -s new links/dangling && kvcli export -f links/dangling");
    user.ok("test -L links/dangling && test -s links/new");
}

#[test]
fn a_mode_that_is_not_kept_is_reported() {
    let (_server, user) = User::with_token("--write");

    let printed = user.ok("chmod 644 .config/kvd/default.token && kvcli login -q $KVD_URL < app");
    assert!(printed.contains("default.token did not keep its mode 644"), "{printed}");
    assert!(user.ok("ls -l .config/kvd/default.token").starts_with("-rw-------"));
}
