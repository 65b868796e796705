//! Compares kvd with Redis and Valkey after all of them have read the same users.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use kvd_testkit::{Flavor, RedisServer, RespConnection, RespReply};

use super::{Setup, succeeded};

const CONFIGURATION: &str = r#"
requirepass s3cret-replaced
REQUIREPASS "s3cret \"\x21"
user jobs on '>s3cret-it\'s' ~jobs:* %R~config:* &* +@read +@write +@connection
user reader on >s3cret-old resetpass >s3cret-reader ~config:* ~é* ~star\** +@read +@connection
user all on >s3cret-all ~config:* reset on >s3cret-all ~jobs:* allcommands
user retired off >s3cret-retired ~* +@all
"#;

const PASSWORDS: [&str; 7] =
    ["s3cret \"!", "s3cret-replaced", "s3cret-it's", "s3cret-reader", "s3cret-old", "s3cret-all", "s3cret-retired"];

const USERS: [&str; 6] = ["default", "jobs", "reader", "all", "retired", "nobody"];

const KEYS: [&str; 7] = ["jobs:1", "jobs", "config:a", "éa", "star*a", "stars", "other"];

/// Returns the error code of a command, or `OK` if it succeeds.
fn outcome(connection: &mut RespConnection, arguments: &[&str]) -> String {
    match connection.command(arguments) {
        RespReply::Error(error) => error.split(' ').next().unwrap().to_owned(),
        _ => "OK".to_owned(),
    }
}

/// Tries every password with every user name and without one, and reads and writes every key after each login.
fn transcript(address: SocketAddr, passwords: &[&str], databases: &[&str]) -> Vec<String> {
    let mut lines = vec![outcome(&mut RespConnection::open(address), &["GET", "other"])];
    for password in passwords {
        let named = USERS.iter().flat_map(|user| [vec!["AUTH", user], vec!["HELLO", "2", "AUTH", user]]);
        for mut login in named.chain([vec!["AUTH"]]) {
            login.push(password);
            let mut connection = RespConnection::open(address);
            let result = outcome(&mut connection, &login);
            lines.push(format!("{login:?}: {result}"));
            if result != "OK" {
                continue;
            }

            for database in databases {
                // Valkey refuses to select a forbidden database, whereas kvd refuses each access to it.
                let is_selected = outcome(&mut connection, &["SELECT", database]) == "OK";
                for key in KEYS {
                    for command in [&["GET", key][..], &["SET", key, "1"]] {
                        let result = if is_selected { outcome(&mut connection, command) } else { "NOPERM".to_owned() };
                        lines.push(format!("{login:?} {database} {command:?}: {result}"));
                    }
                }
            }
        }
    }
    lines
}

/// Imports `users` into a new kvd server, and asserts that it gives the same responses as `redis`.
fn assert_agreement(redis: &RedisServer, users: &[u8], passwords: &[&str], databases: &[&str]) {
    let setup = Setup::new();
    succeeded(&setup.import(users, &[]));
    let server = setup.start();

    let expected = transcript(redis.address(), passwords, databases);
    let found = transcript(server.resp_address(), passwords, databases);
    for (found, expected) in found.iter().zip(&expected) {
        assert_eq!(found, expected);
    }
    for ending in ["\"1\"]: OK", "NOPERM", "WRONGPASS"] {
        assert!(found.iter().any(|line| line.ends_with(ending)), "{ending}");
    }
    assert!(!server.log().contains("s3cret"), "{}", server.log());
}

