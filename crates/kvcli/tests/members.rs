//! Tests kvcli with several server addresses, of which only one needs to be reachable.

use std::process::Output;

use kvd_testkit::Server;

fn kvcli(server: &Server, urls: &str, words: &[&str]) -> Output {
    server.launch().command("kvcli").args(["--url", urls]).args(words).output().unwrap()
}

#[test]
fn command_succeeds_while_any_server_is_reachable() {
    let mut first = Server::start();
    let mut second = Server::start();
    let urls = format!("{},{}", first.address(), second.address());
    let addresses = [first.url(), second.url()];
    let run = |words: &[&str]| kvcli(&second, &urls, words);

    assert!(run(&["set", "a=1"]).status.success());
    assert_eq!(kvcli(&first, &first.url(), &["get", "a"]).stdout, b"1", "the first address is tried first");

    first.stop();
    assert!(run(&["set", "a=2"]).status.success());
    assert_eq!(run(&["get", "a"]).stdout, b"2");
    second.kill();

    let output = kvcli(&second, &urls, &["get", "a"]);
    let refused = "Connection refused (os error 111)";
    let [first, second] = addresses;
    let stderr = String::from_utf8(output.stderr).unwrap();
    let expected = format!("cannot reach a kvd server at {first}: {refused}; {second}: {refused}\n");
    assert!(stderr.contains(&expected) && stderr.contains("restart the server"), "{stderr}");
    assert_eq!(output.status.code(), Some(3));
}
