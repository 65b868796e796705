//! Tests scripts and libraries with large texts, whose compiled code moves between the server's threads.

use std::thread;

use kvd_testkit::{RespConnection, RespReply, Server};

use super::deployments::open;
use crate::stalled_clients::process_bytes;

const INCREMENT: &str = "return redis.call('INCR', KEYS[1])";

/// Returns about `bytes` bytes of code with distinct string constants, which does little work.
fn padding(seed: usize, bytes: usize) -> String {
    let constants: String = (0..bytes / 20).map(|number| format!("'{number:07} of {seed:06}',")).collect();
    format!("local function unused() return {{{constants}}} end")
}

fn load_script(client: &mut RespConnection, text: &str) -> String {
    client.command(&["SCRIPT", "LOAD", text]).to_string().trim_matches('"').to_owned()
}

fn compiled_bytes(client: &mut RespConnection) -> u64 {
    let info = client.run_line("INFO memory");
    let (_, rest) = info.split_once("used_memory_lua:").unwrap();
    rest[..rest.find(|character: char| !character.is_ascii_digit()).unwrap()].parse().unwrap()
}

#[test]
fn calls_of_large_texts_are_atomic_on_all_workers() {
    const CLIENTS: usize = 8;
    const ROUNDS: usize = 100;
    let server = Server::start_with(&["--workers", "4"]);
    let client = &mut open(&server);
    let digest = load_script(client, &format!("{} {INCREMENT}", padding(0, 400_000)));
    let function = format!("redis.register_function('increment', function(KEYS) {INCREMENT} end)");
    let library = format!("#!lua name=large\n{} {function}", padding(1, 400_000));
    assert_eq!(client.command(&["FUNCTION", "LOAD", &library]).to_string(), "\"large\"");

    thread::scope(|scope| {
        for mut client in (0..CLIENTS).map(|_| open(&server)) {
            let digest = &digest;
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    assert!(matches!(client.command(&["EVALSHA", digest, "1", "k"]), RespReply::Integer(_)));
                    assert!(matches!(client.command(&["FCALL", "increment", "1", "k"]), RespReply::Integer(_)));
                }
            });
        }
    });
    assert_eq!(client.run_line("GET k"), format!("\"{}\"", 2 * CLIENTS * ROUNDS));

    assert!(compiled_bytes(client) > 800_000, "the code is kept");
    assert_eq!(client.run_line("SCRIPT FLUSH"), "OK");
    assert_eq!(compiled_bytes(client), 0);
    assert!(matches!(client.command(&["FCALL", "increment", "1", "k"]), RespReply::Integer(_)));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn the_limit_of_compiled_code_holds_with_64_workers() {
    const WORKERS: usize = 64;
    const CODE_BYTES_MAX: u64 = 8 << 20;
    const BYTES_PER_WORKER: u64 = 1 << 20;
    let server = Server::start_with(&["--workers", &WORKERS.to_string(), "--max-memory", "64MiB"]);
    let mut clients: Vec<_> = (0..WORKERS).map(|_| open(&server)).collect();

    // A copy of each script for each worker would take about 200 MiB.
    let sizes = [40_000, 100_000].repeat(10).into_iter().enumerate();
    let texts = sizes.map(|(seed, bytes)| format!("{} {INCREMENT}", padding(seed, bytes)));
    let digests: Vec<_> = texts.map(|text| load_script(&mut clients[0], &text)).collect();
    let before = process_bytes(&server, "RssAnon:");

    let mut count = 0;
    for digest in digests.iter().cycle().take(2 * digests.len()) {
        for client in &mut clients {
            count += 1;
            assert_eq!(client.command(&["EVALSHA", digest, "1", "k"]), RespReply::Integer(count));
        }
        assert!(compiled_bytes(&mut clients[0]) <= CODE_BYTES_MAX);
    }

    let growth = process_bytes(&server, "RssAnon:").saturating_sub(before);
    assert!(growth < CODE_BYTES_MAX + WORKERS as u64 * BYTES_PER_WORKER / 2, "{} MiB", growth >> 20);
}
