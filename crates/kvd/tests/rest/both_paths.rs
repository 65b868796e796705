//! Sends the same requests to two servers. One serves them directly from its input, and the other through hyper. Their responses
//! must be equal, wherever the input is split and however the requests are pipelined.

use kvd_testkit::{RawConnection, RawResponse, Server};

use crate::rest::cors;
use crate::rest::support::{ask, json, request};

/// A repeated header sends a request to hyper. This one has no other effect.
const FOR_HYPER: &str = "Accept-Encoding: identity\nAccept-Encoding: identity\n";

/// Requests whose responses depend only on the earlier requests.
const COMMANDS: &[(&str, &str)] = &[
    ("PUT /v1/keys/a", "1"),
    ("PUT /v1/keys/a?ttl=1h", "2"),
    ("PUT /v1/k64/YQ?return=previous", "3"),
    ("PUT /v1/keys/a?db=1", "text"),
    ("PUT /v1/keys/a?nonsense", "4"),
    ("GET /v1/keys/a", ""),
    ("GET /v1/keys/a?db=1", ""),
    ("GET /v1/keys/a?read=99999999", ""),
    ("GET /v1/keys/missing", ""),
    ("HEAD /v1/keys/a", ""),
    ("HEAD /v1/keys/missing", ""),
    ("POST /v1/incr/a", ""),
    ("POST /v1/incr/a?db=1", ""),
    ("POST /v1/incr/n?by=2&ttl=1h", ""),
    ("PUT /v1/ttl/a?ttl=1h", ""),
    ("GET /v1/ttl/a", ""),
    ("DELETE /v1/ttl/a", ""),
    ("POST /v1/mset", r#"{"items":[{"key":"a","value":"5"},{"key":"b","value":"6"}]}"#),
    ("POST /v1/mset", "{"),
    ("POST /v1/mget", r#"{"keys":["a","b","c"]}"#),
    ("POST /v1/txn", r#"{"ops":[{"op":"get","key":"a"},{"op":"set","key":"b","value":"7"}]}"#),
    ("POST /v1/copy/a?to=c&replace=true", ""),
    ("POST /v1/rename/c?to=d&replace=true", ""),
    ("POST /v1/mdelete", r#"{"keys":["b","d"]}"#),
    ("POST /v1/add/h", r#"{"type":"hash","members":{"f":"1"}}"#),
    ("POST /v1/incr-member/h", r#"{"type":"hash","name":"f"}"#),
    ("GET /v1/members/h", ""),
    ("GET /v1/keys/h", ""),
    ("HEAD /v1/keys/h", ""),
    ("POST /v1/remove/h", r#"{"names":["f"]}"#),
    ("POST /v1/add/l", r#"{"type":"list","members":["x"]}"#),
    ("POST /v1/pop/l", ""),
    ("GET /v1/keys?sort=key", ""),
    ("POST /v1/redis", r#"["GET","a"]"#),
    ("POST /v1/redis/pipeline", r#"[["INCR","a"],["NOPE"]]"#),
    ("POST /v1/redis/multi-exec", r#"[["INCR","a"]]"#),
    ("DELETE /v1/keys/a", ""),
    ("DELETE /v1/keys/a", "{}"),
    ("DELETE /v1/keys?prefix=n", ""),
    ("POST /v1/keys/a", ""),
];

const HEADERS: &[&str] = &[
    "Accept: */*\n",
    "Accept: text/html\n",
    "Content-Type: application/json\n",
    "If-Match: *\n",
    "If-None-Match: *\n",
    "Kvd-TTL: 1h\n",
    "Kvd-Tx: none\n",
    "Origin: https://app.example\n",
    "Origin: https://other.example\n",
    "Prefer: return=representation\n",
    "Range: bytes=0-0\n",
    "Sec-Fetch-Site: same-origin\n",
];

struct Side {
    server: Server,
    connection: RawConnection,
    epoch: String,
}

impl Side {
    fn start(fsync: &str) -> Side {
        let server = Server::start_with(&[cors::SETTING, ["--fsync", fsync]].concat());
        let epoch = ask(server.address(), "PUT /v1/keys/a", b"0").header("etag").unwrap()[1..9].to_owned();
        Side { connection: RawConnection::open(server.address()), server, epoch }
    }

    fn read(&mut self, line: &str) -> RawResponse {
        if line.starts_with("HEAD") { self.connection.read_head_response() } else { self.connection.read_response() }
    }

    /// Reads a response, and describes it without the store's epoch, request IDs and times.
    fn describe(&mut self, line: &str) -> String {
        let RawResponse { status, mut headers, body } = self.read(line);
        headers.sort();

        let mut text = format!("{status}\n");
        for (name, value) in headers {
            let varies = name == "date" || name == "content-length" && status >= 400;
            text += &format!("{name}: {}\n", if varies { "" } else { str::from_utf8(&value).unwrap() });
        }
        let fields = str::from_utf8(&body).unwrap().split_inclusive(',');
        text.extend(fields.filter(|field| !field.starts_with("\"request_id\"")));

        let text = text.replace(&self.epoch, "EPOCH");
        let numbers = text.split_inclusive(|character: char| !character.is_ascii_digit());
        numbers.map(|number| if number.len() > 7 { "TIME" } else { number }).collect()
    }

    /// Sends a request in two parts. The response to a probe shows that the server has read the first one.
    fn send_split(&mut self, bytes: &[u8], cut: usize) {
        self.connection.send(&[&request("GET /healthz", b""), &bytes[..cut]].concat());
        assert_eq!(self.connection.read_response().status, 200);
        self.connection.send(&bytes[cut..]);
    }

    /// Sends a request to hyper, on a new connection because hyper may close one whose body was not read.
    fn send_to_hyper(&mut self, head: &str, body: &str) {
        self.connection = RawConnection::open(self.server.address());
        self.connection.send(&request(&format!("{head}{FOR_HYPER}"), body.as_bytes()));
    }
}

#[test]
fn random_pipelines_get_the_same_responses() {
    let mut random = fastrand::Rng::with_seed(1);
    let headers = [HEADERS, &[""; 12]].concat();

    for fsync in ["always", "interval"] {
        let [mut direct, mut reference] = [fsync, "interval"].map(Side::start);
        for _ in 0..100 {
            let mut pipeline = Vec::new();
            for _ in 0..random.usize(1..16) {
                let (line, body) = random.choice(COMMANDS).unwrap();
                pipeline.push((format!("{line}\n{}", random.choice(&headers).unwrap()), body));
            }

            let bytes: Vec<u8> = pipeline.iter().flat_map(|(head, body)| request(head, body.as_bytes())).collect();
            direct.connection.send(&bytes);
            for (head, body) in &pipeline {
                reference.send_to_hyper(head, body);
                assert_eq!(direct.describe(head), reference.describe(head), "{head} in {pipeline:?}");
            }
        }

        let [counted, expected] =
            [direct, reference].map(|side| json(&ask(side.server.address(), "GET /v1/stats", b"")));
        assert!(expected["ops"].is_object());
        assert_eq!(counted["ops"], expected["ops"]);
    }
}

#[test]
fn commands_get_the_same_response_when_split_at_any_byte() {
    let [mut direct, mut reference] = ["interval"; 2].map(Side::start);
    for (line, body) in COMMANDS {
        let bytes = request(line, body.as_bytes());
        for cut in 0..bytes.len() {
            direct.send_split(&bytes, cut);
            reference.send_to_hyper(&format!("{line}\n"), body);
            assert_eq!(direct.describe(line), reference.describe(line), "{line}, split at {cut}");
        }
    }
}

/// Reports differ between servers, so this test compares only the statuses and the names of the headers.
#[test]
fn every_route_gets_the_same_head_when_split_at_any_byte() {
    let [mut direct, mut reference] = ["interval"; 2].map(Side::start);
    let outline = |response: RawResponse| {
        let mut names: Vec<_> = response.headers.into_iter().map(|(name, _)| name).collect();
        names.sort();
        (response.status, names)
    };

    let document = json(&ask(direct.server.address(), "GET /openapi.json", b""));
    let mut compared = 0;
    for (path, operations) in document["paths"].as_object().unwrap() {
        // Only hyper serves streams. An invalid query makes their responses end.
        let is_stream = ["watch", "export", "subscribe"].iter().any(|name| path.contains(name));
        let target = path.replace("{key}", "YQ").replace(['{', '}'], "") + if is_stream { "?nonsense" } else { "" };

        for method in operations.as_object().unwrap().keys().filter(|key| *key != "parameters") {
            let line = format!("{} {target}", method.to_uppercase());
            let bytes = request(&line, b"");
            for cut in 0..bytes.len() {
                direct.send_split(&bytes, cut);
                reference.send_to_hyper(&format!("{line}\n"), "");
                assert_eq!(outline(direct.read(&line)), outline(reference.read(&line)), "{line}, split at {cut}");
            }
            compared += 1;
        }
    }
    assert!(compared >= kvd_rest::request::operations().count());
}
