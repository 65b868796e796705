//! Tests Unix sockets with the real binary: file permissions, replacing stale sockets, and leaving live sockets and
//! other files untouched.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use kvd_client::{Client, blocking};
use kvd_testkit::Server;

/// Starts a server that also listens on `kvd.sock` and `resp.sock` next to its data directory.
fn start(more: &[&str]) -> Server {
    Server::start_with(&[&["--listen", "unix:kvd.sock", "--resp", "unix:resp.sock"], more].concat())
}

fn path(server: &Server, name: &str) -> PathBuf {
    server.data_dir().with_file_name(name)
}

fn client(server: &Server) -> blocking::Client {
    let url = format!("unix://{}", path(server, "kvd.sock").display());
    blocking::Client::new(Client::new(&url).unwrap()).unwrap()
}

#[test]
fn both_protocols_are_served_on_sockets() {
    let server = start(&[]);
    let client = client(&server);
    client.set("a", "1").unwrap();
    let long = vec![7; 3 << 20];
    client.set("long", long.clone()).unwrap();
    assert_eq!(client.get("long").unwrap().unwrap().bytes, long);

    let mut resp = UnixStream::connect(path(&server, "resp.sock")).unwrap();
    resp.write_all(b"GET a\r\nCLIENT LIST\r\nQUIT\r\n").unwrap();
    let mut responses = String::new();
    resp.read_to_string(&mut responses).unwrap();
    assert!(responses.starts_with("$1\r\n1\r\n") && responses.contains(" addr=unix:0 laddr=unix:0 "), "{responses}");
    assert!(responses.ends_with("+OK\r\n"), "{responses}");
}

#[test]
fn sockets_have_the_configured_mode() {
    for (args, expected) in [(&[][..], 0o600), (&["--set", "server.socket_mode=0666"], 0o666)] {
        let mut server = start(args);
        let sockets = [path(&server, "kvd.sock"), path(&server, "resp.sock")];
        for socket in &sockets {
            let file = fs::symlink_metadata(socket).unwrap();
            assert_eq!((file.file_type().is_socket(), file.permissions().mode() & 0o777), (true, expected));
        }

        assert!(server.stop().success());
        assert!(sockets.iter().all(|socket| !socket.exists()), "sockets are removed at shutdown");
    }
}

#[test]
fn stale_socket_is_replaced_but_a_live_one_is_not() {
    let mut server = start(&[]);
    let socket = path(&server, "kvd.sock");
    let argument = format!("unix:{}", socket.display());

    let second = Server::start()
        .launch()
        .command("kvd")
        .args(["serve", "--in-memory", "--resp", "off", "--data-dir"])
        .arg(path(&server, "other"))
        .args(["--listen", &argument])
        .output()
        .unwrap();
    let error = String::from_utf8(second.stderr).unwrap();
    assert_eq!(second.status.code(), Some(1));
    assert!(error.contains(&format!("cannot listen on {argument}: it is in use")), "{error}");

    client(&server).set("a", "1").unwrap();
    server.kill();
    assert!(socket.exists());
    server.restart();
    client(&server).set("a", "2").unwrap();
}

#[test]
fn cannot_replace_a_regular_file_with_a_socket() {
    let mut server = start(&[]);
    assert!(server.stop().success());
    let file = path(&server, "kvd.sock");
    fs::write(&file, "precious").unwrap();

    let output = server.failing_start();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("the path exists and is not a socket"), "{error}");
    assert_eq!(fs::read_to_string(&file).unwrap(), "precious");
}
