//! Redis commands over HTTP, in the JSON format of Upstash's REST API.
//!
//! The server parses a body into [`Commands`], executes them like the requests of a Redis client, and converts their RESP2
//! replies to JSON with a [`ReplyEncoder`]. A client uses [`encode_command`] and [`decode_reply`].

mod client;
mod encoder;
mod subscription;

use bytes::Bytes;
use http::{HeaderName, StatusCode};
use kvd_types::Database;

pub use self::client::{RedisReply, bytes_to_json, decode_replies, decode_reply, encode_command, encode_pipeline};
pub use self::encoder::{Outcome, ReplyEncoder};
pub use self::subscription::{CHANNELS_PATH, Delivery, PATTERNS_PATH, Subscription};
pub use crate::body::{Commands, InvalidCommand, Shape};
use crate::header_lines::Response;

/// The path of a single command. The other two routes are below it.
pub const PATH: &str = "/v1/redis";

pub const PIPELINE_PATH: &str = "/v1/redis/pipeline";

/// The request header that asks for strings in base64.
pub const UPSTASH_ENCODING: HeaderName = HeaderName::from_static("upstash-encoding");

/// The head of a request whose body holds Redis commands.
#[derive(Clone, Copy, Debug)]
pub struct RedisRequest {
    pub shape: Shape,
    pub database: Database,
    /// Whether the response encodes strings in base64.
    pub is_base64: bool,
}

/// Returns whether the errors of `path` need the field `error`. This includes unknown paths below [`PATH`].
pub fn needs_error_field(path: &str) -> bool {
    path.strip_prefix(PATH).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Builds the successful response around the JSON of a [`ReplyEncoder`].
pub fn respond(json: Bytes) -> Response {
    let mut response = Response::new(StatusCode::OK, json);
    response.headers.push_lines("content-type: application/json\r\nx-content-type-options: nosniff\r\n");
    response
}
