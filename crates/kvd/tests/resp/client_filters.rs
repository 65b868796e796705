//! Tests the options with which CLIENT LIST and CLIENT KILL select connections.

use std::net::SocketAddr;

use kvd_testkit::{Nodes, RespConnection, RespReply, Server};

use super::deployments::{eventually, expect, open};
use super::every_command::Valkey;

/// Returns one field of each line in the reply to CLIENT LIST or CLIENT INFO.
fn fields(connection: &mut RespConnection, request: &str, name: &str) -> Vec<String> {
    let reply = connection.command(&Vec::from_iter(request.split(' ')));
    let RespReply::Bulk(text) = reply else { panic!("{request}: {reply}") };

    let prefix = format!("{name}=");
    let text = String::from_utf8(text).unwrap();
    text.split_whitespace().filter_map(|field| field.strip_prefix(&prefix)).map(str::to_owned).collect()
}

fn own_field(connection: &mut RespConnection, name: &str) -> String {
    fields(connection, "CLIENT INFO", name).remove(0)
}

/// Opens a connection with a name. Its write makes a follower forward it, so that the leader lists it.
fn open_named(address: SocketAddr, name: &str) -> RespConnection {
    let mut connection = RespConnection::open(address);
    expect(&mut connection, &format!("CLIENT SETNAME {name}; SET k v"), &["OK", "OK"]);
    connection
}

fn check_filters(address: SocketAddr) {
    let [mut caller, mut worker, mut queued] = ["caller", "worker", "queued"].map(|name| open_named(address, name));
    let worker_id = own_field(&mut worker, "id");
    let worker_address = own_field(&mut worker, "addr");
    let local_address = own_field(&mut worker, "laddr");
    let queued_id = own_field(&mut queued, "id");
    assert!(own_field(&mut queued, "tot-mem").parse::<u64>().is_ok());
    expect(&mut worker, "SELECT 2; CLIENT SETINFO LIB-NAME lib; CLIENT SETINFO LIB-VER 1.0", &["OK"; 3]);
    expect(&mut queued, "MULTI", &["OK"]);

    let all = ["caller", "worker", "queued"];
    let mut list = |filter: &str| fields(&mut caller, &format!("CLIENT LIST {filter}"), "name");
    for (filter, selected) in [
        (format!("ID {queued_id} {worker_id}").as_str(), &["worker", "queued"][..]),
        (&format!("ADDR {worker_address}"), &["worker"]),
        (&format!("LADDR {local_address}"), &all),
        ("IP 127.0.0.1", &all),
        ("IP 127.0.0", &[]),
        ("TYPE normal", &all),
        ("TYPE primary", &[]),
        ("USER default", &all),
        ("NAME worker", &["worker"]),
        ("LIB-NAME lib", &["worker"]),
        ("LIB-VER 1.0", &["worker"]),
        ("DB 2", &["worker"]),
        ("FLAGS x", &["queued"]),
        ("FLAGS xb", &[]),
    ] {
        assert_eq!(list(filter), selected, "{filter}");
        let others = Vec::from_iter(all.into_iter().filter(|name| !selected.contains(name)));
        assert_eq!(list(&format!("NOT-{filter}")), others, "NOT-{filter}");
    }
    assert_eq!(list(&format!("ID {queued_id} {worker_id} DB 0")), ["queued"]);
    assert_eq!(list("SKIPME yes NOT-NAME queued"), ["worker"]);

    // The caller is as old as the others, but it is never idle.
    eventually(|| list("IDLE 2") == ["worker", "queued"]);
    assert_eq!(list("MAXAGE 1"), all);

    for (filter, reply) in [
        ("MAXAGE 0", "(error) ERR maxage should be greater than 0"),
        ("MAXAGE x", "(error) ERR maxage is not an integer or out of range"),
        ("NOT-MAXAGE 1", "(error) ERR syntax error"),
        ("NOT-USER nobody", "(error) ERR No such user 'nobody'"),
        ("MAXAGE 3600", "(integer) 0"),
        ("IDLE 3600", "(integer) 0"),
        ("MAXAGE 1 NOT-DB 0", "(integer) 1"),
        ("MAXAGE 1", "(integer) 1"),
    ] {
        assert_eq!(caller.run_line(&format!("CLIENT KILL {filter}")), reply, "{filter}");
    }
    assert_eq!(worker.try_read(), None);
    assert_eq!(fields(&mut caller, "CLIENT LIST", "name"), ["caller"]);
}

#[test]
fn filters_select_the_clients_of_a_standalone_server() {
    check_filters(Server::start().resp_address());
}

#[test]
fn filters_select_the_clients_that_a_follower_forwards() {
    let nodes = Nodes::unpartitioned(2);
    check_filters(nodes[1].resp_address());
}

#[test]
#[ignore = "needs Valkey: make test-commands"]
fn client_filters_agree_with_valkey() {
    let (_valkey, mut connection) = Valkey::start();
    let address = own_field(&mut connection, "laddr").parse().unwrap();
    drop(connection);

    check_filters(address);
}

#[test]
fn a_flag_that_kvd_does_not_track_is_rejected() {
    let server = Server::start();
    let reply = open(&server).run_line("CLIENT KILL NOT-FLAGS r");
    assert!(reply.starts_with("(error) ERR expected some of the client flags") && reply.ends_with("'r'"), "{reply}");
}
