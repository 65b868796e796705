//! Checks which permission each REST route and Redis command requests, and which clients have it. The test fails if a
//! route or command is missing from these tables, or if it accesses data without authorization.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, thread};

use kvd_resp::commands::RECORDS;
use kvd_testkit::{RawConnection, RawResponse, RespConnection};
use serde_json::Value;

use super::Permission;
use crate::logging;
use crate::reload::Reload;
use crate::tokens::hash_secret;
use kvd_config::CommandLine;

/// The permissions requested since the last call to `entered`.
static ENTERED: Mutex<Vec<&'static str>> = Mutex::new(Vec::new());

pub(super) fn note(request: &Permission<'_>) {
    let name = match request {
        Permission::Get(..) => "get",
        Permission::Run(_) => "run",
        Permission::Transaction => "transaction",
        Permission::Scan(..) => "walk",
        Permission::Watch(_) => "watch",
        Permission::Export(_) => "export",
        Permission::Import => "import",
        Permission::DeletePrefix(_) => "delete prefix",
        Permission::Publish(_) => "publish",
        Permission::Subscribe(..) => "subscribe",
        Permission::Track => "track",
        Permission::Swap(_) => "swap",
        Permission::Stats => "figures",
        Permission::Settings => "settings",
        Permission::Control(_) => "control",
    };
    ENTERED.lock().unwrap_or_else(PoisonError::into_inner).push(name);
}

/// Returns the first recorded permission, or an empty string, and clears the record.
fn entered() -> &'static str {
    let mut entered = ENTERED.lock().unwrap_or_else(PoisonError::into_inner);
    let first = entered.first().copied().unwrap_or_default();
    entered.clear();
    first
}

/// Each test client's letter, secret and permissions. The client `-` has no token.
const CLIENTS: [(char, &str, &str); 5] = [
    ('-', "", ""),
    ('n', "none", ""),
    ('r', "reader", "read = ['']"),
    ('p', "prefix", "write = ['a', 'k']"),
    ('w', "writer", "write = ['']"),
];

/// The secret of an additional client that has all permissions.
const ADMIN: &str = "admin";

