//! Tests that kvcli names a server that is too old as the cause of a failure.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::thread;

use kvd_client::InfoAnswer;

use crate::user::User;

const NO_SUCH_ROUTE: &str = r#"{"type":"urn:kvd:problem:no-such-route","title":"Not Found","status":404,"code":"no-such-route",
    "retryable":false,"detail":"no such route"}"#;

/// Starts a server of version 0.5.0 that knows only `/v1/info`, and returns its URL.
fn start_old_server() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let mut info = InfoAnswer::default();
    info.version = "0.5.0".into();
    let info = serde_json::to_string(&info).unwrap();

    thread::spawn(move || {
        for socket in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&socket).lines().map(Result::unwrap);
            let request: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();

            let is_info = request[0].starts_with("GET /v1/info ");
            let (status, body) = if is_info { ("200 OK", info.as_str()) } else { ("404 Not Found", NO_SUCH_ROUTE) };
            let head = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: application/json");
            write!(&socket, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
        }
    });
    url
}

#[test]
fn commands_ask_for_an_upgrade() {
    let user = User::at(start_old_server());

    for command in
        ["top", "slow", "slow --reset", "stats", "status", "info", "access", "export", "members a", "watch a"]
    {
        let error = user.run(&format!("kvcli {command}"), 4);
        assert!(
            error.contains("runs kvd 0.5.0, but this client needs 0.6 or later; upgrade the server"),
            "{command}: {error}"
        );
    }
}
