//! Tests Redis commands over HTTP. The same checks run on a standalone server, through a follower and with partitions.

use kvd_client::RedisReply;
use kvd_testkit::{Launch, Nodes, RawConnection, RawResponse, RespConnection, Server};
use serde_json::{Value, json};

use super::support::{ask, client, code, json, request};
use crate::secure::guarded::{AuthServer, bearer};

/// The limits are low, so that a test can reach them quickly.
const LIMITS: [&str; 6] = [
    "--set",
    "limits.batch_bytes_max=2MiB",
    "--set",
    "limits.value_bytes_max=1MiB",
    "--set",
    "limits.batch_items_max=3000",
];

/// With a shorter timeout, a busy machine causes elections, during which commands fail.
const NO_ELECTIONS: [&str; 2] = ["--set", "cluster.election_timeout=5s"];

const CHECKS: [fn(&Server); 14] = [
    results_have_the_shapes_of_resp2,
    arguments_keep_their_bytes,
    a_pipeline_continues_after_errors,
    an_invalid_command_fails_alone_in_a_pipeline,
    a_transaction_is_all_or_nothing,
    connection_commands_are_rejected,
    waiting_commands_return_at_once,
    scripts_run,
    messages_are_delivered,
    invalid_requests_change_nothing,
    every_failure_has_the_field_error,
    large_replies_arrive_whole,
    a_response_is_bounded,
    the_client_library_keeps_bytes,
];

fn check_all(server: &Server) {
    for check in CHECKS {
        assert_eq!(run(server, json!(["flushall"])), "OK");
        check(server);
    }
}

#[test]
fn commands_work_on_a_standalone_server() {
    check_all(&Server::start_with(&LIMITS));
}

#[test]
fn commands_work_through_a_follower() {
    check_all(&Nodes::unpartitioned_with(2, &[&LIMITS[..], &NO_ELECTIONS].concat())[1]);
}

/// `cluster.redirect` must not affect HTTP clients, which cannot follow MOVED.
#[test]
fn commands_work_with_partitions() {
    let flags = [&LIMITS[..], &["--set", "cluster.redirect=true"], &NO_ELECTIONS].concat();
    check_all(&Nodes::start_with(4, 2, &flags)[1]);
}

/// Sends a body to a route. `rest` follows `/v1/redis` in the request's head.
fn post(server: &Server, rest: &str, body: impl ToString) -> RawResponse {
    ask(server.address(), &format!("POST /v1/redis{rest}"), body.to_string().as_bytes())
}

/// Returns the result of a command that must succeed.
#[track_caller]
fn run(server: &Server, command: Value) -> Value {
    json(&post(server, "", command))["result"].take()
}

/// Returns the field `error` of a failed request.
#[track_caller]
fn error(response: &RawResponse, status: u16) -> String {
    assert_eq!(response.status, status, "{}", response.text());
    let problem: Value = serde_json::from_slice(&response.body).unwrap();
    problem["error"].as_str().unwrap_or_else(|| panic!("{problem}")).to_owned()
}

fn results_have_the_shapes_of_resp2(server: &Server) {
    for (command, result) in [
        (json!(["set", "a", 1]), json!("OK")),
        (json!(["GET", "a"]), json!("1")),
        (json!(["get", "none"]), json!(null)),
        (json!(["decrby", "a", 3]), json!(-2)),
        (json!(["mget", "a", "b"]), json!(["-2", null])),
        (json!(["hset", "h", "name", "Zürich \"\\\n"]), json!(1)),
        (json!(["hgetall", "h"]), json!(["name", "Zürich \"\\\n"])),
        (json!(["zadd", "z", 1.5, ""]), json!(1)),
        (json!(["zrange", "z", 0, -1, "withscores"]), json!(["", "1.5"])),
        (json!(["xadd", "x", "1-1", "f", true]), json!("1-1")),
        (json!(["xrange", "x", "-", "+"]), json!([["1-1", ["f", "true"]]])),
        (json!(["smembers", "none"]), json!([])),
        (json!(["keys", "h*"]), json!(["h"])),
        (json!(["dbsize"]), json!(4)),
    ] {
        assert_eq!(json(&post(server, "", &command)), json!({"result": result}), "{command}");
    }

    let failed = post(server, "", json!(["incr", "h"]));
    assert_eq!(code(&failed), "command-failed");
    assert!(error(&failed, 400).starts_with("WRONGTYPE "));

    assert_eq!(json(&post(server, "?db=3", json!(["incr", "a"]))), json!({"result": 1}));
    assert_eq!(ask(server.address(), "GET /v1/keys/a?db=3", b"").text(), "1");
}

