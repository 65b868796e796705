//! Tests the rate limit on wrong passwords on a standalone server.

use std::thread;
use std::time::Instant;

use kvd_testkit::{RawConnection, RespConnection, Server};

use super::{GUESSES_MAX, Setup, WRONG_PASSWORD, assert_limited, exchange, resp_accepts, rest_status, succeeded};

#[test]
fn guesses_on_all_ports_and_connections_share_one_limit() {
    let setup = Setup::new();
    let generated = succeeded(&setup.token(&["create", "ops", "--admin"]));
    succeeded(&setup.import("requirepass s3cret", &[]));
    let server =
        Server::start_with(&[&setup.config_flag(), "--sentinel", "127.0.0.1:0", "--set", "sentinel.auth=true"]);
    let sentinel_accepts =
        |password: &str| exchange(1, server.sentinel_address(), &format!("AUTH {password}\r\n"), 1) == ["+OK"];

    let mut resp = RespConnection::open(server.resp_address());
    assert_eq!(resp.run_line("AUTH s3cret"), "OK");
    let mut rest = RawConnection::open(server.address());
    let mut request_on_open_connection = || {
        rest.send(b"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer s3cret\r\n\r\n");
        rest.read_response().status
    };
    assert_eq!(request_on_open_connection(), 404);

    // Each thread sends six different guesses. The probe accepts any client, but its response depends on the token.
    let started = Instant::now();
    thread::scope(|scope| {
        for thread in 0..4 {
            let server = &server;
            scope.spawn(move || {
                let guess = |number: u8| format!("s3cret-{thread}-{number}");
                let pipeline = format!("AUTH {}\r\nHELLO 3 AUTH default {}\r\n", guess(0), guess(1));
                assert_eq!(exchange(1, server.resp_address(), &pipeline, 2), vec![format!("-{WRONG_PASSWORD}"); 2]);
                assert!(!resp_accepts(1, server, &guess(2)));
                assert_eq!(rest_status(1, server, "GET /v1/keys/a", &guess(3)), 401);
                assert_eq!(rest_status(1, server, "PUT /v1/keys/a", &guess(4)), 401);
                assert_eq!(rest_status(1, server, "GET /readyz", &guess(5)), 200);
            });
        }
    });
    for number in 4 * 6..GUESSES_MAX - 1 {
        assert!(resp.run_line(&format!("AUTH s3cret-{number}")).contains(WRONG_PASSWORD));
    }
    assert!(resp_accepts(1, &server, "s3cret") && sentinel_accepts("s3cret"));

    assert!(!sentinel_accepts("s3cret-last"));
    assert_limited(sentinel_accepts("s3cret"), started);
    assert_limited(resp_accepts(1, &server, "s3cret"), started);
    assert_limited(rest_status(1, &server, "GET /v1/keys/a", "s3cret") != 401, started);

    // A change of tokens makes open connections authenticate again, and does not reset the limit.
    succeeded(&setup.import_into(&server, "user new on >s3cret-new"));
    assert_limited(resp_accepts(1, &server, "s3cret"), started);
    assert_eq!(resp.run_line("GET a"), "(nil)");
    assert_eq!(request_on_open_connection(), 404);

    assert!(resp_accepts(1, &server, &generated));
    assert!(resp_accepts(2, &server, "s3cret"));

    let log = server.log();
    assert_limited(!log.contains("too many different wrong passwords"), started);
    assert!(!log.contains("s3cret"), "{log}");
}

#[test]
fn clients_that_repeat_wrong_passwords_do_not_lock_out_their_address() {
    let setup = Setup::new();
    succeeded(&setup.import("requirepass s3cret", &[]));
    let server = setup.start();

    let pipeline: String = (0..1_000).map(|number| format!("AUTH s3cret-{}\r\n", number % 10)).collect();
    assert_eq!(exchange(1, server.resp_address(), &pipeline, 1_000), vec![format!("-{WRONG_PASSWORD}"); 1_000]);
    for _ in 0..2 * GUESSES_MAX {
        assert_eq!(rest_status(1, &server, "GET /v1/keys/a", "s3cret-old"), 401);
    }

    assert!(resp_accepts(1, &server, "s3cret"));
    assert_eq!(rest_status(1, &server, "GET /v1/keys/a", "s3cret"), 404);
}
