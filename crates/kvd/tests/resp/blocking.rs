//! Tests the commands that wait for members, on a standalone server, a cluster and a partitioned store.

use std::thread;

use kvd_testkit::{Nodes, RespConnection, RespReply, Server};

use super::deployments::{eventually, expect, open};
use crate::disk_usage::kvcli;

/// The number of messages of 1 MiB that exceed the buffers of a loopback socket.
const MESSAGES: usize = 20;

/// The clients of one server.
struct Clients<'s> {
    server: &'s Server,
    observer: RespConnection,
}

impl Clients<'_> {
    fn of(server: &Server) -> Clients<'_> {
        Clients { server, observer: open(server) }
    }

    fn await_blocked(&mut self, count: usize) {
        eventually(|| self.observer.run_line("INFO clients").contains(&format!("blocked_clients:{count}\\r")));
    }

    /// Sends each command on a new connection, and waits until it blocks before sending the next.
    fn block<const N: usize>(&mut self, commands: [&str; N]) -> [RespConnection; N] {
        self.await_blocked(0);
        std::array::from_fn(|index| {
            let mut client = open(self.server);
            client.send(format!("{}\r\n", commands[index]).as_bytes());
            self.await_blocked(index + 1);
            client
        })
    }
}

fn replies<const N: usize>(clients: [RespConnection; N]) -> [String; N] {
    clients.map(|mut client| client.read().to_string())
}

