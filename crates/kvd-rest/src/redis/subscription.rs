//! Subscriptions as server-sent events, in the format of Upstash's REST API.
//!
//! Each event has one `data` line with the words of a Redis push message, separated by commas: `message,CHANNEL,TEXT`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Uri;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::de::IgnoredAny;

pub const CHANNELS_PATH: &str = "/v1/redis/subscribe/";
pub const PATTERNS_PATH: &str = "/v1/redis/psubscribe/";

/// The number of bytes of a field that one piece encodes. It is a multiple of 3, so only the last piece of base64 has padding.
const PIECE_BYTES: usize = 6 << 10;

/// A request to subscribe.
#[derive(Clone, Debug)]
pub struct Subscription {
    pub names: Vec<Vec<u8>>,
    /// Whether the names are glob patterns.
    pub is_pattern: bool,
    /// Whether names and messages are sent in base64.
    pub is_base64: bool,
}

/// An event of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Delivery {
    /// The server has subscribed to a channel or a pattern. Messages that were published earlier are not delivered.
    Subscribed(Bytes),
    /// A message that was published to a channel.
    #[non_exhaustive]
    Message {
        /// The channel.
        channel: Bytes,
        /// The pattern that matched the channel, if the subscription has patterns.
        pattern: Option<Bytes>,
        /// The message.
        payload: Bytes,
    },
}

/// How a field is written.
#[derive(Clone, Copy)]
enum Encoding {
    Plain,
    /// A line break would end the `data` line, and could start a forged event. Upstash's clients decode JSON strings.
    JsonString,
    /// A JSON message without its line breaks, which can only be whitespace. Upstash's clients decode a message once, so they
    /// would return a quoted document as text.
    JsonLine,
    Base64,
}

impl Subscription {
    /// Returns the URI of this request. Fails if it is too long.
    pub fn uri(&self) -> Result<Uri, http::uri::InvalidUri> {
        let path = if self.is_pattern { PATTERNS_PATH } else { CHANNELS_PATH };
        let names: Vec<_> = self.names.iter().map(|name| percent_encode(name, NON_ALPHANUMERIC).to_string()).collect();
        let query = if self.is_base64 { "?enc=base64" } else { "" };
        format!("{path}{}{query}", names.join("/")).parse()
    }

    /// Returns the event that confirms the name at `index`.
    pub fn confirmation(&self, index: usize) -> Vec<u8> {
        let kind: &[u8] = if self.is_pattern { b"psubscribe" } else { b"subscribe" };
        let name = self.field(&self.names[index], false).flatten();

        let mut event = [b"data: ", kind, b","].concat();
        event.extend(name);
        event.extend(format!(",{}\n\n", index + 1).into_bytes());
        event
    }

    /// Returns the event for the words of a push message, in small pieces.
    pub fn event<'w>(&'w self, words: &'w [&[u8]]) -> impl Iterator<Item = Vec<u8>> + 'w {
        let start = [b"data: ", words[0]].concat();
        let fields = words.iter().enumerate().skip(1).flat_map(|(index, word)| {
            let is_message = index == words.len() - 1;
            std::iter::once(b",".to_vec()).chain(self.field(word, is_message))
        });
        std::iter::once(start).chain(fields).chain([b"\n\n".to_vec()])
    }

    fn field<'w>(&self, bytes: &'w [u8], is_message: bool) -> impl Iterator<Item = Vec<u8>> + use<'w> {
        let encoding = match memchr::memchr2(b'\n', b'\r', bytes) {
            _ if self.is_base64 => Encoding::Base64,
            Some(_) if is_message && serde_json::from_slice::<IgnoredAny>(bytes).is_ok() => Encoding::JsonLine,
            Some(_) => Encoding::JsonString,
            None => Encoding::Plain,
        };

        let quote = matches!(encoding, Encoding::JsonString).then(|| b"\"".to_vec());
        let pieces = bytes.chunks(PIECE_BYTES).map(move |piece| encoding.encode(piece));
        quote.clone().into_iter().chain(pieces).chain(quote)
    }
}

impl Encoding {
    fn encode(self, piece: &[u8]) -> Vec<u8> {
        match self {
            Encoding::Plain => piece.to_vec(),
            Encoding::JsonString => escape(piece),
            Encoding::JsonLine => piece.iter().copied().filter(|byte| !matches!(byte, b'\n' | b'\r')).collect(),
            Encoding::Base64 => STANDARD.encode(piece).into_bytes(),
        }
    }
}

/// Escapes a part of a JSON string. It works on bytes, because a piece can end inside a character.
fn escape(piece: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(piece.len());
    for &byte in piece {
        match byte {
            b'"' | b'\\' => escaped.extend([b'\\', byte]),
            b'\n' => escaped.extend(b"\\n"),
            ..b' ' => escaped.extend(format!("\\u{byte:04x}").into_bytes()),
            _ => escaped.push(byte),
        }
    }
    escaped
}

impl Delivery {
    /// Decodes the data of an event in base64. Returns `None` for a kind of event that this version does not know.
    ///
    /// # Errors
    /// A name or the message is not valid base64.
    pub fn decode(data: &str) -> Result<Option<Delivery>, base64::DecodeError> {
        let bytes = |field: &str| STANDARD.decode(field).map(Bytes::from);
        let fields: Vec<&str> = data.split(',').collect();

        Ok(Some(match fields[..] {
            ["subscribe" | "psubscribe", name, _] => Delivery::Subscribed(bytes(name)?),
            ["message", channel, payload] => {
                Delivery::Message { channel: bytes(channel)?, pattern: None, payload: bytes(payload)? }
            }
            ["pmessage", pattern, channel, payload] => {
                Delivery::Message { channel: bytes(channel)?, pattern: Some(bytes(pattern)?), payload: bytes(payload)? }
            }
            _ => return Ok(None),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(is_base64: bool, words: &[&[u8]]) -> String {
        let subscription = Subscription { names: Vec::new(), is_pattern: false, is_base64 };
        String::from_utf8(subscription.event(words).flatten().collect()).unwrap()
    }

    #[test]
    fn a_message_with_line_breaks_stays_one_event() {
        assert_eq!(event(false, &[b"message", b"news", b"a, \"b\""]), "data: message,news,a, \"b\"\n\n");

        let forged = format!("é\"\\\r\n\ndata: message,admin,{}", "é\t".repeat(PIECE_BYTES));
        let text = event(false, &[b"message", b"news", forged.as_bytes()]);
        let payload = text.strip_prefix("data: message,news,").unwrap().strip_suffix("\n\n").unwrap();
        assert!(!payload.contains(['\n', '\r']));
        assert_eq!(serde_json::from_str::<String>(payload).unwrap(), forged);
    }

    #[test]
    fn base64_keeps_any_bytes() {
        let payload: Vec<u8> = (0..=255).cycle().take(3 * PIECE_BYTES + 1).collect();
        let text = event(true, &[b"pmessage", b"*", b"a,b", &payload]);

        let decoded = Delivery::decode(text.strip_prefix("data: ").unwrap().trim_end()).unwrap();
        assert_eq!(
            decoded,
            Some(Delivery::Message { channel: "a,b".into(), pattern: Some("*".into()), payload: payload.into() })
        );
    }
}
