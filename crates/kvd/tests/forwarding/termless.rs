//! Tests of what a member of 0.6 sends while it replays its log and has not applied its feature level yet. Each refusal must
//! change nothing, and have the form after which that member sends the request again. Delete these tests in 0.8.

use kvd_cluster::rpc::RpcPool;
use kvd_cluster::{Client, Outgoing, Purpose, receive, send};
use kvd_testkit::Nodes;
use minicbor::Decoder;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

use super::{connect_as_member, links_of};
use crate::resp::deployments::{expect, open};
use crate::rest::support::request;

/// Sends `bytes`, and returns everything that arrives until the other side closes the connection.
async fn exchange(stream: &mut Outgoing, bytes: &[u8], closes: bool) -> Vec<u8> {
    stream.write_all(bytes).await.unwrap();
    if closes { stream.shutdown().await } else { stream.flush().await }.unwrap();

    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn a_redis_connection_is_handed_back_with_all_its_requests() {
    let nodes = Nodes::unpartitioned_with(1, &[]);
    let marker = "0123456789abcdef0123456789abcdef";
    let purpose = Purpose::Resp(Client { marker: Some(marker.to_owned()), ..Client::default() });
    let requests = b"SELECT 0\r\nSET k v\r\n";

    let response = exchange(&mut connect_as_member(&nodes, &purpose).await, requests, true).await;

    assert_eq!(response, [marker.as_bytes(), b"\xf6", requests].concat());
    expect(&mut open(&nodes[0]), "GET k", &["(nil)"]);
}

#[tokio::test]
async fn a_rest_write_is_returned_but_reads_and_local_changes_are_served() {
    let nodes = Nodes::unpartitioned_with(1, &[]);
    let ask = async |line: &str, body: &[u8]| {
        let mut stream = connect_as_member(&nodes, &Purpose::Rest(Client::default())).await;
        let response = exchange(&mut stream, &request(&format!("{line}\nConnection: close\n"), body), false).await;
        String::from_utf8(response).unwrap()
    };

    let returned = ask("PUT /v1/keys/k", b"value").await;
    assert!(returned.contains("kvd-returned: true") && returned.ends_with("\r\n\r\nvalue"), "{returned}");

    let read = ask("GET /v1/keys/k", b"").await;
    assert!(read.starts_with("HTTP/1.1 404"), "{read}");

    let cleared = ask("DELETE /v1/slow", b"").await;
    assert!(cleared.starts_with("HTTP/1.1 204"), "{cleared}");
}

#[tokio::test]
async fn a_write_to_a_partition_runs_only_after_its_sender_adopts_the_term() {
    let nodes = Nodes::start_with(2, 1, &[]);
    let pool = RpcPool::new(links_of(&nodes), watch::Sender::default().subscribe());
    let connection = pool.connection(nodes.peer_address(0)).await.unwrap();
    // A batch with `SET k v`, whose key is in partition 0. See `golden.txt` in kvd-store.
    let batch = b"\x86\x82\x01\x80\x00\xf4\x00\xf5\x81\x83\x43SET\x41k\x41v";
    let call = async |header: &[u8]| connection.call([header, batch].concat()).unwrap().await.unwrap();

    let refusal = call(b"\x82\x14\x82\x01\x81\x00").await;
    let [0x82, 3, 0x81, term] = refusal[..] else { panic!("expected `LaterTerm`, found {refusal:x?}") };
    expect(&mut open(&nodes[0]), "GET k", &["(nil)"]);

    call(&[0x83, 0x14, 0x82, 0x01, 0x81, 0x00, term]).await;
    expect(&mut open(&nodes[0]), "GET k", &[r#""v""#]);
}

#[tokio::test]
async fn a_replica_is_reachable_over_a_connection_of_its_own() {
    let nodes = Nodes::start_with(2, 1, &[]);
    let mut stream = connect_as_member(&nodes, &Purpose::Replicas(0)).await;

    // The request asks for the latest term. A node without the replica would respond as member 0.
    send(&mut stream, b"\x82\x09\x80").await.unwrap();
    let response = receive(&mut stream, u32::MAX).await.unwrap();

    let mut decoder = Decoder::new(&response);
    decoder.array().unwrap();
    assert_eq!(decoder.u64().unwrap(), 1);
}
