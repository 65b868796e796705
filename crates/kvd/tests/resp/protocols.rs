//! Tests RESP2 and RESP3 negotiation, and the connection and server commands that clients and dashboards send.

use kvd_testkit::{RespConnection, RespReply, Server};

fn open(server: &Server) -> RespConnection {
    RespConnection::open(server.resp_address())
}

#[test]
fn hello_identifies_the_server_and_switches_protocols() {
    let server = Server::start();
    let mut connection = open(&server);
    let hello = connection.run_line("HELLO");
    assert!(hello.starts_with("[\"server\", \"redis\", \"version\", \"7."), "{hello}");
    assert!(hello.contains("\"proto\", (integer) 2, \"id\", (integer) 1,"), "{hello}");

    let hello = connection.run_line("HELLO 3 AUTH default any SETNAME me");
    assert!(hello.starts_with("{\"server\"") && hello.contains("\"proto\", (integer) 3"), "{hello}");
    assert_eq!(connection.run_line("CLIENT GETNAME"), "\"me\"");
    assert!(matches!(connection.command(&["CONFIG", "GET", "save"]), RespReply::Map(_)));
    assert!(matches!(connection.command(&["INFO"]), RespReply::Verbatim(_)));

    connection.run_line("HELLO 2");
    assert!(matches!(connection.command(&["INFO"]), RespReply::Bulk(_)));
}

#[test]
fn client_list_shows_each_open_connection() {
    let server = Server::start();
    let mut first = open(&server);
    first.run_line("CLIENT SETNAME one");
    let mut second = open(&server);
    second.run_line("CLIENT SETINFO LIB-NAME lib");
    second.run_line("MULTI");
    second.run_line("PING");

    let list = first.run_line("CLIENT LIST");
    let lines: Vec<_> = list.trim_matches('"').split("\\n").filter(|line| !line.is_empty()).collect();
    let [first_line, second_line] = lines[..] else { panic!("{list}") };
    assert!(
        first_line.starts_with("id=1 addr=127.0.0.1:")
            && first_line.contains(" name=one ")
            && first_line.contains(" cmd=client|list "),
        "{first_line}"
    );
    assert!(
        second_line.contains(" flags=x ")
            && second_line.contains(" multi=1 ")
            && second_line.contains(" lib-name=lib "),
        "{second_line}"
    );

    assert_eq!(first.run_line("CLIENT ID"), "(integer) 1");
    assert!(first.run_line("CLIENT INFO").contains("id=1 "));
    assert_eq!(first.run_line("CLIENT LIST ID 2").matches("id=").count(), 1);

    second.run_line("QUIT");
    assert!(second.is_closed());
    while first.run_line("CLIENT LIST").matches("id=").count() > 1 {
        std::thread::yield_now();
    }
}

#[test]
fn info_has_the_fields_that_dashboards_read() {
    let server = Server::start();
    let mut connection = open(&server);
    connection.run_line("SET a 1");
    connection.run_line("GET a");
    connection.run_line("GET b");

    let info = connection.run_line("INFO");
    let port = server.resp_address().port();
    for line in [
        "# Server",
        "redis_version:7.",
        "redis_mode:standalone",
        &format!("tcp_port:{port}"),
        "uptime_in_seconds:",
        "connected_clients:1",
        "maxclients:",
        "used_memory:",
        "used_memory_human:",
        "used_memory_rss:",
        "maxmemory:0",
        "maxmemory_policy:noeviction",
        "loading:0",
        "rdb_bgsave_in_progress:0",
        "rdb_last_bgsave_status:ok",
        "aof_enabled:1",
        "total_connections_received:1",
        "total_commands_processed:4",
        "total_net_input_bytes:",
        "total_net_output_bytes:",
        "instantaneous_ops_per_sec:",
        "used_cpu_user:",
        "used_cpu_user_children:0.00",
        "used_cpu_sys_children:0.00",
        "total_system_memory:",
        "allocator_frag_ratio:1.",
        "mem_fragmentation_ratio:",
        "mem_clients_normal:",
        "evicted_clients:0",
        "total_forks:0",
        "second_repl_offset:-1",
        "# Modules",
        "cluster_enabled:0",
        "keyspace_hits:1",
        "keyspace_misses:1",
        "expired_keys:0",
        "evicted_keys:0",
        "role:master",
        "connected_slaves:0",
        "db0:keys=1,",
    ] {
        assert!(
            info.contains(&format!("\\r\\n{line}")) || info.starts_with(&format!("\"{line}")),
            "{line} is not in {info}"
        );
    }

    let memory = connection.run_line("INFO memory KEYSPACE");
    assert!(memory.contains("# Memory") && memory.contains("# Keyspace") && !memory.contains("# Server"), "{memory}");
    assert_eq!(connection.run_line("INFO nosuch"), "\"\"");
}

