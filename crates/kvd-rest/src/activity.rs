//! The requests and responses of `/v1/samples`, `/v1/popular` and `/v1/slow`, which describe the recent activity of one server.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Method;
use serde::{Deserialize, Serialize};

use super::body::Format;
use super::code::{BAD_QUERY, UNHEALTHY};
use super::problem::Problem;
use super::response::{Response, ResponseBuilder};

/// The route for statistics whose data and operation counts cover all members.
pub const TOTALS_PATH: &str = "/v1/stats/totals";

/// A request about the recent activity of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActivityRequest {
    /// `GET /v1/samples`, with the time after which to start.
    Samples(u64),
    /// `GET /v1/popular`, with the maximum number of keys.
    Popular(usize),
    /// `GET /v1/slow`, with the maximum number of entries.
    Slow(usize),
    /// `DELETE /v1/slow`
    ClearSlow,
    /// `GET /v1/clients`, with the maximum number of connections.
    Clients(usize),
    /// `DELETE /v1/clients`, with the connection's ID.
    CloseClient(u64),
}

impl ActivityRequest {
    /// Returns the method and the URI that make a server execute this request itself.
    pub fn method_and_uri(self) -> (Method, String) {
        match self {
            ActivityRequest::Samples(since_ms) => (Method::GET, format!("/v1/samples?since={since_ms}")),
            ActivityRequest::Popular(limit) => (Method::GET, format!("/v1/popular?limit={limit}")),
            ActivityRequest::Slow(limit) => (Method::GET, format!("/v1/slow?limit={limit}")),
            ActivityRequest::ClearSlow => (Method::DELETE, "/v1/slow".to_owned()),
            ActivityRequest::Clients(limit) => (Method::GET, format!("/v1/clients?limit={limit}")),
            ActivityRequest::CloseClient(id) => (Method::DELETE, format!("/v1/clients?id={id}")),
        }
    }
}

impl Problem {
    /// Returns the 400 error for a `member` parameter that names no member of this server's cluster.
    pub fn unknown_member(id: u64) -> Problem {
        let detail = format!("there is no member {id}; use an ID that /v1/cluster lists, or omit `member`");
        Problem::new(BAD_QUERY, detail)
    }

    /// Returns the 503 error for totals that would lack some members, with a description of each failure.
    pub fn incomplete_totals(failures: &[String]) -> Problem {
        Problem::new(UNHEALTHY, format!("the totals need a response from every member, but {}", failures.join("; ")))
    }

    /// Returns the 503 error for a request that another member did not serve.
    pub fn member_failed(id: u64, cause: &str) -> Problem {
        Problem::new(UNHEALTHY, format!("the request to member {id} failed: {cause}"))
    }
}

impl ResponseBuilder {
    /// Builds the response to `GET /v1/samples`, `GET /v1/popular`, `GET /v1/slow` or `GET /v1/clients`.
    pub fn activity(&self, answer: &impl Serialize) -> Response {
        let body = serde_json::to_vec(answer).expect("the activity types have no maps and no failing serializers");
        self.activity_json(body.into())
    }

    /// Builds such a response from the JSON that another member has sent.
    pub fn activity_json(&self, body: Bytes) -> Response {
        self.text(Format::Json.content_type(), body)
    }
}

/// The response to `GET /v1/samples`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SamplesAnswer {
    /// The time between two samples.
    pub interval_ms: u64,
    /// The samples, oldest first.
    pub samples: Vec<Sample>,
}

/// A server's activity during one interval, and its size at the end of the interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Sample {
    /// The end of the interval, in Unix milliseconds.
    pub time_ms: u64,
    /// The number of Redis commands and of REST requests for keys.
    pub requests: u64,
    /// The number of error responses. A key that is not found is not an error.
    pub errors: u64,
    /// The number of keys read by name. Listings and exports are not counted, even if they return values.
    pub gets: u64,
    /// The number of reads that found the key.
    pub hits: u64,
    /// The number of reads of keys that did not exist.
    pub misses: u64,
    /// The number of keys written.
    pub sets: u64,
    /// The number of keys in delete requests.
    pub deletes: u64,
    /// The median latency, or `None` if no request was timed.
    pub p50_us: Option<u64>,
    /// The 99th percentile of the latency, or `None` if no request was timed.
    pub p99_us: Option<u64>,
    /// The number of keys.
    pub keys: u64,
    /// The memory that the store accounts for.
    pub memory_bytes: u64,
    /// The number of open connections.
    pub connections: u64,
}

