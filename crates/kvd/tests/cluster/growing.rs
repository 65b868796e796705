//! Turns a configured server into a cluster with the manual's commands, and checks that nothing is lost on the way.
//!
//! The test needs no privileges: each machine is a directory, and the manual's addresses are replaced by loopback addresses.

use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use kvd_client::blocking::Client;
use kvd_testkit::{binary, unique_peer_address};
use tempfile::TempDir;

use super::trio::eventually;
use super::{CONVERSION, GUIDE, MISSED, REMOTE_ACCESS, SECURITY, add_settings, blocks, printed_settings, secret};
use crate::secure::tls::{connect, read_line};

const BACKUPS: &str = include_str!("../../../../docs/backups.md");

const MEMORY_BYTES_MAX: u64 = 64 << 20;

/// A stand-in for `scp -r HOST:SOURCE TARGET` that copies from the first machine. The machines share one file system and
/// one IP address, so it also replaces that machine's paths and ports in the settings.
const SCP: &str =
    r#"scp() { local source=${2#*:}; cp -r "${source/$HOME/$FIRST}" "$3"; sed -i "$RELOCATE" "$KVD_CONFIG"; }"#;

/// A directory and a set of addresses that stand for one machine. Dropping it stops its server.
struct Host {
    root: TempDir,
    rest: String,
    redis: String,
    peer: String,
    /// The paths and addresses in the manual, and their replacements on this machine.
    replacements: Vec<(String, String)>,
    env: Vec<(&'static str, String)>,
}

impl Host {
    fn new() -> Host {
        let root = tempfile::tempdir().unwrap();
        let [rest, redis, peer] = [(); 3].map(|()| unique_peer_address());
        let replacements = [
            ("/etc/", format!("{}/etc/", root.path().display())),
            ("/var/", format!("{}/var/", root.path().display())),
            ("0.0.0.0:7481", rest.clone()),
            ("0.0.0.0:6680", redis.clone()),
            ("127.0.0.1:7480", unique_peer_address()),
            ("127.0.0.1:6679", unique_peer_address()),
        ];
        let replacements = replacements.map(|(old, new)| (old.to_owned(), new)).into();

        fs::create_dir(root.path().join("etc")).unwrap();
        Host { root, rest, redis, peer, replacements, env: Vec::new() }
    }

    fn translate(&self, text: &str) -> String {
        self.replacements.iter().fold(text.to_owned(), |text, (old, new)| text.replace(old, new))
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(self.translate(path))
    }

    fn configure(&self, settings: &str) {
        add_settings(&self.path("/etc/kvd/kvd.toml"), settings);
    }

    fn command(&self, script: &str) -> Command {
        let binaries = binary("kvd").parent().unwrap().to_owned();
        let mut command = Command::new("bash");
        command.args(["-e", "-c", &format!("{SCP}\n{}", self.translate(script))]);
        command.current_dir(self.root.path()).stdin(Stdio::null()).env_clear().envs(self.env.clone());
        command.env("PATH", format!("{}:/usr/bin:/bin", binaries.display())).env("HOME", self.root.path());
        command
    }

    /// Runs a script and returns its output. Panics if the script fails.
    fn run(&self, script: &str) -> String {
        let output = self.command(script).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success(), "{script}: {text}");
        text
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("/var/lib/kvd/kvd.log")).unwrap_or_default()
    }

    fn wait_for_log(&self, text: &str) {
        eventually(|| self.log().contains(text).then_some(()).ok_or_else(|| format!("the log lacks {text:?}")));
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            drop(writeln!(io::stderr(), "{}: {}", self.peer, self.log()));
        }
        // This fails if no server runs on the machine.
        drop(self.command("kill -9 $(head -1 /var/lib/kvd/kvd.pid)").output());
    }
}

/// Returns the three servers' machines and a client's machine.
fn hosts() -> ([Host; 3], Host) {
    let mut servers = [(); 3].map(|()| Host::new());
    let mut client = Host::new();

    let (ip, _) = servers[0].peer.split_once(':').unwrap();
    let mut network = vec![
        ("db1.example:7481".to_owned(), servers[0].rest.clone()),
        // The Redis client verifies the name db.example, and REST clients verify the IP address.
        ("--host db1.example".to_owned(), format!("--host db.example --host {ip}")),
    ];
    for (number, server) in (1..).zip(&servers) {
        network.push((format!("10.0.0.{number}:7481"), server.rest.clone()));
        network.push((format!("10.0.0.{number}:7490"), server.peer.clone()));
        network.push((format!("10.0.0.{number}"), ip.to_owned()));
    }

    let first_root = servers[0].root.path().display().to_string();
    let first_replacements = servers[0].replacements.clone();
    for server in &mut servers[1..] {
        let pairs = first_replacements.iter().zip(&server.replacements);
        let relocate = pairs.map(|((_, old), (_, new))| format!("s|{old}|{new}|;")).collect::<Vec<_>>().concat();
        server.env =
            vec![("FIRST", first_root.clone()), ("RELOCATE", relocate), ("KVD_CLUSTER__ADDRESS", server.peer.clone())];
    }
    for server in &mut servers {
        server.env.push(("KVD_CONFIG", server.translate("/etc/kvd/kvd.toml")));
        server.env.push(("KVD_STORAGE__DIR", server.translate("/var/lib/kvd")));
        server.replacements.extend(network.clone());
    }
    // Without this variable, kvcli would prefer a kvd.toml of the host to the saved login.
    client.env.push(("KVD_PROFILE", "default".to_owned()));
    client.replacements.extend(network);
    (servers, client)
}