/// Each row holds the expected permission, the non-admin clients that have it, the request, its body, and its OpenAPI
/// path.
const ROUTES: &[(&str, &str, &str, &str, &str)] = &[
    ("get", "rpw", "GET /v1/keys/a", "", "/v1/keys/{key}"),
    ("run", "pw", "PUT /v1/keys/a", "1", "/v1/keys/{key}"),
    ("run", "pw", "DELETE /v1/keys/a", "", "/v1/keys/{key}"),
    ("run", "rpw", "POST /v1/mget", r#"{"keys":["a"]}"#, "/v1/mget"),
    ("run", "rw", "POST /v1/mget", r#"{"keys":["a","b"]}"#, "/v1/mget"),
    ("run", "pw", "POST /v1/mset", r#"{"items":[{"key":"a","value":"1"}]}"#, "/v1/mset"),
    ("run", "w", "POST /v1/mset", r#"{"items":[{"key":"a","value":"1"},{"key":"b","value":"1"}]}"#, "/v1/mset"),
    ("run", "pw", "POST /v1/mdelete", r#"{"keys":["a"]}"#, "/v1/mdelete"),
    ("run", "rpw", "POST /v1/txn", r#"{"ops":[{"op":"get","key":"a"}]}"#, "/v1/txn"),
    (
        "run",
        "rw",
        "POST /v1/txn",
        r#"{"checks":[{"key":"b","exists":true}],"ops":[{"op":"get","key":"a"}]}"#,
        "/v1/txn",
    ),
    ("run", "rw", "GET /v1/keys", "", "/v1/keys"),
    ("run", "rpw", "GET /v1/keys?prefix=ab", "", "/v1/keys"),
    ("run", "rw", "GET /v1/keys?sort=key", "", "/v1/keys"),
    ("delete prefix", "pw", "DELETE /v1/keys?prefix=a", "", "/v1/keys"),
    ("run", "w", "DELETE /v1/keys?all=true", "", "/v1/keys"),
    ("run", "rpw", "GET /v1/ttl/a", "", "/v1/ttl/{key}"),
    ("run", "pw", "PUT /v1/ttl/a?ttl=1h", "", "/v1/ttl/{key}"),
    ("run", "pw", "DELETE /v1/ttl/a", "", "/v1/ttl/{key}"),
    ("run", "pw", "POST /v1/incr/a", "", "/v1/incr/{key}"),
    ("run", "rpw", "GET /v1/history/a", "", "/v1/history/{key}"),
    ("run", "pw", "POST /v1/rollback/a", r#"{"to_revision":1}"#, "/v1/rollback/{key}"),
    ("transaction", "rpw", "POST /v1/tx", "", "/v1/tx"),
    ("transaction", "rpw", "POST /v1/tx/00000000000000000000000000000001/commit", "", "/v1/tx/{id}/commit"),
    ("transaction", "rpw", "DELETE /v1/tx/00000000000000000000000000000001", "", "/v1/tx/{id}"),
    ("watch", "rw", "HEAD /v1/watch", "", "/v1/watch"),
    ("watch", "rpw", "HEAD /v1/watch?key=a", "", "/v1/watch"),
    ("export", "rw", "HEAD /v1/export", "", "/v1/export"),
    ("import", "pw", "POST /v1/import", "", "/v1/import"),
    ("figures", "nrpw", "GET /v1/stats", "", "/v1/stats"),
    ("figures", "nrpw", "GET /metrics", "", "/metrics"),
    ("figures", "nrpw", "GET /v1/info", "", "/v1/info"),
    ("figures", "nrpw", "GET /v1/cluster", "", "/v1/cluster"),
    ("figures", "nrpw", "GET /v1/health", "", "/v1/health"),
    ("figures", "nrpw", "GET /v1/partitions", "", "/v1/partitions"),
    ("figures", "nrpw", "GET /v1/whoami", "", "/v1/whoami"),
    ("control", "", "POST /v1/admin/snapshot", "", "/v1/admin/snapshot"),
    ("control", "", "POST /v1/admin/lead?member=2", "", "/v1/admin/lead"),
    ("control", "", "POST /v1/admin/remove?member=2", "", "/v1/admin/remove"),
    ("control", "", "POST /v1/admin/reload", "", "/v1/admin/reload"),
    ("settings", "", "GET /v1/admin/tokens", "", "/v1/admin/tokens"),
    ("control", "", "POST /v1/admin/tokens", "x", "/v1/admin/tokens"),
    ("control", "", "DELETE /v1/admin/tokens?name=x", "", "/v1/admin/tokens"),
    ("", "-nrpw", "GET /healthz", "", "/healthz"),
    ("", "-nrpw", "OPTIONS /healthz", "", "/healthz"),
    ("", "-nrpw", "GET /readyz", "", "/readyz"),
    ("", "-nrpw", "OPTIONS /readyz", "", "/readyz"),
    ("", "-nrpw", "GET /openapi.json", "", "/openapi.json"),
];

/// Each row holds the expected permission, the non-admin clients that have it, and commands. Commands joined by `then`
/// share a connection.
const COMMANDS: &[(&str, &str, &str)] = &[
    ("get", "rpw", "get k"),
    ("get", "rw", "get b"),
    (
        "run",
        "rpw",
        "exists k, expiretime k, getrange k 0 1, memory|usage k, mget k, object|encoding k, object|freq k, object|idletime k, \
         object|refcount k, pexpiretime k, pttl k, strlen k, substr k 0 1, touch k, ttl k, type k, watch k",
    ),
    (
        "run",
        "pw",
        "append k v, decr k, decrby k 1, del k, expire k 9, expireat k 9, getdel k, getex k ex 9, getset k v, incr k, incrby k \
         1, incrbyfloat k 1, mset k v, msetnx k v, persist k, pexpire k 9, pexpireat k 9, psetex k 9 v, set k v, setex k 9 v, \
         setnx k v, setrange k 0 v, unlink k",
    ),
    ("run", "w", "copy a b, flushall, flushdb, rename a b, renamenx a b, multi then set b 1 then exec, mset a 1 b 2"),
    ("run", "rw", "lcs a b, multi then get b then exec, mget a b"),
    ("run", "rpw", "bitcount k, bitfield_ro k, bitpos k 1, getbit k 0"),
    ("run", "pw", "move k 1, delex k, delex k ifeq v, delifeq k v, msetex 1 k b ex 9"),
    ("run", "w", "msetex 2 a 1 b 2, delifeq b v"),
    ("run", "rpw", "digest k"),
    ("run", "rw", "digest b"),
    ("transaction", "pw", "delex k ifne v, set k v ifne v get"),
    ("transaction", "w", "delex b ifne v, set b v ifdeq 0000000000000000 get"),
    ("publish", "pw", "spublish a m"),
    ("publish", "w", "spublish b m"),
    ("subscribe", "rpw", "ssubscribe a"),
    ("subscribe", "rw", "ssubscribe b, ssubscribe __keyevent@0__:set"),
    ("figures", "nrpw", "pubsub|shardchannels, pubsub|shardnumsub a"),
    ("control", "", "config|set maxmemory 1gb, config|set maxmemory-policy allkeys-lru"),
    ("", "nrpw", "client|reply on, command|list, module|help, module|list, sunsubscribe, wait 0 0"),
    (
        "transaction",
        "rpw",
        "eval return 1 k, eval_ro return 0, evalsha x 0, evalsha_ro x 0, script|exists x, script|load return",
    ),
    ("transaction", "pw", r#"bitfield k set u1 0 0, bitop not k a, setbit k 0 0, eval "redis.call('del','k')" 0"#),
    ("transaction", "rw", r#"eval return 1 b, eval "redis.call('keys','*')" 0, multi then randomkey then exec"#),
    (
        "transaction",
        "w",
        r#"bitop not k b, swapdb 0 1, eval "redis.call('publish','b','')" 0, multi then flushdb then dbsize then exec"#,
    ),
    ("transaction", "", "script|flush"),
    ("publish", "", "publish __keyevent@0__:expired k"),
    ("control", "", "monitor, script|kill"),
    ("", "nrpw", "script|help, command|getkeys get k"),
    // A server without partitions rejects these commands as unknown.
    (
        "",
        "nrpw",
        "asking, cluster|help, cluster|info, cluster|keyslot k, cluster|myid, cluster|nodes, cluster|shards, cluster|slots",
    ),
    ("walk", "rw", "keys *, randomkey, scan 0"),
    ("walk", "rpw", "keys a*, scan 0 match k?"),
    ("figures", "nrpw", "dbsize, info, lastsave"),
    ("publish", "pw", "publish a m"),
    ("publish", "w", "publish b m"),
    ("subscribe", "rpw", "subscribe a, psubscribe a*, psubscribe __key*, subscribe __redis__:invalidate"),
    ("subscribe", "rw", "subscribe a b, psubscribe *"),
    ("track", "rpw", "client|tracking on, client|tracking on bcast"),
    ("figures", "nrpw", "pubsub|channels, pubsub|numpat, pubsub|numsub a"),
    ("", "nrpw", "client|caching yes, client|getredir, client|trackinginfo, pubsub|help, punsubscribe, unsubscribe"),
    ("settings", "", "client|list type pubsub"),
    ("settings", "", "client|list, config|get port"),
    ("control", "", "bgsave, client|kill 127.0.0.1:1, config|set port 1, save"),
    // These commands concern only the connection, the protocol, or features that kvd lacks.
    ("", "-nrpw", "auth p, quit, reset"),
    (
        "",
        "nrpw",
        "acl|help, acl|whoami, client|getname, client|help, client|id, client|info, client|no-evict on, client|setinfo lib-name \
         x, client|setname x, command, command|count, command|docs, command|help, command|info, config|help, discard, echo x, \
         hello, memory|help, multi, object|help, ping, readonly, readwrite, role, select 0, slowlog|get, slowlog|help, \
         slowlog|len, slowlog|reset, time, unwatch",
    ),
];

/// The addresses of an in-process server.
struct Served {
    rest: SocketAddr,
    resp: SocketAddr,
}

impl Served {
    fn ask(&self, secret: &str, line: &str, body: &str) -> RawResponse {
        let mut connection = RawConnection::open(self.rest);
        // A plain GET has no Content-Length header.
        let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
        let said = if secret.is_empty() { String::new() } else { format!("Authorization: Bearer {secret}\r\n") };
        connection.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\n{said}{length}\r\n{body}").as_bytes());
        if line.starts_with("HEAD") { connection.read_head_response() } else { connection.read_response() }
    }

    fn tell(&self, secret: &str, line: &str) -> Vec<String> {
        let mut connection = RespConnection::open(self.resp);
        if !secret.is_empty() {
            assert_eq!(connection.run_line(&format!("auth {secret}")), "OK");
        }
        line.split(" then ").map(|line| connection.run_line(&line.replace('|', " "))).collect()
    }

    fn stop(&self, secret: &str) {
        let mut connection = RespConnection::open(self.resp);
        if !secret.is_empty() {
            connection.run_line(&format!("auth {secret}"));
        }
        connection.send(b"SHUTDOWN\r\n");
        assert_eq!(connection.try_read(), None);
        assert_eq!(entered(), "control");
    }
}

/// Runs a server with the configuration in `file`. `test` must stop the server.
fn serve(file: &Path, reload: &Arc<Reload>, test: impl FnOnce(&Served)) {
    let config = kvd_config::load(&CommandLine { file: Some(file), ..CommandLine::default() }).unwrap().config;
    let (started, ready) = channel();
    let (private, reload) = (file.with_extension("sock"), Arc::clone(reload));
    let server = thread::spawn(move || {
        crate::server::run(&config, &private, &reload, Box::new(|_| {}), |server| {
            started.send((server.listen[0].tcp().unwrap(), server.resp[0].tcp().unwrap())).unwrap();
        })
    });
    let (rest, resp) = ready.recv().unwrap();
    test(&Served { rest, resp });
    server.join().unwrap().unwrap();
}

#[test]
fn every_request_is_authorized() {
    let dir = tempfile::tempdir().unwrap();
    let (file, tokens) = (dir.path().join("kvd.toml"), dir.path().join("tokens.toml"));
    let settings = "storage.in_memory = true\nserver.listen = '127.0.0.1:0'\nresp.listen = '127.0.0.1:0'\n";
    fs::write(&file, settings).unwrap();
    let path = file.clone();
    let load = move || kvd_config::load(&CommandLine { file: Some(&path), ..CommandLine::default() });
    let loaded = load().unwrap();
    let reload = Reload::new(Arc::new(load), &loaded, logging::start(&loaded.config.log).unwrap(), None);
    let reload = Arc::new(reload);
    serve(&file, &reload, |server| {
        check_routes(server);
        check_commands(server);
        server.stop("");
    });

    let token = |(name, rights): (&str, &str)| {
        let hash: String = hash_secret(name.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
        format!("[token.{name}]\nsha256 = '{hash}'\n{rights}\n")
    };
    let clients = CLIENTS.iter().skip(1).map(|(_, name, rights)| (*name, *rights)).chain([(ADMIN, "admin = true")]);
    fs::write(&tokens, clients.map(token).collect::<String>()).unwrap();
    fs::write(&file, format!("{settings}security.tokens = '{}'\n", tokens.display())).unwrap();
    serve(&file, &reload, |server| {
        for (_, may, line, body, _) in ROUTES {
            for (letter, secret, _) in CLIENTS.into_iter().chain([('!', ADMIN, "")]) {
                let answer = server.ask(secret, line, body);
                let expected = if letter == '-' { 401 } else { 403 };
                let is_allowed = letter == '!' || may.contains(letter);
                assert_eq!(answer.status == expected, !is_allowed, "{line} by {letter}: {answer:?}");
                assert!(answer.status != 401 || letter == '-', "{line} by {letter}: {answer:?}");
            }
        }
        for (_, may, lines) in COMMANDS {
            for line in lines.split(", ") {
                for (letter, secret, _) in CLIENTS.into_iter().chain([('!', ADMIN, "")]) {
                    let answers = server.tell(secret, line);
                    let expected = if letter == '-' { "(error) NOAUTH" } else { "(error) NOPERM" };
                    let is_allowed = letter == '!' || may.contains(letter);
                    let is_refused = answers.iter().any(|answer| answer.starts_with(expected));
                    assert_eq!(is_refused, !is_allowed, "{line} by {letter}: {answers:?}");
                }
            }
        }
        entered();
        server.stop(ADMIN);
    });
}

fn check_routes(server: &Served) {
    let document: Value = serde_json::from_slice(&server.ask("", "GET /openapi.json", "").body).unwrap();
    let mut listed = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        let methods = methods.as_object().unwrap().keys().filter(|method| *method != "parameters" && *method != "head");
        // Skip the duplicate routes that take the key in base64url.
        listed.extend(methods.filter(|_| !path.contains("64/")).map(|method| (method.to_uppercase(), path.clone())));
    }
    entered();
    for (expected, _, line, body, path) in ROUTES {
        let answer = server.ask("", line, body);
        assert_eq!(entered(), *expected, "{line}: {answer:?}");
        let method = line.split(' ').next().unwrap().replace("HEAD", "GET");
        listed.remove(&(method, (*path).to_owned()));
    }
    assert!(listed.is_empty(), "missing in ROUTES: {listed:?}");
}

fn check_commands(server: &Served) {
    let mut listed: BTreeSet<_> = RECORDS.iter().map(|record| record.name).collect();
    // SHUTDOWN is tested separately because it stops the server. Container commands are tested through their
    // subcommands.
    listed.remove("shutdown");
    listed.retain(|name| !RECORDS.iter().any(|record| record.container() == Some(*name)) || *name == "command");
    for (expected, _, lines) in COMMANDS {
        for line in lines.split(", ") {
            let answers = server.tell("", line);
            assert_eq!(entered(), *expected, "{line}: {answers:?}");
            listed.remove(line.rsplit(" then ").next().unwrap().split(' ').next().unwrap());
        }
    }
    assert!(listed.is_empty(), "missing in COMMANDS: {listed:?}");
}
