//! Tests kvcli behind a cache that forwards HEAD as GET, as nginx and Varnish do.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

use kvd_testkit::Server;

use crate::user::User;

/// Starts a proxy for requests without a body, and returns its URL.
fn start_cache(server: SocketAddr) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for client in listener.incoming() {
            thread::spawn(move || forward(&client.unwrap(), server));
        }
    });
    url
}

/// Forwards each request of a connection as a GET, and removes the body from the response to a HEAD.
fn forward(mut client: &TcpStream, server: SocketAddr) {
    let mut lines = BufReader::new(client).lines().map_while(Result::ok);
    while let Some(request_line) = lines.next() {
        let (method, target) = request_line.split_once(' ').unwrap();
        let headers: Vec<_> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
        let request = format!("GET {target}\r\n{}\r\nConnection: close\r\n\r\n", headers.join("\r\n"));

        let mut upstream = TcpStream::connect(server).unwrap();
        upstream.write_all(request.as_bytes()).unwrap();
        let mut response = Vec::new();
        upstream.read_to_end(&mut response).unwrap();

        let head_length = response.windows(4).position(|window| window == b"\r\n\r\n").unwrap() + 4;
        let (head, body) = response.split_at(head_length);
        let head = str::from_utf8(head).unwrap().replace("connection: close\r\n", "");
        client.write_all(head.as_bytes()).unwrap();
        if method != "HEAD" {
            client.write_all(body).unwrap();
        }
    }
}

#[test]
fn metadata_is_the_same_behind_a_cache() {
    let server = Server::start();
    let direct = User::at(server.url());
    let cached = User::at(start_cache(server.address()));
    direct.ok("kvcli set text=1 && kvcli add -t hash user name Ada && kvcli add -t list jobs a b --db 1");

    for line in ["kvcli exists text user", "kvcli exists jobs --db 1", "kvcli head user"] {
        assert_eq!(cached.json(line), direct.json(line), "{line}");
    }
    assert_eq!(cached.run("kvcli exists user missing", 1), direct.run("kvcli exists user missing", 1));
}
