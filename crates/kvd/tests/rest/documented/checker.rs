//! Sends requests, compares each response with openapi.json, and records which of the documented responses it has seen.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use kvd_testkit::{Block, EventStream, RawConnection, RawResponse};
use serde_json::{Value, json};

use super::schema::{from_cbor, resolve, validate};
use crate::rest::support::request;

/// Headers that belong to HTTP itself, and that OpenAPI does not list.
const FRAMING: [&str; 5] = ["connection", "content-length", "content-type", "date", "transfer-encoding"];

/// The error statuses that an operation need not list, because its OpenAPI `default` response covers them.
const GENERAL: [u16; 13] = [400, 401, 403, 405, 406, 408, 413, 415, 421, 429, 501, 503, 507];

pub(super) struct Checker {
    pub(super) document: Value,
    /// The server that gets the next request.
    pub(super) address: SocketAddr,
    /// Header lines for every request, each with its newline.
    pub(super) headers: String,
    /// Whether requests encode keys in base64 and ask for CBOR where the operation offers it.
    pub(super) is_binary: bool,
    /// The pairs of operation ID and status that have been observed.
    pub(super) seen: BTreeSet<(String, u16)>,
    /// The mismatches found so far. They are collected so that one run reports all of them.
    pub(super) errors: Vec<String>,
}

impl Checker {
    /// Sends a request and checks its response. A GET is also sent as a HEAD request. `head` is the method and the
    /// target, with a newline before each header. Returns the response body if it is JSON or CBOR.
    pub(super) fn expect(&mut self, status: u16, head: &str, body: &str) -> Value {
        if let Some(rest) = head.strip_prefix("GET ")
            && !head.contains("Range:")
        {
            self.expect(status, &format!("HEAD {rest}"), body);
        }

        let (line, headers) = head.split_once('\n').unwrap_or((head, ""));
        let (method, target) = line.split_once(' ').unwrap();
        let target = if self.is_binary { in_base64(target) } else { target.to_owned() };
        let operation = self.operation(method, &target);

        let mut headers: String = self.headers.lines().chain(headers.lines()).map(|line| format!("{line}\n")).collect();
        let mut offered =
            operation["responses"].as_object().unwrap().values().filter_map(|response| response["content"].as_object());
        let cbor = offered.find_map(|content| content.keys().find(|kind| kind.contains("cbor")));
        if let Some(cbor) = cbor
            && self.is_binary
            && !headers.contains("Accept:")
        {
            headers += &format!("Accept: {cbor}\n");
        }

        let mut text = String::from_utf8(request(&format!("{method} {target}\n{headers}"), body.as_bytes())).unwrap();
        if headers.contains("Host:") {
            text = text.replacen("Host: localhost\r\n", "", 1);
        }
        if target.starts_with("/v1/export") {
            // Use HTTP/1.0, because the test client does not support chunked transfer encoding.
            text = text.replacen("HTTP/1.1", "HTTP/1.0", 1);
        }

        let mut connection = RawConnection::open(self.address);
        connection.send(text.as_bytes());
        let response = if method == "HEAD" { connection.read_head_response() } else { connection.read_response() };

        let checked = if response.status == status {
            self.check(&operation, method == "HEAD", &response)
        } else {
            Err(format!("expected {status}: {}", response.body.escape_ascii()))
        };
        checked.unwrap_or_else(|error| {
            self.errors.push(format!("{method} {target:.80} {headers:.80?} -> {}: {error}", response.status));
            Value::Null
        })
    }

    /// Opens a watch and checks its status and headers.
    pub(super) fn watch(&mut self, target: &str) -> EventStream {
        let stream = EventStream::open(self.address, target, &self.headers);
        let operation = self.operation("GET", target);
        self.check_head(&operation, stream.head()).unwrap();
        stream
    }

    /// Subscribes, checks the status and the headers, and returns the open connection.
    pub(super) fn subscribe(&mut self, target: &str) -> RawConnection {
        let mut connection = RawConnection::open(self.address);
        connection.send(&request(&format!("POST {target}"), b""));
        let operation = self.operation("POST", target);
        self.check_head(&operation, &connection.read_head_response()).unwrap();
        connection
    }

