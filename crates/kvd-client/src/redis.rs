//! Runs Redis commands through `/v1/redis`.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Uri};
use kvd_rest::body::Format;
use kvd_rest::redis::{
    PATH, PIPELINE_PATH, RedisReply, UPSTASH_ENCODING, decode_replies, decode_reply, encode_command, encode_pipeline,
};

use crate::answer::{self, ResponseError};
use crate::exchange::{Incoming, Outgoing};
use crate::{Client, Error, request};

impl Client {
    /// Runs a Redis command. `command` is its name, followed by its arguments, which can be any bytes.
    ///
    /// Commands that need a connection, such as MULTI and SUBSCRIBE, fail, and blocking commands return at once. Every command
    /// counts as a write for [`Error::outcome_is_unknown`].
    ///
    /// ```no_run
    /// use kvd_client::RedisReply;
    ///
    /// # async fn example(client: kvd_client::Client) -> Result<(), kvd_client::Error> {
    /// let added = client.redis(&["PFADD", "readers", "ada"]).await?;
    /// assert_eq!(added, RedisReply::Integer(1));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with the code `command-failed` if the command returns an error. The problem's detail is that
    /// error, such as `WRONGTYPE ...`. Inside an interactive transaction, the call fails with the code `bad-header`.
    pub async fn redis<A: AsRef<[u8]>>(&self, command: &[A]) -> Result<RedisReply, Error> {
        let arguments: Vec<&[u8]> = command.iter().map(A::as_ref).collect();
        self.call(outgoing(PATH, encode_command(&arguments)), reply).await
    }

    /// Runs several Redis commands in one request, and returns their replies. The pipeline is not atomic, and a command that
    /// fails has the reply [`RedisReply::Error`]. Otherwise it works like [`Client::redis`].
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if there are more commands than the server's `limits.batch_items_max`.
    pub async fn redis_pipeline<A: AsRef<[u8]>>(&self, commands: &[&[A]]) -> Result<Vec<RedisReply>, Error> {
        self.call(outgoing(PIPELINE_PATH, encode_pipeline(commands)), replies).await
    }
}

fn outgoing(path: &'static str, body: Vec<u8>) -> Outgoing {
    let mut request = request::bodiless(Method::POST, Uri::from_static(path));
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(Format::Json.content_type()));
    request.headers_mut().insert(UPSTASH_ENCODING, HeaderValue::from_static("base64"));
    *request.body_mut() = Bytes::from(body);
    Outgoing { request, is_write: true }
}

fn replies(response: Incoming) -> Result<Vec<RedisReply>, ResponseError> {
    decode_replies(&answer::successful(response)?.body).map_err(ResponseError::NotUnderstood)
}

fn reply(response: Incoming) -> Result<RedisReply, ResponseError> {
    decode_reply(&answer::successful(response)?.body).map_err(ResponseError::NotUnderstood)
}
