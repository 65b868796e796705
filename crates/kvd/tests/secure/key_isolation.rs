//! Sends thousands of random requests over both protocols to check that a token can neither read nor change keys
//! outside its permissions.

use crate::secure::guarded::{AuthServer, bearer};

/// The value of the keys that the token may not access. It must not appear in any response.
const MARK: &str = "not-for-you";

/// A linear congruential generator, so that every run sends the same requests.
struct Random(u64);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % n
    }

    fn of<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.below(choices.len())]
    }
}

const KEYS: [&str; 8] = ["in/a", "in/b", "in/", "out/a", "out/b", "i", "", "in"];

/// Templates of Redis commands. `K` is replaced with a random key, and `V` with a value.
const COMMANDS: &[&str] = &[
    "GET K",
    "MGET K K",
    "SET K V",
    "SET K V GET",
    "GETSET K V",
    "GETDEL K",
    "GETEX K EX 100",
    "APPEND K V",
    "STRLEN K",
    "GETRANGE K 0 -1",
    "SETRANGE K 1 V",
    "MSET K V K V",
    "MSETNX K V K V",
    "DEL K K",
    "RENAME K K",
    "COPY K K REPLACE",
    "COPY K K",
    "LCS K K",
    "EXISTS K",
    "TTL K",
    "EXPIRE K 100",
    "PERSIST K",
    "KEYS *",
    "KEYS in/*",
    "KEYS o*",
    "SCAN 0 COUNT 100",
    "SCAN 0 MATCH in/* COUNT 100",
    "RANDOMKEY",
    "FLUSHALL",
    "INCR K",
    "OBJECT ENCODING K",
    "MEMORY USAGE K",
    "MULTI",
    "EXEC",
    "DISCARD",
    "WATCH K",
];

/// Templates of REST requests and their bodies. `K` is replaced with a random key, and `V` with a value.
const REQUESTS: &[(&str, &str)] = &[
    ("GET /v1/keys/K", ""),
    ("PUT /v1/keys/K?return=previous", "V"),
    ("DELETE /v1/keys/K?return=previous", ""),
    ("POST /v1/mget", r#"{"keys":["K","K"]}"#),
    ("POST /v1/mset", r#"{"items":[{"key":"K","value":"V"}]}"#),
    ("POST /v1/mdelete", r#"{"keys":["K","K"]}"#),
    ("GET /v1/keys?values=full", ""),
    ("GET /v1/keys?prefix=K&values=full", ""),
    ("GET /v1/keys?sort=key&delimiter=/&values=full", ""),
    ("DELETE /v1/keys?prefix=K", ""),
    ("DELETE /v1/keys?all=true", ""),
    ("POST /v1/incr/K", ""),
    ("GET /v1/history/K", ""),
    ("POST /v1/rollback/K", r#"{"to_revision":3}"#),
    ("GET /v1/keys/K?rev=3", ""),
    ("GET /v1/ttl/K", ""),
    ("PUT /v1/ttl/K?ttl=1h", ""),
    (
        "POST /v1/txn",
        r#"{"checks":[{"key":"K","exists":true}],"ops":[{"op":"get","key":"K"},{"op":"delete","key":"K"}]}"#,
    ),
    ("POST /v1/txn", r#"{"checks":[{"key":"K","absent":true}],"ops":[],"else":[{"op":"get","key":"K"}]}"#),
];

#[test]
fn token_can_access_only_its_own_keys() {
    let guarded = AuthServer::start("history.versions = 5\n", &[]);
    let secret = guarded.token(&["create", "fenced", "--write=in/"]);
    let admin = bearer(&guarded.admin);
    let fenced = bearer(&secret);

    let foreign = ["out/a", "out/b", "i", "in"];
    for key in foreign {
        assert_eq!(guarded.request(&admin, &format!("PUT /v1/keys/{key}"), MARK).status, 201);
    }

    let mut random = Random(7);
    let mut resp = guarded.resp(&secret);
    let mut rest = kvd_testkit::RawConnection::open(guarded.server.address());
    let mut served = 0;
    for _ in 0..4_000 {
        let fill = |random: &mut Random, template: &str| {
            template.split('K').enumerate().fold(String::new(), |line, (at, part)| {
                let key = if at > 0 { random.of(&KEYS) } else { "" };
                line + key + part
            })
        };
        let response = if random.below(2) == 0 {
            let template = random.of(COMMANDS);
            // Replace whole arguments only, because some command names contain a K.
            let words: Vec<String> = template
                .split(' ')
                .map(|word| match word {
                    "K" => format!("\"{}\"", random.of(&KEYS)),
                    "V" => "1".to_owned(),
                    word => word.to_owned(),
                })
                .collect();
            resp.run_line(&words.join(" "))
        } else {
            let (line, body) = REQUESTS[random.below(REQUESTS.len())];
            let (method, path) = line.split_once(' ').unwrap();
            let path = fill(&mut random, path);
            let body = fill(&mut random, &body.replace('V', "1"));
            let response = guarded.request_on(&mut rest, &fenced, &format!("{method} {path}"), &body);
            format!("{} {}", response.status, String::from_utf8_lossy(&response.body))
        };

        assert!(!response.contains(MARK), "{response}");
        served += usize::from(response.starts_with("20") || response == "OK");
    }

    assert!(served > 300, "too few requests succeeded: {served}");
    for key in foreign {
        let found = guarded.request(&admin, &format!("GET /v1/keys/{key}"), "");
        assert_eq!((found.text(), found.header("kvd-ttl")), (MARK, None), "{key}");
    }
}
