//! Checks which clients may use each REST route and Redis command. The tests fail if a route or command is missing from
//! these tables.

use std::collections::BTreeSet;

use kvd_testkit::{RawConnection, RawResponse, RespConnection};
use serde_json::Value;

use super::guarded::AuthServer;

/// Each test client's letter and the flags that create its token. There are also `-`, which has no token, and `!`, an admin.
const CLIENTS: [(char, &[&str]); 4] =
    [('n', &[]), ('r', &["--read"]), ('p', &["--write=a", "--write=k"]), ('w', &["--write"])];

/// Each row holds the non-admin clients that are allowed, the request, its body, and its OpenAPI
/// path.
const ROUTES: &[(&str, &str, &str, &str)] = &[
    ("rpw", "GET /v1/keys/a", "", "/v1/keys/{key}"),
    ("pw", "PUT /v1/keys/a", "1", "/v1/keys/{key}"),
    ("pw", "DELETE /v1/keys/a", "", "/v1/keys/{key}"),
    ("rpw", "POST /v1/mget", r#"{"keys":["a"]}"#, "/v1/mget"),
    ("rw", "POST /v1/mget", r#"{"keys":["a","b"]}"#, "/v1/mget"),
    ("pw", "POST /v1/mset", r#"{"items":[{"key":"a","value":"1"}]}"#, "/v1/mset"),
    ("w", "POST /v1/mset", r#"{"items":[{"key":"a","value":"1"},{"key":"b","value":"1"}]}"#, "/v1/mset"),
    ("pw", "POST /v1/mdelete", r#"{"keys":["a"]}"#, "/v1/mdelete"),
    ("rpw", "POST /v1/txn", r#"{"ops":[{"op":"get","key":"a"}]}"#, "/v1/txn"),
    ("rw", "POST /v1/txn", r#"{"checks":[{"key":"b","exists":true}],"ops":[{"op":"get","key":"a"}]}"#, "/v1/txn"),
    ("rw", "GET /v1/keys", "", "/v1/keys"),
    ("rpw", "GET /v1/keys?prefix=ab", "", "/v1/keys"),
    ("rw", "GET /v1/keys?sort=key", "", "/v1/keys"),
    ("pw", "DELETE /v1/keys?prefix=a", "", "/v1/keys"),
    ("w", "DELETE /v1/keys?all=true", "", "/v1/keys"),
    ("rpw", "GET /v1/ttl/a", "", "/v1/ttl/{key}"),
    ("pw", "PUT /v1/ttl/a?ttl=1h", "", "/v1/ttl/{key}"),
    ("pw", "DELETE /v1/ttl/a", "", "/v1/ttl/{key}"),
    ("pw", "POST /v1/incr/a", "", "/v1/incr/{key}"),
    ("rpw", "GET /v1/history/a", "", "/v1/history/{key}"),
    ("pw", "POST /v1/rollback/a", r#"{"to_revision":1}"#, "/v1/rollback/{key}"),
    ("rpw", "GET /v1/members/a", "", "/v1/members/{key}"),
    ("rw", "GET /v1/members/b", "", "/v1/members/{key}"),
    ("pw", "POST /v1/add/a", r#"{"type":"set","members":[{"value":"1"}]}"#, "/v1/add/{key}"),
    ("pw", "POST /v1/incr-member/a?ttl=1h", r#"{"type":"hash","name":"1"}"#, "/v1/incr-member/{key}"),
    ("w", "POST /v1/incr-member/b", r#"{"type":"hash","name":"1"}"#, "/v1/incr-member/{key}"),
    ("w", "POST /v1/txn", r#"{"ops":[{"op":"add","key":"b","type":"set","members":["1"]}]}"#, "/v1/txn"),
    ("pw", "POST /v1/remove/a", r#"{"names":["1"]}"#, "/v1/remove/{key}"),
    ("pw", "POST /v1/pop/a", "", "/v1/pop/{key}"),
    ("pw", "POST /v1/pop/a?wait=1ms", "", "/v1/pop/{key}"),
    ("w", "POST /v1/pop/a?wait=1ms&to=b", "", "/v1/pop/{key}"),
    ("w", "POST /v1/pop/b?to=a", "", "/v1/pop/{key}"),
    ("w", "POST /v1/remove/b?once=true", r#"{"names":["1"]}"#, "/v1/remove/{key}"),
    ("w", "POST /v1/pop/b", "", "/v1/pop/{key}"),
    ("w", "POST /v1/copy/a?to=b", "", "/v1/copy/{key}"),
    ("w", "POST /v1/rename/b?to=a", "", "/v1/rename/{key}"),
    // A denied command fails with NOPERM, which `rest::redis` tests.
    ("nrpw", "POST /v1/redis", r#"["ping"]"#, "/v1/redis"),
    ("nrpw", "POST /v1/redis/pipeline", r#"[["ping"]]"#, "/v1/redis/pipeline"),
    ("nrpw", "POST /v1/redis/multi-exec", r#"[["ping"]]"#, "/v1/redis/multi-exec"),
    ("rpw", "POST /v1/redis/subscribe/a", "", "/v1/redis/subscribe/{names}"),
    ("rw", "POST /v1/redis/subscribe/a/b", "", "/v1/redis/subscribe/{names}"),
    ("rpw", "POST /v1/redis/psubscribe/a*", "", "/v1/redis/psubscribe/{names}"),
    ("rw", "POST /v1/redis/psubscribe/*", "", "/v1/redis/psubscribe/{names}"),
    ("rpw", "POST /v1/tx", "", "/v1/tx"),
    ("rpw", "POST /v1/tx/00000000000000000000000000000001/commit", "", "/v1/tx/{id}/commit"),
    ("rpw", "DELETE /v1/tx/00000000000000000000000000000001", "", "/v1/tx/{id}"),
    ("rw", "HEAD /v1/watch", "", "/v1/watch"),
    ("rpw", "HEAD /v1/watch?key=a", "", "/v1/watch"),
    ("rw", "HEAD /v1/export", "", "/v1/export"),
    ("pw", "POST /v1/import", "", "/v1/import"),
    ("nrpw", "GET /v1/stats", "", "/v1/stats"),
    ("nrpw", "GET /v1/stats/totals", "", "/v1/stats/totals"),
    ("nrpw", "GET /metrics", "", "/metrics"),
    ("nrpw", "GET /v1/samples", "", "/v1/samples"),
    ("nrpw", "GET /v1/popular", "", "/v1/popular"),
    ("nrpw", "GET /v1/slow", "", "/v1/slow"),
    ("", "DELETE /v1/slow", "", "/v1/slow"),
    ("", "GET /v1/clients", "", "/v1/clients"),
    ("", "DELETE /v1/clients?id=999999", "", "/v1/clients"),
    ("nrpw", "GET /v1/info", "", "/v1/info"),
    ("nrpw", "GET /v1/cluster", "", "/v1/cluster"),
    ("nrpw", "GET /v1/health", "", "/v1/health"),
    ("nrpw", "GET /v1/partitions", "", "/v1/partitions"),
    ("rpw", "GET /v1/functions", "", "/v1/functions"),
    ("rpw", "GET /v1/functions?read=local", "", "/v1/functions"),
    ("w", "PUT /v1/functions", r#"{"sources_b64":[]}"#, "/v1/functions"),
    ("w", "POST /v1/functions", r#"{"sources_b64":[]}"#, "/v1/functions"),
    ("nrpw", "GET /v1/whoami", "", "/v1/whoami"),
    ("", "POST /v1/admin/snapshot", "", "/v1/admin/snapshot"),
    ("", "POST /v1/admin/lead?member=2", "", "/v1/admin/lead"),
    ("", "POST /v1/admin/remove?member=2", "", "/v1/admin/remove"),
    ("", "POST /v1/admin/reload", "", "/v1/admin/reload"),
    ("", "GET /v1/admin/settings", "", "/v1/admin/settings"),
    ("nrpw", "GET /v1/admin/access", "", "/v1/admin/access"),
    ("", "PUT /v1/admin/access", "x", "/v1/admin/access"),
    ("", "GET /v1/admin/tokens", "", "/v1/admin/tokens"),
    ("", "POST /v1/admin/tokens", "x", "/v1/admin/tokens"),
    ("", "DELETE /v1/admin/tokens?name=x", "", "/v1/admin/tokens"),
    ("-nrpw", "GET /healthz", "", "/healthz"),
    ("-nrpw", "OPTIONS /healthz", "", "/healthz"),
    ("-nrpw", "GET /readyz", "", "/readyz"),
    ("-nrpw", "OPTIONS /readyz", "", "/readyz"),
    ("-nrpw", "GET /openapi.json", "", "/openapi.json"),
];

/// Each row holds the non-admin clients that are allowed, and commands. Commands joined by `then`
/// share a connection.
const COMMANDS: &[(&str, &str)] = &[
    ("rpw", "get k"),
    ("rw", "get b"),
    (
        "rpw",
        "exists k, expiretime k, getrange k 0 1, memory|usage k, mget k, object|encoding k, object|freq k, object|idletime k, \
         object|refcount k, pexpiretime k, pttl k, strlen k, substr k 0 1, touch k, ttl k, type k, watch k",
    ),
    (
        "pw",
        "append k v, decr k, decrby k 1, del k, expire k 9, expireat k 9, getdel k, getex k ex 9, getset k v, incr k, incrby k \
         1, incrbyfloat k 1, mset k v, msetnx k v, persist k, pexpire k 9, pexpireat k 9, psetex k 9 v, set k v, setex k 9 v, \
         setnx k v, setrange k 0 v, unlink k",
    ),
    ("w", "copy a b, flushall, flushdb, rename a b, renamenx a b, multi then set b 1 then exec, mset a 1 b 2"),
    ("rw", "lcs a b, multi then get b then exec, mget a b"),
    ("rpw", "bitcount k, bitfield_ro k, bitpos k 1, getbit k 0"),
    ("rpw", "dump k"),
    ("rw", "dump b"),
    ("pw", "restore k 0 payload, restore-asking k 0 payload"),
    ("w", "restore b 0 payload replace, restore-asking b 0 payload replace"),
    ("pw", "move k 1, delex k, delex k ifeq v, delifeq k v, msetex 1 k b ex 9"),
    ("w", "msetex 2 a 1 b 2, delifeq b v"),
    // Geospatial indexes.
    (
        "rpw",
        "geodist k m n, geohash k m, geopos k m, georadius k 0 0 1 m, georadius_ro k 0 0 1 m, georadiusbymember k m 1 m, \
         georadiusbymember_ro k m 1 m, geosearch k frommember m byradius 1 m",
    ),
    ("pw", "geoadd k 0 0 m, georadius k 0 0 1 m store a, geosearchstore a k frommember m byradius 1 m"),
    ("w", "georadius k 0 0 1 m storedist b, georadiusbymember k m 1 m store b"),
    // Collections.
    (
        "rpw",
        "hexists k f, hexpiretime k fields 1 f, hget k f, hgetall k, hkeys k, hlen k, hmget k f, hpexpiretime k fields 1 f, \
         hpttl k fields 1 f, hrandfield k, hscan k 0, hstrlen k f, httl k fields 1 f, hvals k, scard k, sdiff k a, sinter k \
         a, sintercard 1 k, sismember k m, smembers k, smismember k m, srandmember k, sscan k 0, sunion k a, lindex k 0, llen \
         k, lpos k m, lrange k 0 1, sort_ro k, sort_ro k by nosort get #, pfcount k",
    ),
    (
        "rpw",
        "zcard k, zcount k 0 1, zdiff 1 k, zinter 1 k, zintercard 1 k, zlexcount k - +, zmscore k m, zrandmember k, zrange k \
         0 1, zrangebylex k - +, zrangebyscore k 0 1, zrank k m, zrevrange k 0 1, zrevrangebylex k + -, zrevrangebyscore k 1 \
         0, zrevrank k m, zscan k 0, zscore k m, zunion 1 k, xinfo|consumers k g, xinfo|groups k, xinfo|stream k, xlen k, \
         xpending k g, xrange k - +, xread streams k 0, xread block 1 streams k 0, xrevrange k + -",
    ),
    (
        "pw",
        "hgetdel k fields 1 f, hgetex k fields 1 f, hsetex k fields 1 f v, hdel k f, hexpire k 9 fields 1 f, hexpireat k 9 \
         fields 1 f, hincrby k f 1, hincrbyfloat k f 1, hmset k f v, hpersist k fields 1 f, hpexpire k 9 fields 1 f, \
         hpexpireat k 9 fields 1 f, hset k f v, hsetnx k f v, sadd k m, sdiffstore a k, sinterstore a k, smove k a m, spop k, \
         srem k m, sunionstore a k, pfadd k m, pfmerge a k, sort k store a",
    ),
    (
        "pw",
        "blmove k a left left 0.001, blmpop 0.001 1 k left, blpop k 0.001, brpop k 0.001, brpoplpush k a 0.001, linsert k \
         before m m, lmove k a left left, lmpop 1 k left, lpop k, lpush k m, lpushx k m, lrem k 0 m, lset k 0 m, ltrim k 0 1, \
         rpop k, rpoplpush k a, rpush k m, rpushx k m",
    ),
    (
        "pw",
        "bzmpop 0.001 1 k min, bzpopmax k 0.001, bzpopmin k 0.001, zadd k 1 m, zdiffstore a 1 k, zincrby k 1 m, zinterstore a \
         1 k, zmpop 1 k min, zpopmax k, zpopmin k, zrangestore a k 0 1, zrem k m, zremrangebylex k - +, zremrangebyrank k 0 \
         1, zremrangebyscore k 0 1, zunionstore a 1 k",
    ),
    (
        "pw",
        "xack k g 1, xadd k * f v, xautoclaim k g c 0 0, xclaim k g c 0 1, xdel k 1, xgroup|create k g 0, \
         xgroup|createconsumer k g c, xgroup|delconsumer k g c, xgroup|destroy k g, xgroup|setid k g 0, xreadgroup group g c \
         streams k >, xsetid k 1, xtrim k maxlen 1",
    ),
    ("rw", "hget b f, sunion k b, zunion 2 k b, xread block 1 streams k b 0 0, sort_ro k by k*, sort_ro k get k*"),
    ("rw", r#"multi then sort_ro k by k* then exec, eval "redis.call('sort_ro','k','get','k*')" 0"#),
    (
        "w",
        "blpop k b 0.001, lmove k b left left, lmove b k left left, sort k store b, sunionstore k b, sort k by k* store a",
    ),
    ("nrpw", "xgroup|help, xinfo|help"),
    ("", "client|unblock 0"),
    ("rpw", "digest k"),
    ("rw", "digest b"),
    ("pw", "delex k ifne v, set k v ifne v get"),
    ("w", "delex b ifne v, set b v ifdeq 0000000000000000 get"),
    ("pw", "spublish a m"),
    ("w", "spublish b m"),
    ("rpw", "ssubscribe a"),
    ("rw", "ssubscribe b, ssubscribe __keyevent@0__:set"),
    ("nrpw", "pubsub|shardchannels, pubsub|shardnumsub a"),
    ("", "config|set maxmemory 1gb, config|set maxmemory-policy allkeys-lru"),
    ("nrpw", "client|reply on, command|list, module|help, module|list, sunsubscribe, wait 0 0"),
    ("rpw", "eval return 1 k, eval_ro return 0, evalsha x 0, evalsha_ro x 0, script|exists x, script|load return"),
    ("pw", r#"bitfield k set u1 0 0, bitop not k a, setbit k 0 0, eval "redis.call('del','k')" 0"#),
    ("rw", r#"eval return 1 b, eval "redis.call('keys','*')" 0, multi then randomkey then exec"#),
    (
        "w",
        r#"bitop not k b, swapdb 0 1, eval "redis.call('publish','b','')" 0, multi then flushdb then dbsize then exec"#,
    ),
    ("rpw", "fcall f 1 k, fcall_ro f 0, function|dump, function|list, function|stats"),
    ("rw", "fcall f 1 b"),
    ("w", "function|delete l, function|flush, function|load x, function|restore x"),
    ("", "script|flush, script|show x"),
    ("", "publish __keyevent@0__:expired k"),
    ("", "monitor, script|kill, function|kill"),
    ("nrpw", "script|help, function|help, command|getkeys get k"),
    // A server without partitions rejects these commands, except HELP, before it checks any permission.
    (
        "nrpw",
        "asking, cluster|help, cluster|info, cluster|keyslot k, cluster|myid, cluster|nodes, cluster|shards, cluster|slots",
    ),
    ("rw", "keys *, randomkey, scan 0"),
    ("rpw", "keys a*, scan 0 match k?"),
    ("nrpw", "dbsize, info, lastsave, slowlog|get, slowlog|len"),
    ("nrpw", "latency|doctor, latency|help, latency|histogram, latency|history command, latency|latest"),
    ("", "config|resetstat, latency|reset, slowlog|reset, config|set slowlog-max-len 5"),
    ("pw", "publish a m"),
    ("w", "publish b m"),
    ("rpw", "subscribe a, psubscribe a*, psubscribe __key*, subscribe __redis__:invalidate"),
    ("rw", "subscribe a b, psubscribe *"),
    ("rpw", "client|tracking on, client|tracking on bcast"),
    ("nrpw", "pubsub|channels, pubsub|numpat, pubsub|numsub a"),
    ("nrpw", "client|caching yes, client|getredir, client|trackinginfo, pubsub|help, punsubscribe, unsubscribe"),
    ("", "client|list type pubsub"),
    ("", "client|list, config|get port"),
    ("", "bgsave, client|kill 127.0.0.1:1, config|set port 1, save"),
    // These commands concern only the connection, the protocol, or features that kvd lacks.
    ("-nrpw", "auth p, quit, reset"),
    ("nrpw", "client|no-touch on"),
    (
        "nrpw",
        "acl|help, acl|whoami, client|getname, client|help, client|id, client|info, client|no-evict on, client|setinfo lib-name \
         x, client|setname x, command, command|count, command|docs, command|help, command|info, config|help, discard, echo x, \
         hello, memory|help, multi, object|help, ping, readonly, readwrite, role, select 0, slowlog|help, time, unwatch",
    ),
];

/// Starts a server, and returns it with each client's letter and secret.
fn start() -> (AuthServer, Vec<(char, String)>) {
    let server = AuthServer::start("", &[]);
    let create = |(letter, flags): (char, &[&str])| {
        (letter, server.token(&[&["create", &format!("token-{letter}")], flags].concat()))
    };
    let mut clients = Vec::from(CLIENTS.map(create));
    clients.extend([('-', String::new()), ('!', server.admin.clone())]);
    (server, clients)
}

fn request(server: &AuthServer, secret: &str, line: &str, body: &str) -> RawResponse {
    let header = if secret.is_empty() { String::new() } else { format!("Bearer {secret}") };
    // The body of a subscription never ends.
    if !line.starts_with("HEAD") && !line.contains("subscribe/") {
        return server.request(&header, line, body);
    }
    let mut connection = RawConnection::open(server.server.address());
    let header = if header.is_empty() { header } else { format!("Authorization: {header}\r\n") };
    connection.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\n{header}\r\n").as_bytes());
    connection.read_head_response()
}

fn connect(server: &AuthServer, secret: &str) -> RespConnection {
    if secret.is_empty() { RespConnection::open(server.server.resp_address()) } else { server.resp(secret) }
}

#[test]
fn every_route_is_authorized() {
    let (server, clients) = start();
    let document: Value = serde_json::from_slice(&request(&server, "", "GET /openapi.json", "").body).unwrap();
    let mut untested = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        // Skip the duplicate routes that take the key in base64url.
        if path.contains("64/") {
            continue;
        }
        let methods = methods.as_object().unwrap().keys().filter(|method| *method != "parameters" && *method != "head");
        untested.extend(methods.map(|method| (method.to_uppercase(), path.clone())));
    }

    for (allowed, line, body, path) in ROUTES {
        for (letter, secret) in &clients {
            let response = request(&server, secret, line, body);
            let denied = if *letter == '-' { 401 } else { 403 };
            let is_allowed = *letter == '!' || allowed.contains(*letter);
            assert_eq!(response.status == denied, !is_allowed, "{line} by {letter}: {response:?}");
            assert!(response.status != 401 || *letter == '-', "{line} by {letter}: {response:?}");
        }
        untested.remove(&(line.split(' ').next().unwrap().replace("HEAD", "GET"), (*path).to_owned()));
    }

    assert!(untested.is_empty(), "missing in ROUTES: {untested:?}");
}

#[test]
fn every_command_is_authorized() {
    let (server, clients) = start();
    let mut untested: BTreeSet<_> = kvd_redis::COMMANDS.iter().map(|spec| spec.name).collect();
    // Container commands are tested through their subcommands.
    untested
        .retain(|name| !kvd_redis::COMMANDS.iter().any(|spec| spec.container() == Some(*name)) || *name == "command");

    // SHUTDOWN is not in the table, because the admin would stop the server with it.
    for (allowed, lines) in COMMANDS.iter().chain([&("", "shutdown")]) {
        for line in lines.split(", ") {
            for (letter, secret) in clients.iter().filter(|(letter, _)| (*letter, line) != ('!', "shutdown")) {
                let mut connection = connect(&server, secret);
                let replies: Vec<_> =
                    line.split(" then ").map(|line| connection.run_line(&line.replace('|', " "))).collect();
                let denied = if *letter == '-' { "(error) NOAUTH" } else { "(error) NOPERM" };
                let is_allowed = *letter == '!' || allowed.contains(*letter);
                assert_eq!(
                    replies.iter().any(|reply| reply.starts_with(denied)),
                    !is_allowed,
                    "{line} by {letter}: {replies:?}"
                );
            }
            untested.remove(line.rsplit(" then ").next().unwrap().split(' ').next().unwrap());
        }
    }

    assert!(untested.is_empty(), "missing in COMMANDS: {untested:?}");
}
