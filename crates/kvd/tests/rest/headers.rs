//! Tests every route with each of kvd's request headers. A route applies the header, rejects it, or is documented not to
//! use it.

use kvd_testkit::{Nodes, RawResponse, Server};

use super::support::{ask, begin, code, json};

/// A request for each operation that writes keys, by operation ID. `{k}a` holds a number, and `{k}l` holds a list.
const WRITES: &[Write] = &[
    Write { id: "put", head: "PUT /v1/keys/%7Bk%7Dnew", body: "1", stores: true },
    Write { id: "incr", head: "POST /v1/incr/%7Bk%7Dnew", body: "", stores: true },
    Write { id: "mset", head: "POST /v1/mset", body: r#"{"items":[{"key":"{k}new","value":"1"}]}"#, stores: true },
    Write {
        id: "txn",
        head: "POST /v1/txn",
        body: r#"{"ops":[{"op":"set","key":"{k}new","value":"1"}]}"#,
        stores: true,
    },
    Write {
        id: "addMembers",
        head: "POST /v1/add/%7Bk%7Dnew",
        body: r#"{"type":"list","members":[{"value":"1"}]}"#,
        stores: true,
    },
    Write {
        id: "incrMember",
        head: "POST /v1/incr-member/%7Bk%7Dnew",
        body: r#"{"type":"hash","name":"a"}"#,
        stores: true,
    },
    Write { id: "copy", head: "POST /v1/copy/%7Bk%7Da?to=%7Bk%7Dnew", body: "", stores: true },
    Write { id: "rename", head: "POST /v1/rename/%7Bk%7Da?to=%7Bk%7Dnew", body: "", stores: true },
    Write {
        id: "import",
        head: "POST /v1/import\nContent-Type: application/x-ndjson",
        body: "{\"kvd_export\":1}\n{\"key\":\"{k}new\",\"value\":\"1\"}\n{\"end\":true,\"items\":1}\n",
        stores: true,
    },
    Write { id: "rollback", head: "POST /v1/rollback/%7Bk%7Da", body: r#"{"to_revision":REVISION}"#, stores: true },
    Write { id: "delete", head: "DELETE /v1/keys/%7Bk%7Da", body: "", stores: false },
    Write { id: "mdelete", head: "POST /v1/mdelete", body: r#"{"keys":["{k}a"]}"#, stores: false },
    Write { id: "deletePrefix", head: "DELETE /v1/keys?prefix=%7Bk%7D", body: "", stores: false },
    Write { id: "putTtl", head: "PUT /v1/ttl/%7Bk%7Dl?ttl=1h", body: "", stores: false },
    Write { id: "deleteTtl", head: "DELETE /v1/ttl/%7Bk%7Da", body: "", stores: false },
    Write { id: "removeMembers", head: "POST /v1/remove/%7Bk%7Dl", body: r#"{"names":["1"]}"#, stores: false },
    Write { id: "popMembers", head: "POST /v1/pop/%7Bk%7Dl", body: "", stores: false },
];

struct Write {
    id: &'static str,
    head: &'static str,
    body: &'static str,
    /// Whether the request stores a value, so that `Kvd-TTL` has a meaning for it.
    stores: bool,
}

impl Write {
    /// Recreates the keys, and returns the request's body.
    fn prepare(&self, server: &Server) -> String {
        let send = |head, body: &str| ask(server.address(), head, body.as_bytes());
        send("DELETE /v1/keys?all=true", "");
        let old_version = send("PUT /v1/keys/%7Bk%7Da", "1");
        send("PUT /v1/keys/%7Bk%7Da?ttl=9h", "2");
        send("POST /v1/add/%7Bk%7Dl", r#"{"type":"list","members":[{"value":"1"}]}"#);

        self.body.replace("REVISION", old_version.header("kvd-revision").unwrap())
    }

    fn send(&self, server: &Server, header: &str, body: &str) -> RawResponse {
        ask(server.address(), &format!("{}\n{header}\n", self.head), body.as_bytes())
    }
}

fn start() -> Server {
    Server::start_with(&["--history", "3"])
}

fn revision(server: &Server) -> String {
    ask(server.address(), "GET /v1/keys/missing", b"").header("kvd-revision").unwrap().to_owned()
}

fn ttl_ms(server: &Server, key: &str) -> Option<u64> {
    let response = ask(server.address(), &format!("GET /v1/ttl/{key}"), b"");
    assert_eq!(response.status, 200, "{}", response.text());
    json(&response)["ttl_ms"].as_u64()
}

#[test]
fn every_operation_that_writes_keys_has_a_request() {
    let others = ["mget", "begin", "commit", "abort", "clearSlow", "closeClient", "setFunctions", "addFunctions"];
    let document = json(&ask(start().address(), "GET /openapi.json", b""));

    for (path, operations) in document["paths"].as_object().unwrap() {
        if ["/v1/admin/", "/v1/cluster", "/v1/tokens", "/v1/redis"].iter().any(|prefix| path.starts_with(prefix)) {
            continue;
        }
        for operation in ["put", "post", "delete"].iter().filter_map(|method| operations.get(method)) {
            let id = operation["operationId"].as_str().unwrap().trim_end_matches("64");
            assert!(others.contains(&id) || WRITES.iter().any(|write| write.id == id), "{id} at {path}");
        }
    }
}

#[test]
fn kvd_ttl_has_its_documented_effect_on_each_request_that_stores_a_value() {
    let server = start();

    for write in WRITES.iter().filter(|write| write.stores) {
        let body = write.prepare(&server);
        let before = revision(&server);
        let response = write.send(&server, "Kvd-TTL: 1h", &body);

        match write.id {
            "put" | "incr" | "mset" | "txn" | "addMembers" | "incrMember" => {
                assert!(ttl_ms(&server, "%7Bk%7Dnew").is_some_and(|ttl| ttl <= 3_600_000), "{}", write.id);
            }
            "copy" | "rename" => assert!(ttl_ms(&server, "%7Bk%7Dnew") > Some(3_600_000), "{}", write.id),
            "import" => assert_eq!(ttl_ms(&server, "%7Bk%7Dnew"), None),
            "rollback" => assert!(response.status == 200 && ttl_ms(&server, "%7Bk%7Da") > Some(3_600_000)),
            _ => {
                assert_eq!(code(&response), "bad-header", "{}", write.id);
                assert_eq!(revision(&server), before, "{}", write.id);
            }
        }
    }
}

#[test]
fn no_request_with_kvd_tx_writes_outside_its_transaction() {
    let server = start();

    for write in WRITES {
        let body = write.prepare(&server);
        let before = revision(&server);
        let transaction = begin(server.address(), "read-write");
        let response = write.send(&server, &format!("Kvd-Tx: {}", transaction.id), &body);

        assert_eq!(revision(&server), before, "{}", write.id);
        if response.status < 300 {
            assert_eq!(transaction.commit().status, 200, "{}", write.id);
            assert_ne!(revision(&server), before, "{}", write.id);
        } else {
            assert_eq!(code(&response), "bad-header", "{}", write.id);
            transaction.roll_back();
        }
    }
}

#[test]
fn a_read_only_store_accepts_every_write_from_its_writer_only() {
    let server = start();
    let set_access = |body: &str| assert!(ask(server.address(), "PUT /v1/admin/access", body.as_bytes()).status < 300);

    for write in WRITES {
        let body = write.prepare(&server);
        set_access(r#"{"mode":"read-only","writer":"mirror"}"#);

        assert_eq!(code(&write.send(&server, "Kvd-Writer: other", &body)), "read-only", "{}", write.id);
        let response = write.send(&server, "Kvd-Writer: mirror", &body);
        assert!(response.status < 300, "{}: {}", write.id, response.text());

        set_access(r#"{"mode":"read-write"}"#);
    }
}

fn check_rate_limiter(server: &Server) {
    let increment = |ttl| ask(server.address(), &format!("POST /v1/incr/calls\nKvd-TTL: {ttl}\n"), b"");

    assert_eq!(json(&increment("1h"))["value"], 1);
    assert_eq!(json(&increment("9h"))["value"], 2);
    assert!(ttl_ms(server, "calls").is_some_and(|ttl| ttl <= 3_600_000), "an increment has extended the window");

    let items = br#"{"items":[{"key":"a","value":"1"},{"key":"b","value":"1","ttl":"9h"}]}"#;
    assert_eq!(ask(server.address(), "POST /v1/mset\nKvd-TTL: 1h\n", items).status, 200);
    assert!(ttl_ms(server, "a").is_some_and(|ttl| ttl <= 3_600_000));
    assert!(ttl_ms(server, "b").is_some_and(|ttl| ttl > 3_600_000));
}

#[test]
fn increments_and_batches_take_a_ttl_in_every_mode() {
    check_rate_limiter(&Server::start());
    check_rate_limiter(&Nodes::unpartitioned(2)[1]);
    check_rate_limiter(&Nodes::start(2, 2)[1]);
}
