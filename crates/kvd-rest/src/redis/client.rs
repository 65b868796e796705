//! The client's side of `/v1/redis`: it encodes one command, and decodes the reply.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};

/// The reply to a Redis command. It has the shapes of RESP2, so a hash is a flat array and a score is a string.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RedisReply {
    /// A missing value.
    Null,
    /// An integer.
    Integer(i64),
    /// A string, or a status such as `OK`.
    Bytes(Bytes),
    /// An array of replies.
    Array(Vec<RedisReply>),
    /// An error inside an array, which a script can return.
    Error(String),
}

/// Encodes the body of a request for one command.
pub fn encode_command(arguments: &[&[u8]]) -> Vec<u8> {
    arguments.iter().copied().map(bytes_to_json).collect::<Value>().to_string().into_bytes()
}

/// Encodes the body of a request for a pipeline.
pub fn encode_pipeline<A: AsRef<[u8]>>(commands: &[&[A]]) -> Vec<u8> {
    let encode = |command: &&[A]| command.iter().map(|argument| bytes_to_json(argument.as_ref())).collect::<Value>();
    commands.iter().map(encode).collect::<Value>().to_string().into_bytes()
}

/// Returns a string, or `{"base64":"..."}` if the bytes are not valid UTF-8.
pub fn bytes_to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({"base64": STANDARD.encode(bytes)}),
    }
}

/// Decodes the response to one command, whose strings are in base64. The error describes what is invalid.
pub fn decode_reply(body: &[u8]) -> Result<RedisReply, String> {
    let response: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    from_json(response.get("result").ok_or("expected the field `result`")?)
}

/// Works like [`decode_reply`], for the response to a pipeline.
pub fn decode_replies(body: &[u8]) -> Result<Vec<RedisReply>, String> {
    let responses: Vec<Value> = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    responses.iter().map(|response| from_json(response.get("result").unwrap_or(response))).collect()
}

fn from_json(value: &Value) -> Result<RedisReply, String> {
    if let Some(integer) = value.as_i64() {
        return Ok(RedisReply::Integer(integer));
    }
    if let Some(message) = value["error"].as_str() {
        return Ok(RedisReply::Error(message.to_owned()));
    }

    match value {
        Value::Null => Ok(RedisReply::Null),
        Value::String(text) if text == "OK" => Ok(RedisReply::Bytes(Bytes::from_static(b"OK"))),
        Value::String(text) => match STANDARD.decode(text) {
            Ok(bytes) => Ok(RedisReply::Bytes(bytes.into())),
            Err(error) => Err(format!("expected a string in base64: {error}")),
        },
        Value::Array(items) => items.iter().map(from_json).collect::<Result<_, _>>().map(RedisReply::Array),
        _ => Err("expected null, an integer, a string, an array or an error".to_owned()),
    }
}