fn arguments_keep_their_bytes(server: &Server) {
    post(
        server,
        "",
        r#" [ "mset", "a", 9223372036854775806, "b", 1.10e+2, {"base64": "/w=="}, { "base64":"AP8=" } ] "#,
    );
    assert_eq!(run(server, json!(["incr", "a"])), i64::MAX);
    assert_eq!(run(server, json!(["mget", "b", {"base64": "/w=="}])), json!(["1.10e+2", "\0\u{fffd}"]));

    let commands =
        json!([["set", "a", "OK"], ["mget", "a", {"base64": "/w=="}], ["ping"], ["strlen", "a"], ["incr", "a"]]);
    assert_eq!(
        json(&post(server, "/pipeline\nUpstash-Encoding: base64\nupstash-sync-token: \n", commands)),
        json!([
            {"result": "OK"},
            {"result": ["T0s=", "AP8="]},
            {"result": "UE9ORw=="},
            {"result": 2},
            {"error": "ERR value is not an integer or out of range"},
        ])
    );
}

fn a_pipeline_continues_after_errors(server: &Server) {
    assert_eq!(json(&post(server, "/pipeline", "[]")), json!([]));

    // The pipeline is longer than one turn of the server.
    let mut commands = Vec::new();
    for number in 0..1_100 {
        commands.push(json!(["incr", format!("key{}", number % 10)]));
    }
    let failing =
        [(0, json!(["select", 1])), (500, json!(["nonsense"])), (1_024, json!(["multi"])), (1_103, json!(["get"]))];
    for (index, command) in &failing {
        commands.insert(*index, command.clone());
    }

    let Value::Array(mut results) = json(&post(server, "/pipeline", Value::Array(commands))) else {
        panic!("no array")
    };
    for (index, command) in failing.iter().rev() {
        assert!(results.remove(*index)["error"].as_str().unwrap().starts_with("ERR "), "{command}");
    }
    assert_eq!(results, (0..1_100).map(|number| json!({"result": number / 10 + 1})).collect::<Vec<_>>());
}

