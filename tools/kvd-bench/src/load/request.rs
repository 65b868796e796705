//! Encodes GET and SET pipelines for each protocol. A pipeline is encoded once as a template, and its key digits are
//! filled in before each send.

use std::iter::repeat_n;

use clap::ValueEnum;

use super::response::{ExpectedResponse, Rest};
use crate::keys::KEY_BYTES;

/// Number of decimal digits in a key index. The digits form the suffix of each key, and the prefix of each value that
/// is long enough to hold them.
pub(crate) const DIGITS: usize = 10;
/// The part of a key that precedes its digits. Together, they have [`KEY_BYTES`] bytes.
pub(crate) const KEY_PREFIX: &str = "key:00";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Protocol {
    /// kvd's REST API, with JSON batches
    Http,
    /// The Redis protocol
    Resp,
    /// memcached's text protocol
    Memcached,
}

/// The parameters of a workload's requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestFormat {
    pub(crate) protocol: Protocol,
    /// Percentage of requests that are sets. The rest are gets.
    pub(crate) set_percent: u32,
    /// Number of keys per request, or `None` for single-key requests.
    pub(crate) batch: Option<usize>,
    /// Number of requests per pipeline.
    pub(crate) depth: usize,
    pub(crate) value_bytes: usize,
}

/// A placeholder for a key: a position in the key sequence, and an offset to add to the index found there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KeySlot {
    pub(super) draw: usize,
    /// An offset that is added to the key index, so that the keys of one atomic multi-key write are distinct.
    pub(super) offset: u32,
}

/// A template for requests that are sent in one write.
#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) bytes: Vec<u8>,
    /// Byte offsets at which key digits are filled in.
    pub(super) fields: Vec<(usize, KeySlot)>,
    /// For each request, whether it is a set, and its first key.
    pub(super) requests: Vec<(bool, KeySlot)>,
    /// Number of entries of the key sequence that the pipeline consumes.
    pub(super) draws: usize,
}

impl RequestFormat {
    /// Returns the shortest cycle of pipelines that has exactly the requested percentage of sets.
    pub(super) fn pipelines(&self) -> Vec<Pipeline> {
        let mut due = 0;
        let mut pipelines = Vec::new();
        loop {
            let mut pipeline = Pipeline::default();
            for _ in 0..self.depth {
                due += self.set_percent;
                let is_set = due >= 100;
                due -= if is_set { 100 } else { 0 };
                self.request(is_set, &mut pipeline);
            }
            pipelines.push(pipeline);
            if due == 0 {
                return pipelines;
            }
        }
    }

    fn request(&self, is_set: bool, out: &mut Pipeline) {
        let first = out.draws;
        let slot = |nth: usize| {
            if is_set { KeySlot { draw: first, offset: nth as u32 } } else { KeySlot { draw: first + nth, offset: 0 } }
        };
        let slots: Vec<KeySlot> = (0..self.batch.unwrap_or(1)).map(slot).collect();
        out.draws += if is_set { 1 } else { slots.len() };
        out.requests.push((is_set, slots[0]));

        match self.protocol {
            Protocol::Http => self.http(is_set, &slots, out),
            Protocol::Resp => self.resp(is_set, &slots, out),
            Protocol::Memcached => self.memcached(is_set, &slots, out),
        }
    }

    fn http(&self, is_set: bool, slots: &[KeySlot], out: &mut Pipeline) {
        if self.batch.is_none() {
            out.text(if is_set { "PUT /v1/keys/" } else { "GET /v1/keys/" });
            out.key(slots[0]);
            out.text(" HTTP/1.1\r\nHost: localhost\r\n");
            if is_set {
                out.text(&format!("Content-Length: {}\r\n\r\n", self.value_bytes));
                self.value(slots[0], out);
            } else {
                out.text("\r\n");
            }
            return;
        }

        let mut body = Pipeline::default();
        self.json(is_set, slots, &mut body);

        out.text(if is_set { "POST /v1/mset" } else { "POST /v1/mget" });
        out.text(" HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nAccept: application/json\r\n");
        out.text(&format!("Content-Length: {}\r\n\r\n", body.bytes.len()));
        let begin = out.bytes.len();
        out.bytes.append(&mut body.bytes);
        out.fields.extend(body.fields.into_iter().map(|(at, slot)| (begin + at, slot)));
    }

    /// Encodes a JSON batch. `require_all` turns a missing key into an error, so the response body need not be parsed.
    fn json(&self, is_set: bool, slots: &[KeySlot], out: &mut Pipeline) {
        out.text(if is_set { "{\"items\":[" } else { "{\"require_all\":true,\"keys\":[" });
        for (nth, slot) in slots.iter().enumerate() {
            out.text(if nth > 0 { "," } else { "" });
            out.text(if is_set { "{\"key\":\"" } else { "\"" });
            out.key(*slot);
            if is_set {
                out.text("\",\"value\":\"");
                self.value(*slot, out);
                out.text("\"}");
            } else {
                out.text("\"");
            }
        }
        out.text("]}");
    }