/// The response to `GET /v1/popular`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PopularAnswer {
    /// The length of the period that the rates describe. The period ends now.
    pub window_ms: u64,
    /// The most requested keys that the client may read, hottest first.
    pub keys: Vec<PopularKey>,
}

/// A frequently requested key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PopularKey {
    /// The key.
    #[serde(flatten)]
    pub key: ReportedKey,
    /// The key's database.
    pub db: u8,
    /// The rate of reads and writes, estimated from a sample of the requests.
    pub requests_per_second: f64,
}

/// The response to `GET /v1/slow`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SlowAnswer {
    /// The duration from which a request is logged, or `None` if the slow log is off.
    pub threshold_us: Option<u64>,
    /// The logged requests, newest first.
    pub entries: Vec<SlowEntry>,
}

/// A request in the slow log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SlowEntry {
    /// A number that increases with each entry until the server restarts.
    pub id: u64,
    /// The time at which the request finished, in Unix milliseconds.
    pub time_ms: u64,
    /// The duration of the request.
    pub duration_us: u64,
    /// `resp` or `http`.
    pub protocol: String,
    /// The Redis command in lower case, or the `operationId` of the REST route.
    pub operation: String,
    /// The database of the keys.
    pub db: u8,
    /// The first keys of the request, as far as the client may read them.
    pub keys: Vec<ReportedKey>,
    /// The number of the request's keys that are not in `keys`.
    pub keys_omitted: u64,
    /// The address of the client that sent the request. It is empty unless an admin asks.
    pub client: String,
}

/// A key in a report. It is encoded as `key` if it is valid UTF-8, and as `key_b64` otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "KeyFields", try_from = "KeyFields")]
#[non_exhaustive]
pub struct ReportedKey {
    /// The key, or its first bytes if `truncated` is set.
    pub bytes: Vec<u8>,
    /// Whether the key is longer than `bytes`.
    pub truncated: bool,
}

impl ReportedKey {
    /// Creates a key.
    pub fn new(bytes: Vec<u8>, truncated: bool) -> ReportedKey {
        ReportedKey { bytes, truncated }
    }
}

#[derive(Serialize, Deserialize)]
struct KeyFields {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    truncated: bool,
}

impl From<ReportedKey> for KeyFields {
    fn from(ReportedKey { bytes, truncated }: ReportedKey) -> KeyFields {
        match String::from_utf8(bytes) {
            Ok(key) => KeyFields { key: Some(key), key_b64: None, truncated },
            Err(binary) => KeyFields { key: None, key_b64: Some(STANDARD.encode(binary.as_bytes())), truncated },
        }
    }
}

impl TryFrom<KeyFields> for ReportedKey {
    type Error = String;

    fn try_from(KeyFields { key, key_b64, truncated }: KeyFields) -> Result<ReportedKey, String> {
        let bytes = match (key, key_b64) {
            (Some(key), None) => key.into_bytes(),
            (None, Some(encoded)) => STANDARD.decode(encoded).map_err(|error| format!("invalid `key_b64`: {error}"))?,
            _ => return Err("expected exactly one of `key` and `key_b64`".to_owned()),
        };
        Ok(ReportedKey { bytes, truncated })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_text_or_base64() {
        for (bytes, truncated, json) in [
            (&b"a"[..], false, r#"{"key":"a","db":3,"requests_per_second":1.5}"#),
            (b"\xff", true, r#"{"key_b64":"/w==","truncated":true,"db":3,"requests_per_second":1.5}"#),
        ] {
            let key = PopularKey { key: ReportedKey::new(bytes.to_vec(), truncated), db: 3, requests_per_second: 1.5 };
            assert_eq!(serde_json::to_string(&key).unwrap(), json);
            assert_eq!(serde_json::from_str::<PopularKey>(json).unwrap(), key);
        }

        assert!(serde_json::from_str::<ReportedKey>("{}").is_err());
    }
}
