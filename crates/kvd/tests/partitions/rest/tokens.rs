//! Tests authorization on a partitioned store that requires tokens.

use kvd_testkit::{Launch, Nodes};
use serde_json::json;

use super::{PARTITIONS, expect_problem, expect_success, file, send};

#[test]
fn authorization_covers_the_entire_request() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("kvd.toml");
    std::fs::write(&config, format!("security.tokens = '{}'\n", dir.path().join("tokens.toml").display())).unwrap();
    let config = ["--config", config.to_str().unwrap()];

    let create = |words: &[&str]| {
        let mut command = Launch::default().command("kvd");
        command.args(["token", "create"]).args(words).args(config).arg("--data-dir").arg(dir.path().join("data"));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        format!("\nAuthorization: Bearer {}\n", String::from_utf8(output.stdout).unwrap().trim())
    };

    let admin = create(&["ops", "--admin"]);
    let worker = create(&["worker", "--write=a"]);
    let nodes = Nodes::start_with(PARTITIONS, 2, &config);

    for node in nodes.iter() {
        expect_problem(&send(node, "GET /v1/keys/a", ""), 401, "unauthenticated");
        assert!(send(node, &format!("PUT /v1/keys/a{worker}"), "1").status < 300);
        assert_eq!(expect_success(&send(node, &format!("GET /v1/keys?prefix=a{worker}"), ""))["items"][0]["key"], "a");
        let problem = expect_problem(
            &send(node, &format!("POST /v1/mdelete{worker}"), r#"{"keys":["a","b"]}"#),
            403,
            "forbidden",
        );
        assert_eq!(problem["errors"], json!([{"pointer": "#/keys/1", "key": "b"}]));
        expect_problem(&send(node, &format!("POST /v1/mget{worker}"), r#"{"keys":["a","b"]}"#), 403, "forbidden");
        for line in ["GET /v1/keys/b", "GET /v1/keys", "GET /v1/watch", "GET /v1/export"] {
            expect_problem(&send(node, &format!("{line}{worker}"), ""), 403, "forbidden");
        }
        for line in ["DELETE /v1/keys?all=true", "DELETE /v1/keys?prefix=b"] {
            expect_problem(&send(node, &format!("{line}{worker}"), ""), 403, "forbidden");
        }
    }

    let import = format!("POST /v1/import{worker}");
    let items = file(&[json!({"key": "b", "value": "1"})]);
    expect_problem(
        &send(&nodes[1], &format!("{import}Content-Type: application/x-ndjson\n"), &items),
        403,
        "forbidden",
    );

    let transaction = expect_success(&send(&nodes[1], &format!("POST /v1/tx{worker}"), r#"{"mode":"read-write"}"#));
    let id = transaction["id"].as_str().unwrap();
    expect_problem(&send(&nodes[0], &format!("PUT /v1/keys/b{worker}Kvd-Tx: {id}\n"), "2"), 403, "forbidden");
    expect_problem(&send(&nodes[0], &format!("GET /v1/keys/a{admin}Kvd-Tx: {id}\n"), ""), 410, "transaction-ended");
    assert_eq!(send(&nodes[0], &format!("PUT /v1/keys/a{worker}Kvd-Tx: {id}\n"), "2").status, 204);
    expect_problem(&send(&nodes[0], &format!("POST /v1/tx/{id}/commit{admin}"), ""), 410, "transaction-ended");
    expect_success(&send(&nodes[0], &format!("POST /v1/tx/{id}/commit{worker}"), ""));
    assert_eq!(expect_success(&send(&nodes[0], &format!("DELETE /v1/keys?all=true{admin}"), ""))["deleted"], 1);

    // Only one node loads this token. That simulates an isolated node that still accepts a revoked token.
    let stale = create(&["stale", "--admin"]);
    assert!(send(&nodes[0], &format!("POST /v1/admin/reload{admin}"), "").status < 300);
    expect_success(&send(&nodes[0], &format!("GET /v1/info{stale}"), ""));
    for line in ["GET /v1/keys", "GET /v1/export"] {
        expect_problem(&send(&nodes[0], &format!("{line}{stale}"), ""), 401, "unauthenticated");
    }
    for route in ["mget", "mdelete"] {
        expect_problem(
            &send(&nodes[0], &format!("POST /v1/{route}{stale}"), r#"{"keys":["a","b","c","d"]}"#),
            401,
            "unauthenticated",
        );
    }
}