    fn resp(&self, is_set: bool, slots: &[KeySlot], out: &mut Pipeline) {
        let command = match (is_set, self.batch) {
            (false, None) => "GET",
            (false, Some(_)) => "MGET",
            (true, None) => "SET",
            (true, Some(_)) => "MSET",
        };
        let words = 1 + slots.len() * if is_set { 2 } else { 1 };

        out.text(&format!("*{words}\r\n${}\r\n{command}\r\n", command.len()));
        for slot in slots {
            out.text(&format!("${KEY_BYTES}\r\n"));
            out.key(*slot);
            if is_set {
                out.text(&format!("\r\n${}\r\n", self.value_bytes));
                self.value(*slot, out);
            }
            out.text("\r\n");
        }
    }

    /// Encodes a memcached request. The protocol has no multi-key set, so a batch becomes one set per key.
    fn memcached(&self, is_set: bool, slots: &[KeySlot], out: &mut Pipeline) {
        if !is_set {
            out.text("get");
        }
        for slot in slots {
            out.text(if is_set { "set " } else { " " });
            out.key(*slot);
            if is_set {
                out.text(&format!(" 0 0 {}\r\n", self.value_bytes));
                self.value(*slot, out);
                out.text("\r\n");
            }
        }
        if !is_set {
            out.text("\r\n");
        }
    }

    /// Appends a value that starts with its key's digits, so that responses can be verified.
    fn value(&self, slot: KeySlot, out: &mut Pipeline) {
        let rest = self.value_bytes.checked_sub(DIGITS);
        if rest.is_some() {
            out.digits(slot);
        }
        out.bytes.extend(repeat_n(b'v', rest.unwrap_or(self.value_bytes)));
    }

    /// Returns the expected response to a set or a get.
    pub(super) fn expected_response(&self, is_set: bool) -> ExpectedResponse {
        let keys = self.batch.unwrap_or(1);
        let value_bytes = self.value_bytes;
        let digits_at = (value_bytes >= DIGITS && !is_set).then_some(0);

        let (start, rest, value_at) = match (self.protocol, is_set) {
            (Protocol::Http, _) if self.batch.is_some() => ("HTTP/1.1 200".into(), Rest::Body(None), None),
            (Protocol::Http, true) => ("HTTP/1.1 20".into(), Rest::Body(Some(0)), None),
            (Protocol::Http, false) => ("HTTP/1.1 200".into(), Rest::Body(Some(value_bytes)), digits_at),
            (Protocol::Resp, true) => ("+OK\r\n".into(), Rest::Bytes(0), None),
            (Protocol::Resp, false) => {
                let each = format!("${value_bytes}\r\n");
                let start = self.batch.map_or(String::new(), |keys| format!("*{keys}\r\n")) + &each;
                (start.into_bytes(), Rest::Bytes(keys * (each.len() + value_bytes + 2) - each.len()), digits_at)
            }
            (Protocol::Memcached, true) => {
                let stored = "STORED\r\n";
                (stored.into(), Rest::Bytes((keys - 1) * stored.len()), None)
            }
            (Protocol::Memcached, false) => {
                let start = format!("VALUE {KEY_PREFIX}").into_bytes();
                let sizes = format!(" 0 {value_bytes}\r\n").len();
                let each = start.len() + DIGITS + sizes + value_bytes + 2;
                let rest = keys * each - start.len() + "END\r\n".len();
                (start, Rest::Bytes(rest), digits_at.map(|_| DIGITS + sizes))
            }
        };
        ExpectedResponse { start, rest, value_at }
    }
}

impl Pipeline {
    fn text(&mut self, text: &str) {
        self.bytes.extend_from_slice(text.as_bytes());
    }

    fn key(&mut self, slot: KeySlot) {
        self.text(KEY_PREFIX);
        self.digits(slot);
    }

    fn digits(&mut self, slot: KeySlot) {
        self.fields.push((self.bytes.len(), slot));
        self.bytes.extend([b'0'; DIGITS]);
    }

    /// Fills in the key digits, using `index` to resolve each placeholder.
    pub(super) fn fill_keys(&mut self, index: impl Fn(KeySlot) -> u32) {
        let mut last = None;
        for &(at, slot) in &self.fields {
            let digits = match last {
                Some((last_slot, digits)) if last_slot == slot => digits,
                _ => digits(index(slot)),
            };
            last = Some((slot, digits));
            self.bytes[at..at + DIGITS].copy_from_slice(&digits);
        }
    }
}

#[inline]
pub(crate) fn digits(mut index: u32) -> [u8; DIGITS] {
    let mut digits = [b'0'; DIGITS];
    // Convert two digits per step to shorten the chain of divisions, which dominates the client's user time.
    for pair in digits.rchunks_exact_mut(2) {
        if index == 0 {
            break;
        }
        let two = (index % 100) as u8;
        pair[0] += two / 10;
        pair[1] += two % 10;
        index /= 100;
    }
    digits
}
