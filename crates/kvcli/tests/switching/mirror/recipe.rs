//! Runs the commands of docs/from-redis.md, in which the host names are replaced with those of the test's servers.

use std::env;
use std::fs;
use std::process::Command;

use kvd_testkit::{Flavor, RedisServer, RespConnection, Server, binary};

use super::{Running, expect, start_source, wait_until};

const PAGE: &str = include_str!("../../../../../docs/from-redis.md");

const ADMIN_TOKEN: &str = "a-secret-of-the-admin-that-is-long-enough";
const PASSWORD: &str = "requirepass old-password";

/// Returns the lines of all `sh` blocks.
fn documented_commands() -> impl Iterator<Item = &'static str> {
    let blocks = PAGE.split("```sh\n").skip(1).map(|rest| rest.split_once("```").expect("a block ends").0);
    blocks.flat_map(str::lines)
}

fn client_flags(server: &RedisServer) -> String {
    format!("-h {} -p {}", server.address().ip(), server.address().port())
}

fn log_in(mut connection: RespConnection, credentials: &str) -> RespConnection {
    assert_eq!(connection.run_line(&format!("AUTH {credentials}")), "OK");
    connection
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn the_recipe_switches_to_kvd_and_back() {
    for flavor in Flavor::ALL {
        let old = start_source(flavor, &format!("{PASSWORD}\nuser worker on >worker-password ~jobs* +@all"));
        let empty = RedisServer::start(flavor, PASSWORD);
        let mut old_client = log_in(old.connect(), "old-password");
        old_client.run_line("SET session data PXAT 4000000000000");
        old_client.run_line("RPUSH jobs first second");

        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name).display().to_string();
        let settings =
            format!("[security]\ntokens = '{}'\nadmin_token_file = '{}'\n", path_of("tokens"), path_of("admin"));
        fs::write(path_of("kvd.toml"), settings).unwrap();
        fs::write(path_of("tokens"), "").unwrap();
        fs::write(path_of("admin"), ADMIN_TOKEN).unwrap();
        let new = Server::start_with(&["--config", &path_of("kvd.toml")]);

        let programs = [binary("kvcli"), flavor.client_program()].map(|program| program.with_file_name(""));
        let path = env::join_paths(programs.into_iter().chain(env::split_paths(&env::var("PATH").unwrap()))).unwrap();
        let server_flags = format!("--config {} --data-dir {}", path_of("kvd.toml"), new.data_dir().display());
        let shell = |documented: &str| {
            let line = documented
                .replace("old:6379", &old.address().to_string())
                .replace("empty:6379", &empty.address().to_string())
                .replace("new:7480", &new.address().to_string())
                .replace("-h old", &client_flags(&old))
                .replace("-h empty", &client_flags(&empty))
                .replace("token import", &format!("token import {server_flags}"))
                // A slow machine cannot keep the default pause.
                .replace("mirror cutover", "mirror cutover --max-pause 1m");

            let mut command = Command::new("bash");
            command.args(["-o", "pipefail", "-c", &line]).env_clear().env("PATH", &path).env("HOME", directory.path());
            command.env("REDISCLI_AUTH", "old-password").env("KVD_TOKEN", ADMIN_TOKEN);
            command
        };

        let mut mirror = None;
        for documented in documented_commands() {
            if documented.contains("mirror run") {
                let running = Running::spawn(&mut shell(documented));
                wait_until("the mirror follows", || running.log().contains("following"));
                mirror = Some(running);
                continue;
            }

            expect(&mut shell(documented), 0, "");

            if documented.contains("mirror status") {
                assert_eq!(old_client.run_line("RPUSH jobs third"), "(integer) 3");
            } else if documented.contains("mirror cutover") {
                mirror.take().expect("the mirror starts before the cut-over").expect_exit(0, "");
                assert!(old_client.run_line("RPUSH jobs refused").contains("NOREPLICAS"));

                let mut worker = log_in(RespConnection::open(new.resp_address()), "worker worker-password");
                assert_eq!(worker.run_line("LPOP jobs"), r#""first""#);
                assert!(worker.run_line("GET session").contains("NOPERM"));
            }
        }

        let mut client = log_in(empty.connect(), "old-password");
        assert_eq!(client.run_line("LRANGE jobs 0 -1"), r#"["second", "third"]"#);
        assert_eq!(client.run_line("PEXPIRETIME session"), "(integer) 4000000000000");
        assert_eq!(client.run_line("DBSIZE"), "(integer) 2");
    }
}
