//! Tests a three-member cluster on separate simulated machines by running the commands in docs/cluster.md verbatim: a
//! standalone server is converted and two others join it. Also runs the recovery procedures in docs/recovery.md.

mod addresses;
mod demo;
mod growing;
pub(crate) mod trio;
mod watches;

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use kvd_client::blocking::Client;
use kvd_client::{Condition, Key, Reads, Set};
use kvd_testkit::{Machine, Network, RespConnection, RespReply, resp_request};
use toml::Table;

use self::trio::eventually;

const GUIDE: &str = include_str!("../../../docs/cluster.md");
const OPERATIONS: &str = include_str!("../../../docs/operations.md");
const RECOVERY: &str = include_str!("../../../docs/recovery.md");
const SECURITY: &str = include_str!("../../../docs/SECURITY.md");

/// Returns the code blocks in `language` from one section of a Markdown document.
fn blocks(text: &'static str, section: &str, language: &str) -> Vec<&'static str> {
    let (_, text) = text.split_once(&format!("\n## {section}\n")).expect("the section exists");
    let (text, _) = text.split_once("\n## ").expect("another section follows");
    let blocks = text.split("\n```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// The section of SECURITY.md whose result the conversion of a server starts from.
const REMOTE_ACCESS: &str = "Set up remote access";

/// The section of cluster.md that converts a server.
const CONVERSION: &str = "Turn a server into a cluster";

/// Merges the tables in `settings` into a configuration file, and creates the file if it does not exist.
fn add_settings(file: &Path, settings: &str) {
    let text = if file.exists() { fs::read_to_string(file).unwrap() } else { String::new() };
    let mut document: Table = text.parse().unwrap();
    for (name, added) in settings.parse::<Table>().unwrap() {
        let table = document.entry(name).or_insert(Table::new().into()).as_table_mut().unwrap();
        table.extend(added.as_table().unwrap().clone());
    }
    fs::write(file, document.to_string()).unwrap();
}

/// Returns the settings that `kvd cert new` and `kvd token create` have printed.
fn printed_settings(output: &str) -> String {
    let line = |key: &str| output.lines().find(|line| line.starts_with(&format!("{key} = "))).expect(output);
    format!("tls.{}\ntls.{}\nsecurity.{}", line("cert"), line("key"), line("tokens"))
}

/// The CA certificate that signed the members' certificates.
const AUTHORITY: &str = "/etc/kvd/tls/ca.pem";

/// Returns a TLS client for `member` that authenticates with `secret`.
fn client(member: &Machine, secret: &str) -> Client {
    let client = kvd_client::Client::builder(&format!("https://{}:7481", member.address()));
    Client::new(client.token(secret).ca_file(member.path(AUTHORITY)).build().unwrap()).unwrap()
}

/// Extracts the secret from the output of `kvd token create`.
fn secret(output: &str) -> &str {
    output.split_whitespace().find(|word| word.starts_with("kvd_")).expect("a secret is printed")
}

/// A three-member cluster with an authenticated client for each member.
struct Cluster {
    machines: [Machine; 3],
    clients: [Client; 3],
    /// The machine on which kvcli is logged in.
    client: Machine,
    /// The secret of the admin token.
    secret: String,
}

impl Cluster {
    fn start(network: &Network) -> Cluster {
        let machines = [1, 2, 3].map(|number| network.machine(number));
        let [first, others @ ..] = &machines;
        first.run("kvd start && kvcli set before=1");

        let file = first.path("/etc/kvd/kvd.toml");
        let output = first.run(blocks(SECURITY, REMOTE_ACCESS, "sh")[0]);
        add_settings(&file, &printed_settings(&output));
        add_settings(&file, &blocks(SECURITY, REMOTE_ACCESS, "toml").concat());

        let [for_first, for_others, _] = blocks(GUIDE, CONVERSION, "sh")[..] else {
            panic!("the section has an unexpected number of code blocks");
        };
        add_settings(&file, &blocks(GUIDE, CONVERSION, "toml").concat());
        first.run(for_first);
        for machine in others {
            machine.run(for_others);
        }
        Cluster::connect(network, machines, secret(&output))
    }

    fn connect(network: &Network, machines: [Machine; 3], secret: &str) -> Cluster {
        let first = &machines[0];
        let for_client = blocks(GUIDE, "Three machines", "sh")[3];
        let clients = machines.each_ref().map(|machine| client(machine, secret));

        let client = network.machine(4);
        fs::copy(first.path(AUTHORITY), client.path("ca.pem")).unwrap();
        fs::write(client.path("secret"), secret).unwrap();
        let output = client.run(&format!("{{\n{for_client}\n}} < secret"));
        assert!(output.contains("10.0.0.3:7490"), "{output}");
        Cluster { machines, clients, client, secret: secret.to_owned() }
    }

    /// Opens an unauthenticated RESP connection to a member's loopback port.
    fn resp(&self, at: usize) -> RespConnection {
        self.machines[at].within(|| RespConnection::open("127.0.0.1:6679".parse().unwrap()))
    }

    /// Opens an authenticated RESP connection to a member.
    fn authenticated_resp(&self, at: usize) -> RespConnection {
        let mut connection = self.resp(at);
        assert_eq!(connection.run_line(&format!("AUTH {}", self.secret)), "OK");
        connection
    }

    fn kill(&self, at: usize) {
        self.machines[at].run("kill -9 $(head -1 /var/lib/kvd/kvd.pid)");
    }

    /// Simulates replacing a machine: kills its server and deletes its data and configuration.
    fn lose(&self, at: usize) {
        self.kill(at);
        self.machines[at].run("rm -r /var/lib/kvd /etc/kvd");
    }
}

/// Returns the index of the leader, as reported to `client`.
fn leader(client: &Client) -> usize {
    let members = client.cluster().unwrap().members;
    members.iter().position(|member| member.role == "leader").expect("the cluster has a leader")
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        // Print the server logs to help diagnose a failed test.
        for machine in &self.machines {
            let log = machine.run("tail --lines=30 /var/lib/kvd/kvd.log || true");
            drop(writeln!(io::stderr(), "{}: {log}", machine.address()));
        }
    }
}

/// Checks that messages, notifications and invalidations are delivered between `members`. Returns the connections,
/// which remain subscribed.
fn listen(cluster: &Cluster, members: &[usize]) -> Vec<RespConnection> {
    let mut listening = Vec::new();
    for (at, next) in members.iter().zip(members.iter().cycle().skip(1)) {
        let [mut subscriber, mut reader, mut writer] = [at, next, next].map(|at| cluster.authenticated_resp(*at));
        let name = format!("{at}-of-{}", members.len());

        let RespReply::Integer(id) = subscriber.command(&["CLIENT", "ID"]) else { panic!("no ID") };
        assert_eq!(reader.run_line(&format!("CLIENT TRACKING ON REDIRECT {id}")), "OK");
        let events = format!("__keyspace@0__:{name}");
        for channel in [&name, &events, "__redis__:invalidate"] {
            assert!(subscriber.run_line(&format!("SUBSCRIBE {channel}")).starts_with(r#"["subscribe""#));
        }

        assert_eq!(reader.run_line(&format!("GET cached-{name}")), "(nil)");
        for (command, pushed) in [
            (format!("PUBLISH {name} hello"), format!(r#"["message", "{name}", "hello"]"#)),
            (format!("SET {name} 1"), format!(r#"["message", "{events}", "set"]"#)),
            (format!("SET cached-{name} 1"), format!(r#"["message", "__redis__:invalidate", ["cached-{name}"]]"#)),
        ] {
            assert!(!writer.run_line(&command).starts_with("(error)"), "{command}");
            assert_eq!(subscriber.read().to_string(), pushed);
        }
        listening.extend([subscriber, reader]);
    }
    listening
}

/// The number of writes that a stopped member misses. A snapshot follows each, and members retain the log since the older one.
const MISSED: i64 = 2;

/// Returns a shell command that waits until the server logs `text`.
fn logs(text: &str) -> String {
    format!("timeout 60 grep -m 1 '{text}' <(tail --lines=+1 --follow /var/lib/kvd/kvd.log)")
}

/// Retries a request for as long as it fails with the error `code`.
fn retry_on<T>(code: &str, request: impl Fn() -> Result<T, kvd_client::Error>) -> T {
    eventually(|| {
        let response = request().inspect_err(|error| assert_eq!(error.code(), Some(code), "{error}"));
        response.map_err(|error| error.to_string())
    })
}

/// Transfers the leadership to the member with the index `to`. An attempt fails if a slow disk delays the votes.
fn transfer(client: &Client, to: usize) {
    let id = client.cluster().unwrap().members[to].id;
    eventually(|| client.lead(id).map_err(|error| error.to_string()));
    assert_eq!(leader(client), to);
}

#[test]
fn three_machines_form_a_cluster_from_one_command() {
    let Some(network) = Network::enter("cluster::three_machines_form_a_cluster_from_one_command") else { return };
    let machines = [1, 2, 3].map(|number| network.machine(number));
    let [settings, copy, start, _] = blocks(GUIDE, "Three machines", "sh")[..] else {
        panic!("the section has an unexpected number of code blocks");
    };

    machines[0].run(settings);
    for machine in &machines[1..] {
        machine.run(copy);
    }
    std::thread::scope(|scope| {
        for machine in &machines {
            scope.spawn(|| machine.run(start));
        }
    });

    let secret = machines[0].run("cat /etc/kvd/admin.token");
    assert_eq!(machines[1].run("ls /etc/kvd/tls"), "ca.pem\nserver.key\nserver.pem\n");
    let cluster = Cluster::connect(&network, machines, secret.trim());
    cluster.clients[1].set("k", "v").unwrap();
    assert_eq!(cluster.clients[2].get("k").unwrap().unwrap().bytes, "v");
}

#[test]
fn three_members_replicate_and_survive_leader_failure() {
    let Some(network) = Network::enter("cluster::three_members_replicate_and_survive_leader_failure") else { return };
    let cluster = Cluster::start(&network);
    let Cluster { machines, clients, .. } = &cluster;

    // Data from the standalone server keeps its revision and is served by every member.
    for client in clients {
        let value = client.get("before").unwrap().expect("a key from before");
        assert_eq!((&value.bytes[..], value.meta.etag.unwrap().revision.0), (&b"1"[..], 1));
    }

    // A write through one member is visible through the next.
    for (at, client) in clients.iter().enumerate() {
        client.set(format!("key {at}"), at.to_string()).unwrap();
        let next = &clients[(at + 1) % 3];
        assert_eq!(next.get(format!("key {at}")).unwrap().unwrap().bytes, at.to_string());
    }
    for at in 0..3 {
        let mut connection = cluster.resp(at);
        assert_eq!(connection.command(&["AUTH", &cluster.secret]), RespReply::Simple("OK".to_owned()));
        assert_eq!(connection.command(&["INCR", "count"]), RespReply::Integer(at as i64 + 1));
        assert_eq!(connection.command(&["GET", "key 2"]), RespReply::Bulk(b"2".to_vec()));
    }

    // A local read waits until the member has reached the requested revision.
    let newest = clients[0].set("read", "1").unwrap().etag.unwrap().revision;
    for (at, client) in clients.iter().enumerate() {
        let found = client.reading(Reads::Local(newest)).get("read").unwrap().unwrap();
        assert_eq!(found.bytes, "1");
        assert_eq!(client.reading(Reads::Lease).get("read").unwrap().unwrap().bytes, "1");
        let mut connection = cluster.resp(at);
        for (command, reply) in [
            (&["AUTH", &cluster.secret][..], RespReply::Simple("OK".to_owned())),
            (&["READONLY"], RespReply::Simple("OK".to_owned())),
            (&["GET", "read"], RespReply::Bulk(b"1".to_vec())),
            // A write makes the member proxy the connection to the leader from then on.
            (&["INCR", "read only"], RespReply::Integer(at as i64 + 1)),
            (&["GET", "read only"], RespReply::Bulk((at + 1).to_string().into_bytes())),
        ] {
            assert_eq!(connection.command(command), reply, "{command:?} of {at}");
        }
    }

    // In a pipeline, the member serves the initial reads itself and forwards the rest to the leader.
    for at in 0..3 {
        let mut connection = cluster.resp(at);
        assert_eq!(connection.command(&["AUTH", &cluster.secret]), RespReply::Simple("OK".to_owned()));
        let requests =
            [&["GET", "read"][..], &["GET", "none"], &["SET", "many", "1"], &["GET", "many"], &["GET", "read"]];
        connection.send(&requests.map(resp_request).concat());
        let [read_reply, many_reply] = [b"1", b"1"].map(|value| RespReply::Bulk(value.to_vec()));
        for reply in [read_reply.clone(), RespReply::Null, RespReply::Simple("OK".to_owned()), many_reply, read_reply] {
            assert_eq!(connection.read(), reply, "of {at}");
        }
    }

    // Commit a transaction through a different member, then check a failing condition.
    let transaction = clients[1].begin(kvd_client::Mode::ReadWrite).unwrap();
    transaction.set("in transaction", "1").unwrap();
    clients[2].within(&transaction.id()).unwrap().commit().unwrap();
    assert!(clients[0].get("in transaction").unwrap().is_some());
    let refused =
        clients[2].set_with(Set { condition: Condition::Absent, ..Set::new(Key::new(&b"before"[..]).unwrap(), "2") });
    assert_eq!(refused.unwrap_err().code(), Some("precondition-failed"));

    // Creating or revoking a token on one member takes effect on all members.
    let output = machines[1].run("kvd token create worker --write=jobs/");
    let workers = machines.each_ref().map(|machine| client(machine, secret(&output)));
    for worker in &workers {
        worker.set("jobs/1", "x").unwrap();
        assert_eq!(worker.set("other", "x").unwrap_err().code(), Some("forbidden"));
    }
    assert!(machines[0].run("kvd token list").contains("worker"));
    machines[2].run("kvd token revoke worker");
    for worker in &workers {
        assert_eq!(worker.get("jobs/1").unwrap_err().code(), Some("unauthenticated"));
    }

    let follower = (leader(&clients[0]) + 1) % 3;
    assert_eq!(cluster.authenticated_resp(follower).run_line("CONFIG SET notify-keyspace-events KA"), "OK");
    let listening = listen(&cluster, &[0, 1, 2]);

    // After the leader is killed, the others keep serving and have every acknowledged write.
    let killed = leader(&clients[0]);
    cluster.kill(killed);
    let rest: Vec<usize> = (0..3).filter(|at| *at != killed).collect();
    // A request that was already forwarded to the killed leader has an unknown outcome.
    retry_on("outcome-unknown", || clients[rest[0]].set("after", "2"));
    assert_eq!(clients[rest[1]].get("after").unwrap().unwrap().bytes, "2");
    assert_eq!(clients[rest[1]].get("key 0").unwrap().unwrap().bytes, "0");

    // Subscribers are disconnected and subscribe again. Keyspace notifications remain enabled.
    for mut connection in listening {
        assert!(connection.is_closed());
    }
    let listening = listen(&cluster, &rest);

    // The killed member returns after the others have purged the log entries that it needs. It restarts from a snapshot
    // of another member and serves the latest data.
    let mut connection = cluster.resp(leader(&clients[rest[0]]));
    assert_eq!(connection.command(&["AUTH", &cluster.secret]), RespReply::Simple("OK".to_owned()));
    for count in 1..=MISSED {
        assert_eq!(connection.command(&["INCR", "missed"]), RespReply::Integer(count));
        for at in &rest {
            machines[*at].run("kvcli --url unix:///var/lib/kvd/kvd.admin.sock snapshot");
        }
    }
    machines[killed].run(&format!("kvd start\n{}", logs("restarting to catch up with the cluster")));
    // The server closes its ports while it restarts, so wait until it responds again.
    machines[killed].run("timeout 60 sh -c 'until kvcli --url unix:///var/lib/kvd/kvd.admin.sock ping; do :; done'");
    let missed = retry_on("loading", || clients[killed].get("missed"));
    assert_eq!(missed.unwrap().bytes, MISSED.to_string());

    // The leader cannot be removed, but leadership can be transferred.
    let client = &clients[rest[0]];
    let ids: Vec<u64> = client.cluster().unwrap().members.iter().map(|member| member.id).collect();
    let before = leader(client);
    assert_eq!(client.remove_member(ids[before]).unwrap_err().code(), Some("members-unchanged"));
    transfer(client, (before + 1) % 3);
    for mut connection in listening {
        assert!(connection.is_closed());
    }
}

#[test]
fn a_member_stops_is_removed_and_joins_again() {
    let Some(network) = Network::enter("cluster::a_member_stops_is_removed_and_joins_again") else { return };
    let cluster = Cluster::start(&network);
    let Cluster { machines, clients, .. } = &cluster;
    let ids: Vec<u64> = clients[0].cluster().unwrap().members.iter().map(|member| member.id).collect();

    // A clean shutdown transfers leadership first.
    let stopped = 1;
    transfer(&clients[0], stopped);
    machines[stopped].run("kvd stop");
    let next = &clients[(stopped + 1) % 3];
    next.set("last", "3").unwrap();
    assert_ne!(leader(next), stopped);

    // Remove the stopped member. The remaining two keep serving.
    next.remove_member(ids[stopped]).unwrap();
    assert_eq!(next.cluster().unwrap().members.len(), 2);
    assert_eq!(next.get("last").unwrap().unwrap().bytes, "3");

    // After two snapshots, the log no longer starts at the beginning.
    for count in 1..=MISSED {
        next.set("missed", count.to_string()).unwrap();
        for at in (0..3).filter(|at| *at != stopped) {
            machines[at].run("kvcli --url unix:///var/lib/kvd/kvd.admin.sock snapshot");
        }
    }

    // The removed member refuses to start. It can rejoin with an empty data directory, and if it is removed while
    // running, it finds out immediately.
    let removed = &machines[stopped];
    let address = machines[(stopped + 1) % 3].address();
    let wait_for_removal = logs("removed from its cluster");
    assert!(removed.run_failing("kvd start").contains("removed from its cluster"));
    removed.run("rm -r /var/lib/kvd");
    removed.run(&format!("kvd start --join {address}:7490"));
    assert_eq!(clients[stopped].get("last").unwrap().unwrap().bytes, "3");
    let members = next.cluster().unwrap().members;
    let joined = members.iter().max_by_key(|member| member.id).expect("the cluster has members");
    next.remove_member(joined.id).unwrap();
    removed.run(&wait_for_removal);
}

#[test]
fn values_may_exceed_the_preallocated_log() {
    let Some(network) = Network::enter("cluster::values_may_exceed_the_preallocated_log") else { return };
    let cluster = Cluster::start(&network);

    // With two members, each write needs the disk of the follower.
    let client = &cluster.clients[1];
    let removed = client.cluster().unwrap().members[2].id;
    transfer(client, 0);
    client.remove_member(removed).unwrap();

    // In a debug build on a busy machine, receiving such a value can delay the heartbeats until the leader steps down.
    for byte in 0..3 {
        retry_on("outcome-unknown", || client.set("large", vec![byte; 40 << 20]));
    }
    assert!(client.get("large").unwrap().unwrap().bytes == vec![2; 40 << 20]);
}

#[test]
fn documented_recovery_procedures_work() {
    let Some(network) = Network::enter("cluster::documented_recovery_procedures_work") else { return };
    let cluster = Cluster::start(&network);
    let Cluster { machines: [first, second, third], client, .. } = &cluster;
    let [remove, join_first, recover, join_second, begin, import] = blocks(RECOVERY, "A cluster that fails", "sh")[..]
    else {
        panic!("the section has an unexpected number of code blocks");
    };
    let expect_members = |count: &str| {
        assert_eq!(client.run("kvcli get before").trim_end(), "1");
        assert_eq!(client.run("kvcli status --json | grep -o '\"id\"' | wc -l").trim_end(), count);
    };

    cluster.lose(2);
    client.run(remove);
    expect_members("2");
    third.run(join_first);
    expect_members("3");

    // Make the first member the leader for a second time.
    client.run("kvcli member lead 10.0.0.2:7490 && kvcli member lead 10.0.0.1:7490");
    // Create and revoke tokens through the second member, so that the first member's token file becomes outdated.
    let revoked = secret(&first.run("kvd token create revoked --read")).to_owned();
    let newer = secret(&second.run("kvd token create newer --read")).to_owned();
    second.run("kvd token revoke revoked");
    second.run("grep token.newer /etc/kvd/tokens.toml && ! grep token.revoked /etc/kvd/tokens.toml");
    first.run(&logs("revoked is only in the file, newer is missing from the file"));
    assert!(first.run("kvd token list").contains("kvd token export -f /etc/kvd/tokens.toml"));
    // A token change takes effect even if the token file cannot be written.
    third.run("mount --bind -o ro /etc/kvd /etc/kvd");
    let output = third.run("kvd token create unwritten && umount /etc/kvd");
    assert!(output.contains("the change is in effect, but /etc/kvd/tokens.toml was not updated"), "{output}");

    let [export, export_settings] = blocks(OPERATIONS, "Backup and restore", "sh")[..] else {
        panic!("the section has an unexpected number of code blocks");
    };
    client.run(export);
    first.run(export_settings);

    cluster.lose(0);
    cluster.lose(2);
    // The only surviving member has no quorum, but it still serves local reads.
    assert_eq!(client.run("kvcli --url https://10.0.0.2:7481 --read local get before").trim_end(), "1");
    assert!(second.run_failing("kvd token export").contains("cannot reach a quorum"));

    second.run(recover);
    expect_members("1");
    for machine in [first, third] {
        machine.run(join_second);
    }
    expect_members("3");

    for at in 0..3 {
        cluster.lose(at);
    }
    first.run(begin);
    second.run(join_first);
    client.run(import);
    expect_members("2");

    for machine in [first, second] {
        assert_eq!(self::client(machine, &revoked).get("before").unwrap_err().code(), Some("unauthenticated"));
        assert!(self::client(machine, &newer).get("before").unwrap().is_some());
    }
}
