//! Tests that hot keys and slow requests show a client only what its token may read.

use std::collections::BTreeSet;

use kvd_testkit::RespConnection;
use serde_json::Value;

use super::{LOG_ALL, keys};
use crate::rest::support::json;
use crate::secure::guarded::{AuthServer, bearer};

#[test]
fn reports_show_only_readable_keys() {
    let server = AuthServer::start("", &LOG_ALL);
    let reader = server.token(&["create", "reader", "--read=app/", "--db=0"]);
    let monitor = server.token(&["create", "monitor"]);

    let mut admin = server.resp(&server.admin);
    for line in ["MGET private app/a", "COPY private app/elsewhere DB 1", "SELECT 1", "EXISTS app/elsewhere"] {
        admin.run_line(line);
    }
    RespConnection::open(server.server.resp_address()).run_line("GET unauthenticated");
    server.request("", "GET /v1/keys/unauthenticated", "");

    let get = |secret: &str, path: &str| json(&server.request(&bearer(secret), &format!("GET {path}"), ""));
    for (secret, popular, slow) in [
        (&server.admin, &["app/a", "private", "app/elsewhere"][..], &["private", "app/a"][..]),
        (&reader, &["app/a"], &["app/a"]),
        (&monitor, &[], &[]),
    ] {
        assert_eq!(
            BTreeSet::from_iter(keys(&get(secret, "/v1/popular"))),
            BTreeSet::from_iter(popular.iter().copied())
        );

        let log = get(secret, "/v1/slow");
        let is_mget = |entry: &&Value| entry["operation"] == "mget";
        let entry = log["entries"].as_array().unwrap().iter().find(is_mget).unwrap();
        assert_eq!((&keys(entry)[..], entry["keys_omitted"].as_u64()), (slow, Some(2 - slow.len() as u64)));

        let is_admin = *secret == server.admin;
        for text in [log.to_string(), server.resp(secret).run_line("SLOWLOG GET -1")] {
            for only_for_admins in ["private", "elsewhere", "127.0.0.1"] {
                assert_eq!(text.contains(only_for_admins), is_admin, "{only_for_admins}: {text}");
            }
            assert!(["unauthenticated", &server.admin, &reader].iter().all(|never| !text.contains(never)), "{text}");
        }
    }
}

#[test]
fn only_an_admin_can_reset_the_slow_log() {
    let server = AuthServer::start("", &LOG_ALL);
    let mut admin = server.resp(&server.admin);
    admin.run_line("GET private");

    for (name, permission) in [("reader", "--read"), ("writer", "--write")] {
        let mut client = server.resp(&server.token(&["create", name, permission]));
        for lines in [
            &["SLOWLOG RESET"][..],
            &["EVAL return(redis.call('slowlog','reset')) 0"],
            &["MULTI", "SLOWLOG RESET", "EXEC"],
            &["MULTI", "SLOWLOG RESET", "DBSIZE", "EXEC"],
        ] {
            let replies: String = lines.iter().map(|line| client.run_line(line)).collect();
            assert!(replies.contains("(error) NOPERM"), "{name}, {lines:?}: {replies}");
        }
    }
    assert!(admin.run_line("SLOWLOG GET -1").contains("private"));

    assert_eq!(admin.run_line("SLOWLOG RESET"), "OK");
    assert!(!admin.run_line("SLOWLOG GET -1").contains("private"));
}