#[test]
fn config_get_returns_the_settings_that_clients_need() {
    let server = Server::start_with(&["--fsync", "always"]);
    let mut connection = open(&server);
    assert_eq!(connection.run_line("CONFIG GET append*"), r#"["appendfsync", "always", "appendonly", "yes"]"#);
    assert_eq!(connection.run_line("CONFIG GET databases MAXMEMORY"), r#"["databases", "16", "MAXMEMORY", "0"]"#);
    assert_eq!(connection.run_line("CONFIG SET maxmemory 0 appendonly yes"), "OK");
    let refused = connection.run_line("CONFIG SET appendonly no");
    assert!(
        refused.starts_with("(error) ERR CONFIG SET failed (possibly related to argument 'appendonly')"),
        "{refused}"
    );
}

#[test]
fn time_and_save_commands_work() {
    let server = Server::start();
    let mut connection = open(&server);
    let RespReply::Array(time) = connection.command(&["TIME"]) else { panic!("expected an array") };
    let RespReply::Bulk(seconds) = &time[0] else { panic!("expected the seconds as a bulk string") };
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    assert!(now.abs_diff(String::from_utf8(seconds.clone()).unwrap().parse().unwrap()) < 100);

    connection.run_line("SET a 1");
    assert_eq!(connection.run_line("SAVE"), "OK");
    let snapshots = std::fs::read_dir(server.data_dir())
        .unwrap()
        .filter(|file| file.as_ref().unwrap().path().extension().is_some_and(|extension| extension == "snapshot"));
    assert_eq!(snapshots.count(), 1);

    assert_eq!(connection.run_line("BGSAVE"), "Background saving started");
    let RespReply::Integer(saved) = connection.command(&["LASTSAVE"]) else { panic!("expected a timestamp") };
    assert!(now.abs_diff(saved as u64) < 100);

    let in_memory = Server::start_with(&["--in-memory"]);
    let refused = open(&in_memory).run_line("SAVE");
    assert!(
        refused.starts_with("(error) ERR cannot take a snapshot because the server runs with --in-memory"),
        "{refused}"
    );
}

#[test]
fn client_kill_closes_only_matching_connections() {
    let server = Server::start();
    let connections: Vec<_> = (0..5).map(|_| open(&server)).collect();
    let Ok([mut caller, mut first, mut second, mut third, mut busy]) = <[_; 5]>::try_from(connections) else {
        panic!("five")
    };
    let id = |connection: &mut RespConnection| connection.run_line("CLIENT ID").replace("(integer) ", "");
    let ids = [&mut caller, &mut first, &mut second, &mut third, &mut busy].map(id);

    assert_eq!(caller.run_line(&format!("CLIENT KILL ID {}", ids[1])), "(integer) 1");
    assert!(first.is_closed());
    assert_eq!(
        caller.run_line(&format!("CLIENT KILL ID {}", ids[0])),
        "(integer) 0",
        "the caller is skipped by default"
    );

    let list = caller.run_line(&format!("CLIENT LIST ID {}", ids[2]));
    let address = list.split(' ').find_map(|field| field.strip_prefix("addr=")).unwrap();
    assert_eq!(caller.run_line(&format!("CLIENT KILL {address}")), "OK");
    assert!(second.is_closed());

    // A connection inside MULTI can be killed too.
    busy.run_line("MULTI");
    assert_eq!(caller.run_line("CLIENT KILL TYPE normal"), "(integer) 2");
    assert!(third.is_closed() && busy.is_closed());

    assert_eq!(caller.run_line("CLIENT KILL TYPE normal SKIPME no"), "(integer) 1");
    assert!(caller.is_closed(), "the caller is closed after it gets the reply");
}

#[test]
fn memory_usage_is_reported_and_lcs_input_is_limited() {
    let server = Server::start();
    let mut connection = open(&server);
    connection.run_line("SET key value");
    assert_eq!(connection.run_line("MEMORY USAGE key"), "(integer) 72", "key, value and 64 bytes of overhead");

    let long = "x".repeat(4_096);
    connection.command(&["MSET", "a", &long, "b", &long]);
    let refused = connection.run_line("LCS a b LEN");
    assert_eq!(refused, "(error) ERR Insufficient memory, transient memory for LCS exceeds 64 MiB");
    connection.command(&["SET", "b", &long[..4_094]]);
    assert_eq!(connection.run_line("LCS a b LEN"), "(integer) 4094");

    connection.run_line("MULTI");
    assert!(connection.run_line("LCS a b").starts_with("(error) ERR"));
}

#[test]
fn keys_with_an_expiry_are_counted() {
    let server = Server::start();
    let mut connection = open(&server);

    for (command, keys) in [
        ("SET a 1 EX 100", "keys=1,expires=1,"),
        ("SET a 2 KEEPTTL", "keys=1,expires=1,"),
        ("MSET b 1 c 1", "keys=3,expires=1,"),
        ("EXPIRE b 100", "keys=3,expires=2,"),
        ("EXPIRE b 200", "keys=3,expires=2,"),
        ("PERSIST a", "keys=3,expires=1,"),
        ("RENAME b c", "keys=2,expires=1,"),
        ("SET c 1", "keys=2,expires=0,"),
        ("EXPIRE a 100", "keys=2,expires=1,"),
        ("DEL a", "keys=1,expires=0,"),
        ("EXPIRE c 100", "keys=1,expires=1,"),
    ] {
        connection.run_line(command);
        let info = connection.run_line("INFO keyspace");
        assert!(info.contains(&format!("db0:{keys}")), "{command}: {info}");
    }

    connection.run_line("FLUSHALL");
    connection.run_line("SET a 1");
    assert!(connection.run_line("INFO keyspace").contains("db0:keys=1,expires=0,"));
}