fn check_lists(clients: &mut Clients<'_>, writer: &mut RespConnection) {
    let waiting = clients.block(["BLPOP {q}a 0", "BLPOP {q}b {q}a 0", "BLMOVE {q}a {q}b LEFT LEFT 0", "BRPOP {q}b 0"]);
    expect(writer, "RPUSH {q}a 1 2 3", &["(integer) 3"]);
    assert_eq!(replies(waiting), [r#"["{q}a", "1"]"#, r#"["{q}a", "2"]"#, r#""3""#, r#"["{q}b", "3"]"#]);

    // Nothing is popped for a client that has gone, even if it left a request unread.
    let [gone, mut gone_with_request, remaining] = clients.block(["BLPOP {q}a 0"; 3]);
    gone_with_request.send(b"PING\r\n");
    drop((gone, gone_with_request));
    clients.await_blocked(1);
    expect(writer, "RPUSH {q}a 4 5", &["(integer) 2"]);
    assert_eq!(replies([remaining]), [r#"["{q}a", "4"]"#]);
    expect(writer, "BLPOP {q}a 0; BLPOP {q}a 0.01; BLPOP {q}a x", &[r#"["{q}a", "5"]"#, "(nil)", NOT_A_TIMEOUT]);

    for write in ["RENAME {q}from {q}a", "COPY {q}from {q}a", "EVAL \"redis.call('rpush',KEYS[1],'x')\" 1 {q}a"] {
        let waiting = clients.block(["BLPOP {q}a 0"]);
        for line in ["DEL {q}from", "RPUSH {q}from x", write] {
            writer.run_line(line);
        }
        assert_eq!(replies(waiting), [r#"["{q}a", "x"]"#], "{write}");
    }

    // A value of another type does not end the wait.
    let [list, sorted_set] = clients.block(["BLPOP {q}a 0", "BZPOPMIN {q}a 0"]);
    expect(writer, "ZADD {q}a 1.5 m", &["(integer) 1"]);
    assert_eq!(replies([sorted_set]), [r#"["{q}a", "m", "1.5"]"#]);
    expect(writer, "RPUSH {q}a y", &["(integer) 1"]);
    assert_eq!(replies([list]), [r#"["{q}a", "y"]"#]);

    expect(writer, "MULTI; BLPOP {q}a 0; EXEC", &["OK", "QUEUED", "[(nil)]"]);
    assert_eq!(writer.run_line("EVAL \"return redis.call('blpop',KEYS[1],0)\" 1 {q}a"), "(nil)");
}

const NOT_A_TIMEOUT: &str = "(error) ERR timeout is not a float or out of range";

fn check_streams(clients: &mut Clients<'_>, writer: &mut RespConnection) {
    expect(writer, "XADD s 1 f old; XGROUP CREATE s g $", &["\"1-0\"", "OK"]);
    let read = "XREAD BLOCK 0 STREAMS s $";
    let read_group = "XREADGROUP GROUP g c BLOCK 0 STREAMS s >";
    let [first, second, in_group] = clients.block([read, read, read_group]);
    expect(writer, "XADD s 2 f new", &["\"2-0\""]);
    assert_eq!(replies([first, second, in_group]), [r#"[["s", [["2-0", ["f", "new"]]]]]"#; 3]);

    for removal in ["XGROUP DESTROY s g", "DEL s", "FLUSHALL"] {
        writer.run_line("XGROUP CREATE s g $ MKSTREAM");
        let waiting = clients.block([read_group; 3]);
        writer.run_line(removal);
        for reply in replies(waiting) {
            assert!(reply.starts_with("(error) NOGROUP"), "{removal}: {reply}");
        }
    }

    // A value of another type ends only the wait of a consumer.
    writer.run_line("XGROUP CREATE s g $ MKSTREAM");
    let [reader, consumer] = clients.block([read, read_group]);
    expect(writer, "SET s text", &["OK"]);
    assert!(replies([consumer])[0].starts_with("(error) WRONGTYPE"));
    assert!(writer.run_line(read).starts_with("(error) WRONGTYPE"));
    expect(writer, "DEL s; XADD s 3 f last", &["(integer) 1", "\"3-0\""]);
    assert_eq!(replies([reader]), [r#"[["s", [["3-0", ["f", "last"]]]]]"#]);
    expect(writer, "DEL s", &["(integer) 1"]);
}

/// Checks that each group gets every entry, and serves its consumers in the order of their arrival.
fn check_consumer_groups(clients: &mut Clients<'_>, writer: &mut RespConnection) {
    let entry = |id: u8| format!(r#"[["t", [["{id}-0", ["f", "v"]]]]]"#);
    let reads = ["g a", "g b", "h a", "g c", "g d"]
        .map(|names| format!("XREADGROUP GROUP {names} COUNT 1 BLOCK 0 STREAMS t >"));
    expect(writer, "XGROUP CREATE t g $ MKSTREAM; XGROUP CREATE t h $", &["OK", "OK"]);
    let [first, second, in_other_group, third, fourth] = clients.block(reads.each_ref().map(String::as_str));

    writer.run_line(r#"EVAL "for id = 1, 2 do redis.call('xadd', KEYS[1], id, 'f', 'v') end" 1 t"#);
    assert_eq!(replies([first, second, in_other_group]), [1, 2, 1].map(entry));

    expect(writer, "XGROUP SETID t g 0", &["OK"]);
    assert_eq!(replies([third, fourth]), [1, 2].map(entry));
}

fn check_unblock(clients: &mut Clients<'_>) {
    let mut client = open(clients.server);
    let RespReply::Integer(id) = client.command(&["CLIENT", "ID"]) else { panic!("expected an ID") };
    for (mode, reply) in [("TIMEOUT", "(nil)"), ("ERROR", "(error) UNBLOCKED client unblocked via CLIENT UNBLOCK")] {
        let unblock = format!("CLIENT UNBLOCK {id} {mode}");
        assert_eq!(clients.observer.run_line(&unblock), "(integer) 0");
        expect(&mut client, "PING; BLPOP never 0; PING", &["PONG"]);
        clients.await_blocked(1);
        assert!(clients.observer.run_line(&format!("CLIENT LIST ID {id}")).contains("flags=b "));
        assert_eq!(clients.observer.run_line(&unblock), "(integer) 1");
        assert_eq!([client.read().to_string(), client.read().to_string()], [reply, "PONG"]);
    }
}

/// Checks that workers which wait without a timeout receive each job exactly once.
fn check_workers(servers: &[Server]) {
    const JOBS: usize = 200;
    const WORKERS: usize = 4;
    let mut jobs: Vec<_> = thread::scope(|scope| {
        let work = |worker: usize| {
            let mut client = open(&servers[worker % servers.len()]);
            scope.spawn(move || Vec::from_iter((0..JOBS / WORKERS).map(|_| client.run_line("BRPOP jobs 0"))))
        };

        let workers = Vec::from_iter((0..WORKERS).map(work));
        let mut producer = open(&servers[0]);
        for job in (0..JOBS).step_by(2) {
            producer.run_line(&format!("LPUSH jobs {job:03} {:03}", job + 1));
        }
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });

    jobs.sort();
    assert_eq!(jobs, Vec::from_iter((0..JOBS).map(|job| format!(r#"["jobs", "{job:03}"]"#))));
}

fn check_all(servers: &[Server]) {
    let clients = &mut Clients::of(&servers[servers.len() - 1]);
    let writer = &mut open(&servers[0]);
    check_lists(clients, writer);
    check_streams(clients, writer);
    check_consumer_groups(clients, writer);
    check_unblock(clients);
    check_workers(servers);
}

#[test]
fn commands_block_on_a_standalone_server() {
    check_all(&[Server::start_with(&["--fsync", "always"])]);
}

#[test]
fn commands_block_in_a_cluster() {
    check_all(&Nodes::unpartitioned(3));
}

#[test]
fn commands_block_with_partitions() {
    let nodes = Nodes::start(2, 3);
    check_all(&nodes);

    let reply = open(&nodes[0]).run_line("BLPOP a b 0");
    assert!(reply.starts_with("(error) CROSSSLOT"), "{reply}");
}

#[test]
fn a_wait_continues_at_the_next_leader_of_its_partition() {
    let mut nodes = Nodes::start(4, 3);
    // These keys are in different partitions, so the stopped node leads some of them.
    let keys = ["a", "b", "c", "d"];
    let commands = keys.map(|key| format!("BLPOP {key} 0"));
    let waiting = Clients::of(&nodes[2]).block(commands.each_ref().map(String::as_str));

    assert!(nodes[0].stop().success());
    for key in keys {
        assert_eq!(open(&nodes[1]).run_line(&format!("RPUSH {key} x")), "(integer) 1");
    }
    assert_eq!(replies(waiting), keys.map(|key| format!(r#"["{key}", "x"]"#)));
}

#[test]
fn a_failover_ends_the_waits_in_a_cluster_and_loses_no_member() {
    // The first member stays the leader while the others join.
    let mut nodes = Nodes::unpartitioned(3);
    let [mut waiting] = Clients::of(&nodes[1]).block(["BLPOP jobs 0"]);
    expect(&mut open(&nodes[2]), "RPUSH other acknowledged", &["(integer) 1"]);

    nodes[0].kill();
    assert_eq!(waiting.try_read(), None);

    eventually(|| {
        let mut client = open(&nodes[1]);
        client.send(b"SET ready 1\r\n");
        client.try_read() == Some(RespReply::Simple("OK".to_owned()))
    });
    let waiting = Clients::of(&nodes[1]).block(["BLPOP jobs 0"]);
    expect(&mut open(&nodes[1]), "LMOVE other jobs LEFT LEFT", &["\"acknowledged\""]);
    assert_eq!(replies(waiting), [r#"["jobs", "acknowledged"]"#]);
}

fn check_stalled_subscriber(server: &Server) {
    let mut clients = Clients::of(server);
    let mut stalled = open(server);
    stalled.run_line("HELLO 3");
    stalled.run_line("SUBSCRIBE news");
    stalled.send(b"BLPOP jobs 0\r\n");
    clients.await_blocked(1);

    let mut worker = open(server);
    worker.send(b"BLPOP jobs 0\r\n");
    clients.await_blocked(2);

    // These messages fill the subscriber's socket, but not its mailbox.
    let message = "x".repeat(1 << 20);
    for _ in 0..MESSAGES {
        clients.observer.command(&["PUBLISH", "news", &message]);
    }
    expect(&mut clients.observer, "RPUSH jobs first", &["(integer) 1"]);
    assert_eq!(worker.read().to_string(), r#"["jobs", "first"]"#);

    // The subscriber waits again once it reads.
    for _ in 0..MESSAGES {
        assert!(matches!(stalled.read(), RespReply::Push(_)));
    }
    expect(&mut clients.observer, "RPUSH jobs second", &["(integer) 1"]);
    assert_eq!(stalled.read().to_string(), r#"["jobs", "second"]"#);
}

#[test]
fn a_subscriber_that_does_not_read_passes_its_turn_on() {
    check_stalled_subscriber(&Server::start());
    check_stalled_subscriber(&Nodes::start(2, 1)[0]);
}

#[test]
fn a_new_client_queues_behind_a_client_that_has_been_woken() {
    let server = Server::start();
    let waiting = Clients::of(&server).block(["BLPOP a 0"]);
    expect(&mut open(&server), "RPUSH a 1; BLPOP a 0.01", &["(integer) 1", "(nil)"]);
    assert_eq!(replies(waiting), [r#"["a", "1"]"#]);
}

#[test]
fn a_wait_is_not_a_slow_request_and_does_not_delay_shutdown() {
    let mut server = Server::start();
    let mut clients = Clients::of(&server);
    expect(&mut clients.observer, "CONFIG SET slowlog-log-slower-than 1000000; BLPOP a 1.1", &["OK", "(nil)"]);
    assert!(!clients.observer.run_line("SLOWLOG GET").contains("blpop"));

    let [mut waiting] = clients.block(["BLPOP a 0"]);
    assert!(server.stop().success());
    assert_eq!(waiting.try_read(), None);
}

fn check_waits_that_can_no_longer_succeed(server: &Server) {
    let mut clients = Clients::of(server);
    let writer = &mut open(server);

    expect(writer, "XGROUP CREATE s group $ MKSTREAM", &["OK"]);
    let [reply] = {
        let waiting = clients.block(["XREADGROUP GROUP group consumer BLOCK 0 STREAMS s >"]);
        expect(writer, "SET s text", &["OK"]);
        replies(waiting)
    };
    assert!(reply.starts_with("(error) WRONGTYPE"), "{reply}");

    let waiting = clients.block(["BLPOP q 0"]);
    kvcli(server, &["access", "read-only"]).unwrap();
    let [reply] = replies(waiting);
    assert!(reply.starts_with("(error) UNBLOCKED"), "{reply}");

    let reply = writer.run_line("BLPOP q 0");
    assert!(reply.starts_with("(error) READONLY"), "{reply}");
    expect(writer, "XREAD BLOCK 1 STREAMS other $", &["(nil)"]);
}

#[test]
fn a_wait_ends_when_its_stream_is_replaced_or_the_store_becomes_read_only() {
    check_waits_that_can_no_longer_succeed(&Server::start());
    check_waits_that_can_no_longer_succeed(&Nodes::unpartitioned(2)[1]);
    check_waits_that_can_no_longer_succeed(&Nodes::start(2, 2)[1]);
}