    /// Validates one server-sent event of a watch against the schema.
    pub(super) fn check_event(&mut self, Block { ids, event, data, .. }: Block) {
        let fields = [("id", ids), ("event", event), ("data", data)];
        let event = Value::Object(
            fields.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?.into()))).collect(),
        );
        let schema =
            &self.document["paths"]["/v1/watch"]["get"]["responses"]["200"]["content"]["text/event-stream"]["schema"];
        self.errors.extend(validate(&self.document, schema, &event).err());
    }

    fn operation(&self, method: &str, target: &str) -> Value {
        let segments: Vec<_> = target.split('?').next().unwrap().split('/').collect();
        let fits = |template: &str| {
            template.split('/').count() == segments.len()
                && template.split('/').zip(&segments).all(|(part, segment)| part == *segment || part.starts_with('{'))
        };
        let (_, path) =
            self.document["paths"].as_object().unwrap().iter().find(|(template, _)| fits(template)).unwrap();
        path[method.to_lowercase()].clone()
    }

    /// Checks a response's status and headers, and returns the OpenAPI `content` definition for that response.
    fn check_head(&mut self, operation: &Value, response: &RawResponse) -> Result<Value, String> {
        self.seen.insert((operation["operationId"].as_str().unwrap().to_owned(), response.status));

        let general = if GENERAL.contains(&response.status) { operation["responses"].get("default") } else { None };
        let documented = operation["responses"].get(response.status.to_string()).or(general);
        let documented = resolve(&self.document, documented.ok_or("the status is not documented")?);

        let headers = documented["headers"].as_object().cloned().unwrap_or_default();
        for (name, _) in &response.headers {
            if !headers.keys().map(String::as_str).chain(FRAMING).any(|allowed| allowed.eq_ignore_ascii_case(name)) {
                return Err(format!("the header {name} is not documented"));
            }
        }

        for (name, header) in &headers {
            let header = resolve(&self.document, header);
            let value = match response.header(name) {
                Some(text) if header["schema"]["type"] == "integer" => json!(text.parse::<u64>().unwrap()),
                Some(text) => json!(text),
                None if header["required"] == true => return Err(format!("the header {name} is missing")),
                None => continue,
            };
            validate(&self.document, &header["schema"], &value).map_err(|error| format!("{name}: {error}"))?;
        }
        Ok(documented["content"].clone())
    }

    fn check(&mut self, operation: &Value, is_head: bool, response: &RawResponse) -> Result<Value, String> {
        let content = self.check_head(operation, response)?;
        let kind = response.header("content-type").map(|kind| kind.split(';').next().unwrap());
        let kind = match (kind, content.is_object()) {
            (_, true) if is_head => return Err("a response to HEAD is documented with a body".to_owned()),
            (_, false) if is_head => return Ok(Value::Null),
            (None, false) if response.body.is_empty() => return Ok(Value::Null),
            // openapi.json has no schema for this optional body, and describes it only in prose.
            (_, false) if response.status == 201 && response.header("preference-applied").is_some() => {
                return Ok(Value::Null);
            }
            (_, false) => return Err("the body is not documented".to_owned()),
            (None, true) => return Err("the documented body is missing".to_owned()),
            (Some(kind), true) => kind,
        };
        // A value is documented as plain bytes, and has the content type that it was stored with.
        if content.get("application/octet-stream").is_some() {
            return Ok(Value::Null);
        }

        let schema = &content.get(kind).ok_or(format!("{kind} is not documented"))?["schema"];
        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        let record = &self.document["components"]["schemas"]["ExportRecord"];
        let (schema, mut values) = match kind {
            "application/json" | "application/problem+json" => (schema, vec![parse(response.text())]),
            "application/cbor" => (schema, from_cbor(&response.body)),
            "application/x-ndjson" => (record, response.text().lines().map(parse).collect()),
            "application/cbor-seq" => (record, from_cbor(&response.body)),
            _ => (schema, vec![response.text().into()]),
        };

        values.iter().try_for_each(|value| validate(&self.document, schema, value))?;
        values.pop().ok_or_else(|| "the body is empty".to_owned())
    }
}

impl Drop for Checker {
    /// Reports the collected mismatches, even if one of them has caused a later step to panic.
    #[expect(clippy::print_stderr, reason = "the test harness captures it")]
    fn drop(&mut self) {
        for error in &self.errors {
            eprintln!("{error}");
        }
    }
}

/// Rewrites a request target that contains a key to the base64 variant of its route.
fn in_base64(target: &str) -> String {
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    match path.split('/').collect::<Vec<_>>()[..] {
        ["", "v1", route, key] if !matches!(route, "admin" | "redis" | "stats" | "tx") => {
            format!("/v1/{}64/{}{query}", route.replace("keys", "k"), BASE64_URL_SAFE_NO_PAD.encode(key))
        }
        _ => target.to_owned(),
    }
}
