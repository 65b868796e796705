//! Tests `/v1/functions`.

use kvd_client::blocking::Client;
use kvd_client::{AccessMode, Libraries};
use kvd_testkit::{Nodes, Server};

use super::support::{ask, code};

/// Returns a library with one function. Its comment is not valid UTF-8.
fn library(name: &str, function: &str) -> Vec<u8> {
    let source = format!("#!lua name={name}\nredis.register_function('{function}', function() return 1 end) -- ");
    [source.as_bytes(), b"\xff"].concat()
}

fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::builder(&server.url()).build().unwrap()).unwrap()
}

#[test]
fn post_adds_libraries_and_put_replaces_all() {
    let server = Server::start();
    let nodes = Nodes::start_with(2, 1, &[]);

    for client in [client(&server), client(&nodes[0])] {
        assert_eq!(client.libraries().unwrap(), Libraries::default());

        client.add_libraries(&Libraries::from_iter([library("a", "old"), library("b", "kept")])).unwrap();
        client.add_libraries(&Libraries::from_iter([library("a", "new")])).unwrap();
        assert_eq!(client.libraries().unwrap(), Libraries::from_iter([library("a", "new"), library("b", "kept")]));

        for wanted in [Libraries::from_iter([library("c", "kept")]), Libraries::default()] {
            client.set_libraries(&wanted).unwrap();
            assert_eq!(client.libraries().unwrap(), wanted);
        }
    }
}

#[test]
fn invalid_libraries_change_nothing() {
    let server = Server::start();
    let client = client(&server);
    let loaded = Libraries::from_iter([library("a", "f")]);
    client.set_libraries(&loaded).unwrap();

    let oversized = [library("c", "h"), vec![b'-'; 5 << 20]].concat();
    for invalid in [b"return 1".to_vec(), library("c", "g"), oversized] {
        let error = client.set_libraries(&Libraries::from_iter([library("b", "g"), invalid])).unwrap_err();
        assert_eq!(error.code(), Some("invalid-item"), "{error}");
    }
    for body in ["", "{}", r#"{"sources_b64":["?"]}"#, r#"{"sources_b64":[],"other":1}"#] {
        assert_eq!(code(&ask(server.address(), "PUT /v1/functions", body.as_bytes())), "invalid-item", "{body}");
    }
    assert_eq!(client.libraries().unwrap(), loaded);
}

#[test]
fn only_its_writer_changes_the_libraries_of_a_read_only_store() {
    let server = Server::start();
    let client = client(&server);
    let wanted = Libraries::from_iter([library("a", "f")]);
    let is_refused =
        |client: &Client| client.set_libraries(&wanted).is_err_and(|error| error.code() == Some("read-only"));

    assert!(is_refused(&client.as_writer("mirror")));
    client.set_access(&AccessMode::read_only("").with_writer("mirror")).unwrap();
    assert!(is_refused(&client) && is_refused(&client.as_writer("other")));

    client.as_writer("mirror").set_libraries(&wanted).unwrap();
    assert_eq!(client.libraries().unwrap(), wanted);
}