fn an_invalid_command_fails_alone_in_a_pipeline(server: &Server) {
    let long_value = format!(r#"["set","b","{}"]"#, "x".repeat((1 << 20) + 1));
    let deeply_nested = format!(r#"["set","b",{}{}]"#, "[".repeat(10_000), "]".repeat(10_000));

    for (command, detail) in [
        (r#"["set","b",null]"#, "(at #/1/2)"),
        (r#"["set","b","half \ud83d"]"#, "(at #/1/2)"),
        (r#"["set","\ude00]\"","1"]"#, "(at #/1/1)"),
        (r#"[null,"b"]"#, "(at #/1/0)"),
        (r#"["set","b",["1"],"nx"]"#, "(at #/1/2)"),
        (r#"["set","b",{"\ud83d":"]"}]"#, "(at #/1/2)"),
        (r#"["set","b",{"base64":"!"}]"#, "(at #/1/2)"),
        (&deeply_nested, "(at #/1/2)"),
        (&long_value, "value_bytes_max"),
        ("[]", "starts with its name"),
        ("null", "starts with its name"),
        (" 12 ", "starts with its name"),
        (r#""ping""#, "starts with its name"),
    ] {
        let results = json(&post(server, "/pipeline", format!(r#"[["set","a",1],{command},["incr","a"],null]"#)));
        assert_eq!([&results[0]["result"], &results[2]["result"]], [&json!("OK"), &json!(2)], "{command:.80}");

        let [first, last] = [1, 3].map(|index| results[index]["error"].as_str().unwrap());
        assert!(first.starts_with("ERR ") && first.contains(detail), "{command:.80}: {first}");
        assert!(last.contains("(at #/3)"), "{command:.80}: {last}");
    }
    assert_eq!(run(server, json!(["dbsize"])), 1);
}

fn a_transaction_is_all_or_nothing(server: &Server) {
    assert_eq!(json(&post(server, "/multi-exec", "[]")), json!([]));

    // With partitions, `a` and `b` are in different partitions.
    let commands = json!([["set", "a", "x"], ["incr", "a"], ["incr", "b"], ["mget", "a", "b"]]);
    assert_eq!(
        json(&post(server, "/multi-exec", commands)),
        json!([
            {"result": "OK"},
            {"error": "ERR value is not an integer or out of range"},
            {"result": 1},
            {"result": ["x", "1"]},
        ])
    );

    for (command, reason) in [
        (json!(["nonsense"]), "unknown command 'nonsense'"),
        (json!(["get"]), "wrong number of arguments"),
        (json!(["exec"]), "EXEC needs a Redis connection"),
        (json!(["exec", "now"]), "EXEC needs a Redis connection"),
        (json!(["discard"]), "DISCARD needs a Redis connection"),
    ] {
        let message = error(&post(server, "/multi-exec", json!([["incr", "b"], command, ["incr", "b"]])), 400);
        assert!(message.starts_with("EXECABORT ") && message.contains(reason), "{message}");
    }
    assert_eq!(run(server, json!(["get", "b"])), "1");
}

fn connection_commands_are_rejected(server: &Server) {
    let lines = "auth x, hello 3, select 1, multi, watch a, client reply off, client nonsense, monitor, subscribe a, \
                 psubscribe *, ssubscribe a, unsubscribe, quit, reset, readonly, shutdown";
    for line in lines.split(", ") {
        let message = error(&post(server, "", line.split(' ').collect::<Value>()), 400);
        assert!(message.contains("is not available over HTTP"), "{line}: {message}");
    }
}

fn waiting_commands_return_at_once(server: &Server) {
    let commands = json!([
        ["blpop", "jobs", 0],
        ["xread", "block", 0, "streams", "x", "$"],
        ["rpush", "jobs", "1", "2"],
        ["blpop", "jobs", 0],
        ["llen", "jobs"],
    ]);
    assert_eq!(
        json(&post(server, "/pipeline", commands)),
        json!([{"result": null}, {"result": null}, {"result": 2}, {"result": ["jobs", "1"]}, {"result": 1}])
    );
    assert_eq!(json(&post(server, "/multi-exec", json!([["blpop", "none", 0]]))), json!([{"result": null}]));
    assert!(run(server, json!(["wait", 9, 0])).is_u64());
}

fn scripts_run(server: &Server) {
    let script =
        "#!lua flags=allow-key-locking\nreturn {redis.call('incr', KEYS[1]), {{}, {err='ERR inner'}}, ARGV[1]}";
    let digest = run(server, json!(["script", "load", script]));
    assert_eq!(run(server, json!(["evalsha", digest, 1, "a", "x"])), json!([1, [[], {"error": "ERR inner"}], "x"]));
    assert!(error(&post(server, "", json!(["evalsha", "0".repeat(40), 1, "a"])), 400).starts_with("NOSCRIPT "));
}

fn messages_are_delivered(server: &Server) {
    let mut subscriber = RespConnection::open(server.resp_address());
    subscriber.run_line("subscribe news");

    assert_eq!(run(server, json!(["publish", "news", "command"])), 1);
    json(&post(server, "/multi-exec", json!([["incr", "a"], ["publish", "news", "transaction"]])));
    run(server, json!(["eval", "redis.call('publish', 'news', 'script')", 0]));
    for text in ["command", "transaction", "script"] {
        assert_eq!(subscriber.read().to_string(), format!(r#"["message", "news", "{text}"]"#));
    }
}

fn invalid_requests_change_nothing(server: &Server) {
    let long_value = format!(r#"[["incr","a"],["set","b","{}"]]"#, "x".repeat((1 << 20) + 1));
    let too_many = Value::Array(vec![json!(["incr", "a"]); 3_001]).to_string();
    let too_many_invalid = Value::Array(vec![Value::Null; 3_001]).to_string();

    for (rest, body, status, detail) in [
        ("", "", 400, "not application/json"),
        ("", r#"["incr","a"] 1"#, 400, "trailing characters"),
        ("", r#"["incrby","a",01]"#, 400, "invalid number"),
        ("", "[]", 422, "starts with its name"),
        ("", r#"{"incr":"a"}"#, 422, "starts with its name"),
        ("", r#"[["incr","a"]]"#, 422, "(at #/0)"),
        ("", r#"["set","a",null]"#, 422, "(at #/2)"),
        ("", r#"["set","a",{}]"#, 422, "(at #/2)"),
        ("", r#"["set","a",{"base64":"!"}]"#, 422, "(at #/2)"),
        ("", r#"["set","a",{"base64":"","other":""}]"#, 422, "(at #/2)"),
        ("/pipeline", "{}", 422, "an array of commands"),
        ("/pipeline", r#"[["incr","a"],[null],["get","a"]"#, 400, "not application/json"),
        ("/pipeline", r#"[["incr","a"],["get",nul]]"#, 400, "not application/json"),
        ("/multi-exec", r#"["incr","a"]"#, 422, "(at #/0)"),
        ("/multi-exec", r#"[["incr","a"],[]]"#, 422, "(at #/1)"),
        ("/multi-exec", r#"[["incr","a"],["get",null]]"#, 422, "(at #/1/1)"),
        ("/multi-exec", r#"[["incr","a"],["get","\ud83d"]]"#, 422, "lone surrogates"),
        ("/multi-exec", r#"[["incr","a"],["get",["a"]]]"#, 422, "(at #/1/1)"),
        ("/multi-exec", &long_value, 413, "value_bytes_max"),
        ("/pipeline", &too_many, 413, "batch_items_max"),
        ("/pipeline", &too_many_invalid, 413, "batch_items_max"),
    ] {
        let message = error(&post(server, rest, body), status);
        assert!(message.contains(detail), "{body:.80}: {message}");
    }
    assert_eq!(run(server, json!(["dbsize"])), 0);
}

fn every_failure_has_the_field_error(server: &Server) {
    let body = r#"["incr","a"]"#;
    for (rest, status) in [
        ("/incr/a", 404),
        ("?db=16", 400),
        ("?_token=secret", 400),
        ("\nOrigin: http://other.example\n", 403),
        ("\nContent-Type: text/plain\n", 415),
        ("\nAccept: text/html\n", 406),
        ("\nUpstash-Encoding: hex\n", 400),
        ("\nKvd-TTL: 1s\n", 400),
        ("\nIf-None-Match: *\n", 400),
        ("\nKvd-Tx: 00000000000000000000000000000001\n", 400),
    ] {
        error(&post(server, rest, body), status);
    }
    error(&ask(server.address(), "GET /v1/redis", b""), 405);

    let text = String::from_utf8(request("POST /v1/redis", body.as_bytes())).unwrap();
    let mut connection = RawConnection::open(server.address());
    connection.send(text.replace("localhost", "other.example").as_bytes());
    error(&connection.read_response(), 421);

    assert_eq!(run(server, json!(["dbsize"])), 0);
}

fn large_replies_arrive_whole(server: &Server) {
    let text = "é".repeat(200_000);
    // APPEND makes a paged string, whose reply has several chunks.
    let commands =
        json!([["mset", "a", text, "b", text], ["append", "b", "!"], ["get", "a"], ["get", "b"], ["mget", "b", "a"]]);
    let results = json(&post(server, "/pipeline", commands));

    let longer = format!("{text}!");
    assert!(results[2]["result"] == text && results[3]["result"] == longer);
    assert!(results[4]["result"] == json!([longer, text]));
}

fn a_response_is_bounded(server: &Server) {
    let text = "x".repeat(900_000);
    run(server, json!(["set", "a", text]));

    let mut commands = vec![json!(["get", "a"]); 4];
    commands.extend(vec![json!(["incr", "b"]); 1_100]);
    let Value::Array(results) = json(&post(server, "/pipeline", Value::Array(commands))) else { panic!("no array") };

    let has_error = |result: &Value, text| result["error"].as_str().is_some_and(|error| error.contains(text));
    assert_eq!(results.len(), 1_104);
    assert!(results[0]["result"] == text && results[1]["result"] == text);
    assert!(has_error(&results[2], "its result was dropped") && has_error(&results[1_103], "was not executed"));

    // Every increment either has its result, or has not run.
    let increments = results[4..].iter().filter(|result| !has_error(result, "was not executed")).count();
    assert_eq!(run(server, json!(["incrby", "b", 0])), increments);
}

fn the_client_library_keeps_bytes(server: &Server) {
    let client = client(server).database(2).unwrap();
    let bytes = |bytes: &'static [u8]| RedisReply::Bytes(bytes.into());

    assert_eq!(client.redis(&[&b"mset"[..], b"\xff", b"\0\xfe", b"a", b"OK"]).unwrap(), bytes(b"OK"));
    assert_eq!(client.get(b"\xff").unwrap().unwrap().bytes, &b"\0\xfe"[..]);
    assert_eq!(
        client.redis(&[&b"mget"[..], b"\xff", b"a", b"none"]).unwrap(),
        RedisReply::Array(vec![bytes(b"\0\xfe"), bytes(b"OK"), RedisReply::Null])
    );
    assert_eq!(
        client.redis(&["eval", "return {-1, {err='ERR inner'}}", "0"]).unwrap(),
        RedisReply::Array(vec![RedisReply::Integer(-1), RedisReply::Error("ERR inner".to_owned())])
    );

    let failed = client.redis(&["hlen", "a"]).unwrap_err();
    assert_eq!(failed.code(), Some("command-failed"));
    assert!(failed.to_string().starts_with("WRONGTYPE ") && !failed.outcome_is_unknown(), "{failed}");
}

#[test]
fn arguments_count_against_the_inbound_budget() {
    let server = Server::start_with(&[&LIMITS[..], &["--set", "limits.inbound_bytes_max=2MiB"]].concat());
    let command = |members| format!(r#"["sadd","a"{}]"#, ",1".repeat(members));

    assert!(error(&post(&server, "", command(100_000)), 507).contains("inbound_bytes_max"));
    assert_eq!(json(&post(&server, "", command(10_000))), json!({"result": 1}));
    assert_eq!(run(&server, json!(["set", "b", "\",".repeat(100_000)])), "OK");
}

#[test]
fn a_member_without_a_leader_returns_503() {
    let mut nodes = Nodes::unpartitioned(2);
    assert_eq!(run(&nodes[1], json!(["ping"])), "PONG");
    nodes[0].kill();

    // The outcome is unknown if the follower has not yet noticed the loss of its leader.
    let response = post(&nodes[1], "/pipeline", json!([["incr", "a"]]));
    error(&response, 503);
    assert!(matches!(&*code(&response), "no-leader" | "outcome-unknown"));
}

/// Checks a token that may write only the keys that start with `app:`.
fn check_token(server: &Server, secret: &str) {
    let send = |rest: &str, body: Value| post(server, &format!("{rest}\nAuthorization: {}\n", bearer(secret)), body);
    error(&post(server, "", json!(["ping"])), 401);
    error(&post(server, "\nAuthorization: Bearer wrong\n", json!(["ping"])), 401);

    for command in [
        json!(["get", "other"]),
        json!(["keys", "*"]),
        json!(["flushall"]),
        json!(["publish", "other", "x"]),
        json!(["config", "get", "*"]),
        json!(["eval", "return 1", 1, "other"]),
    ] {
        assert!(error(&send("", command.clone()), 400).starts_with("NOPERM "), "{command}");
    }
    assert!(error(&send("/multi-exec", json!([["incr", "app:a"], ["incr", "other"]])), 400).contains("NOPERM "));

    let denied = json!({"error": "NOPERM No permissions to access a key"});
    assert_eq!(
        json(&send("/pipeline", json!([["incr", "app:a"], ["incr", "other"], ["get", "other"], ["get", "app:a"]]))),
        json!([{"result": 1}, denied, denied, {"result": "1"}])
    );
}

#[test]
fn tokens_apply_on_a_standalone_server() {
    let server = AuthServer::start("", &[]);
    check_token(&server.server, &server.token(&["create", "app", "--write=app:"]));
}

#[test]
fn tokens_apply_through_a_follower_and_with_partitions() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens.toml");
    let mut create = Launch::default().command("kvd");
    create.args(["token", "create", "app", "--write=app:", "--data-dir"]).arg(dir.path().join("data"));
    let output = create.env("KVD_SECURITY__TOKENS", &file).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let secret = String::from_utf8(output.stdout).unwrap();
    let tokens = format!("security.tokens={}", file.display());
    let flags = [["--set", &tokens], NO_ELECTIONS].concat();
    check_token(&Nodes::unpartitioned_with(2, &flags)[1], secret.trim());
    check_token(&Nodes::start_with(2, 2, &flags)[1], secret.trim());
}