/// Starts a server with remote access, scheduled backups, a memory limit and a history, and logs `client` in. Returns the
/// secret of the admin token.
fn set_up_server(server: &Host, client: &Host) -> String {
    let [create, log_in] = blocks(SECURITY, REMOTE_ACCESS, "sh")[..] else {
        panic!("the section has an unexpected number of code blocks");
    };

    server.run("kvd config init /etc/kvd/kvd.toml");
    let output = server.run(create);
    server.configure(&printed_settings(&output));
    server.configure(&server.translate(&blocks(SECURITY, REMOTE_ACCESS, "toml").concat()));
    server.configure(&format!("memory.max = {MEMORY_BYTES_MAX}\nhistory.versions = 5"));
    server.run("kvd start");
    for value in ["hi", "hello"] {
        server.run(&format!("kvcli --url unix:///var/lib/kvd/kvd.admin.sock set greeting={value}"));
    }

    server.configure(&server.translate(&blocks(BACKUPS, "Schedule", "toml").concat()));
    server.run("kvd restart");
    server.wait_for_log("created and verified backup");

    fs::copy(server.path("/etc/kvd/tls/ca.pem"), client.path("ca.pem")).unwrap();
    fs::write(client.path("secret"), secret(&output)).unwrap();
    client.run(&format!("{{\n{log_in}\n}} < secret"));
    secret(&output).to_owned()
}

/// Checks the data, the settings and the Redis port of `server`, with the CA certificate that `client` has.
fn check_server(server: &Host, rest: &Client, client: &Host, secret: &str) {
    let history = eventually(|| rest.history("greeting").map_err(|error| error.to_string())).unwrap();
    assert_eq!(history.items.len(), 2);
    let first_revision = kvd_types::Revision(1);
    assert_eq!(rest.get_at("greeting", first_revision).unwrap().unwrap().bytes, "hi");
    assert_eq!(rest.stats().unwrap().memory.limit, Some(MEMORY_BYTES_MAX));

    let mut redis = connect(server.redis.parse().unwrap(), client.root.path(), &rustls::version::TLS13, None);
    write!(redis, "GET greeting\r\nAUTH me {secret}\r\nGET greeting\r\n").unwrap();
    assert!(read_line(&mut redis).starts_with("-NOAUTH"));
    assert_eq!([(); 3].map(|()| read_line(&mut redis)), ["+OK", "$5", "hello"]);
}

/// Stops the last server until the others have purged the entries that it lacks, so that it needs a snapshot.
fn catch_up_from_snapshot(servers: &[Host; 3], clients: &[Client; 3]) {
    servers[2].run("kvd stop");
    // The leader keeps its log for a follower that has responded recently.
    eventually(|| {
        let alarms = clients[0].health().map_err(|error| error.to_string())?.alarms;
        alarms.iter().any(|alarm| alarm.code == "unreachable").then_some(()).ok_or_else(|| format!("{alarms:?}"))
    });

    for count in 1..=MISSED {
        eventually(|| clients[0].set("missed", count.to_string()).map_err(|error| error.to_string()));
        for client in &clients[..2] {
            // The read waits until the member has applied the write.
            eventually(|| client.get("missed").and_then(|_| client.snapshot()).map_err(|error| error.to_string()));
        }
    }

    let logged_bytes = servers[2].log().len();
    servers[2].run("kvd start");
    servers[2].wait_for_log("restarting to catch up with the cluster");
    let missed = eventually(|| clients[2].get("missed").map_err(|error| error.to_string()));
    assert_eq!(missed.unwrap().bytes, MISSED.to_string());

    // Warnings of other crates can be about the host, such as its limit on open files.
    let log = servers[2].log();
    assert_eq!(log[logged_bytes..].lines().find(|line| line.contains(" WARN ") && line.contains("kvd_cluster")), None);
}

#[test]
fn a_configured_server_keeps_its_settings_and_clients_in_a_cluster() {
    let (servers, client) = hosts();
    let [first, others @ ..] = &servers;
    let secret = set_up_server(first, &client);
    let clients = servers.each_ref().map(|server| {
        let builder = kvd_client::Client::builder(&format!("https://{}", server.rest));
        Client::new(builder.token(&secret).ca_file(client.path("ca.pem")).build().unwrap()).unwrap()
    });
    check_server(first, &clients[0], &client, &secret);

    let [convert, join, log_in] = blocks(GUIDE, CONVERSION, "sh")[..] else {
        panic!("the section has an unexpected number of code blocks");
    };
    first.configure(&first.translate(&blocks(GUIDE, CONVERSION, "toml").concat()));
    first.run(convert);
    for server in others {
        server.run(join);
        assert!(!server.path("/etc/kvd/tls/ca.key").exists());
    }

    // The client's saved login still works, and so do its token and CA certificate on every member.
    assert_eq!(client.run("kvcli get greeting").trim_end(), "hello");
    client.run(&format!("{{\n{log_in}\n}} < secret"));
    for (server, rest) in servers.iter().zip(&clients) {
        check_server(server, rest, &client, &secret);
    }

    // A new leader finds no backup in its own directory, so it creates one immediately.
    eventually(|| {
        let output = client.command("kvcli member lead 10.0.0.2:7490").output().unwrap();
        output.status.success().then_some(()).ok_or_else(|| format!("{output:?}"))
    });
    servers[1].wait_for_log("created and verified backup");
    for server in &servers[..2] {
        server.run("kvcli backup verify /var/backups/kvd");
    }

    catch_up_from_snapshot(&servers, &clients);
    for server in &servers {
        assert_eq!(server.log().lines().find(|line| line.contains(" ERROR ")), None);
    }
}