/// Returns the output of `redis-cli ACL LIST`. `format` is `--raw` for a pipe, or `--no-raw` for a terminal.
fn acl_list(flavor: Flavor, redis: &RedisServer, password: &str, format: &str) -> Vec<u8> {
    let mut command = Command::new(flavor.client_program());
    command.env("REDISCLI_AUTH", password).args(["-u", &redis.url(), format, "ACL", "LIST"]);
    command.output().unwrap().stdout
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn a_configuration_file_and_its_acl_list_give_the_same_access_as_in_redis() {
    for flavor in Flavor::ALL {
        let redis = RedisServer::start(flavor, CONFIGURATION);
        assert_agreement(&redis, CONFIGURATION.as_bytes(), &PASSWORDS, &["0"]);

        let setup = Setup::new();
        succeeded(&setup.import(CONFIGURATION, &[]));
        for format in ["--raw", "--no-raw"] {
            let listed = Setup::new();
            succeeded(&listed.import(acl_list(flavor, &redis, PASSWORDS[0], format), &[]));
            assert_eq!(succeeded(&listed.token(&["export"])), succeeded(&setup.token(&["export"])));
        }
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn an_acl_file_has_no_quoting_and_can_turn_off_the_default_user() {
    let users = "user default off\nuser jobs on >s3cret\"a\\x21 ~jobs:* +@all\n";
    let setup = Setup::new();
    fs::write(setup.path("users.acl"), users).unwrap();

    for flavor in Flavor::ALL {
        let redis = RedisServer::start(flavor, &format!("aclfile {}", setup.path("users.acl").display()));
        assert_agreement(&redis, users.as_bytes(), &["s3cret\"a\\x21", "s3cret\"a!"], &["0"]);
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn a_restricted_default_user_overrides_requirepass() {
    let users = "user default on >s3cret-user ~jobs:* +@all\nrequirepass s3cret-required\n";
    for flavor in Flavor::ALL {
        let redis = RedisServer::start(flavor, users);
        assert_agreement(&redis, users.as_bytes(), &["s3cret-user", "s3cret-required"], &["0"]);
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn valkeys_database_rules_are_kept() {
    let users =
        "requirepass s3cret\nuser jobs on >s3cret-jobs ~* +@all db=1,2\nuser all on >s3cret-all ~* +@all resetdbs\n";
    let valkey = RedisServer::start(Flavor::Valkey, users);
    let listed = acl_list(Flavor::Valkey, &valkey, "s3cret", "--raw");
    assert_agreement(&valkey, &listed, &["s3cret-jobs", "s3cret-all"], &["0", "1", "2", "3"]);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn databases_channels_and_clearing_are_permitted_as_in_redis() {
    const RULES: [&str; 9] = [
        "~* +@read",
        "~* &* +@read +select",
        "~* &* +@all -@dangerous",
        "~* &* +@read +@write +@connection -@dangerous",
        "~* &a* +@all -@pubsub",
        "~* +@all -flushall -flushdb -swapdb",
        "&a* &b &c?[de] +@pubsub",
        "~* &a* +@all -publish -spublish",
        "~* &* resetchannels &b +@all -@admin",
    ];
    const LINES: &str = "GET a, SELECT 1 then GET a, SELECT 1 then SET a 1, FLUSHDB, FLUSHALL, SWAPDB 0 1, PUBLISH a1 x, \
        PUBLISH b x, PUBLISH b1 x, SPUBLISH c1d x, SUBSCRIBE a1, SUBSCRIBE c1f, SSUBSCRIBE b, PSUBSCRIBE a*, PSUBSCRIBE a1*, \
        PSUBSCRIBE *, SUBSCRIBE __keyevent@0__:set, SUBSCRIBE __redis__:invalidate";

    let users: Vec<_> =
        (0..).zip(RULES).map(|(number, rules)| format!("user u{number} on >s3cret{number} {rules}")).collect();
    let setup = Setup::new();
    succeeded(&setup.import(users.join("\n"), &[]));
    let server = setup.start();

    let is_denied = |address, number: usize, lines: &str| {
        let mut connection = RespConnection::open(address);
        assert_eq!(connection.run_line(&format!("AUTH u{number} s3cret{number}")), "OK");
        lines.split(" then ").any(|line| connection.run_line(line).contains("NOPERM"))
    };
    for flavor in Flavor::ALL {
        let redis = RedisServer::start(flavor, &users.join("\n"));
        for (number, rules) in RULES.iter().enumerate() {
            for lines in LINES.split(", ") {
                let expected = is_denied(redis.address(), number, lines);
                assert_eq!(is_denied(server.resp_address(), number, lines), expected, "{flavor:?}: {rules}: {lines}");
            }
        }
    }
}
