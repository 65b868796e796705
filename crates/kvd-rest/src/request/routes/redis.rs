//! The routes that execute Redis commands, and those that subscribe to channels.

use http::Method;

use super::{Route, answer};
use crate::body::Format;
use crate::code::{BAD_HEADER, BAD_KEY, UNSUPPORTED_MEDIA_TYPE};
use crate::database::DbField;
use crate::headers::Header;
use crate::negotiate::{body_format, check_accepts};
use crate::path::unescape;
use crate::problem::Problem;
use crate::redis::{CHANNELS_PATH, PATH, PATTERNS_PATH, RedisRequest, Shape, Subscription};
use crate::request::endpoint::{Body, ResponseContent, ResponseSpec, endpoint};
use crate::request::{Read, RequestKind, RouteInput};
use crate::route_path::{Path, PathParam};
use crate::watch::EVENT_STREAM;

fn commands<'a>(input: &RouteInput<'a, '_>, shape: Shape) -> Read<'a> {
    let head = &input.head;
    if head.if_match.is_some() || head.if_none_match.is_some() || head.writer.is_some() {
        let detail = "Redis commands do not accept If-Match, If-None-Match or Kvd-Writer; omit the header";
        return Err(Problem::new(BAD_HEADER, detail));
    }

    if body_format(head.content_type) != Ok(Format::Json) {
        let detail = "expected application/json in UTF-8: set the Content-Type header (curl -H 'Content-Type: \
                      application/json')";
        return Err(Problem::new(UNSUPPORTED_MEDIA_TYPE, detail));
    }
    check_accepts(input.headers, Format::Json.content_type())?;

    let encoding = input.headers.get(Header::UpstashEncoding);
    if encoding.is_some_and(|encoding| encoding != "base64") {
        return Err(Problem::new(BAD_HEADER, "Upstash-Encoding must be `base64`; omit the header to receive text"));
    }
    Ok(RequestKind::Redis(RedisRequest { shape, database: input.database(), is_base64: encoding.is_some() }))
}

fn single<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    commands(input, Shape::Single)
}

fn pipeline<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    commands(input, Shape::Pipeline)
}

fn transaction<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    commands(input, Shape::Transaction)
}

fn subscription<'a>(input: &mut RouteInput<'a, '_>, is_pattern: bool) -> Read<'a> {
    let PathParam::Names(path) = input.path_param else { return Err(Problem::internal()) };
    check_accepts(input.headers, EVENT_STREAM)?;

    let mut names = Vec::new();
    for encoded in path.split('/') {
        if encoded.is_empty() || names.len() == NAMES_MAX {
            let detail =
                format!("expected 1 to {NAMES_MAX} names in the URL that are not empty; write / in a name as %2F");
            return Err(Problem::new(BAD_KEY, detail));
        }

        let name = unescape(encoded.as_bytes());
        let name = name.map_err(|why| Problem::new(BAD_KEY, format!("invalid name in the URL: {why}")))?.into_owned();
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(RequestKind::Subscribe(Subscription { names, is_pattern, is_base64: input.query.take_base64()? }))
}

fn channels<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    subscription(input, false)
}

fn patterns<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    subscription(input, true)
}

/// The most channels or patterns in one request.
const NAMES_MAX: usize = 100;

const HEADERS: &[&str] = &["X-Content-Type-Options"];

const RESULT: &[ResponseSpec] =
    &[answer(200, "The result", ResponseContent::Other(&[("application/json", "RedisResult")], HEADERS))];

const RESULTS: &[ResponseSpec] = &[answer(
    200,
    "A result or an error for each command",
    ResponseContent::Other(&[("application/json", "RedisResults")], HEADERS),
)];

const EVENTS: &[ResponseSpec] = &[answer(
    200,
    "Events",
    ResponseContent::Other(
        &[(EVENT_STREAM, "Text")],
        &["Cache-Control", "X-Accel-Buffering", "X-Content-Type-Options"],
    ),
)];

pub(super) const SINGLE: Route = Route {
    path: Path::Exact(PATH),
    endpoints: &[endpoint(Method::POST, "redis", "run a Redis command", single)
        .db(DbField::Keys)
        .with(Body::Other("application/json", "RedisCommand"))
        .without_ttl()
        .fields(&["UpstashEncoding"])
        .success_responses(RESULT, &[400, 422])],
};

pub(super) const PIPELINE: Route = Route {
    path: Path::Exact("/v1/redis/pipeline"),
    endpoints: &[endpoint(Method::POST, "redisPipeline", "run Redis commands in order", pipeline)
        .db(DbField::Keys)
        .with(Body::Other("application/json", "RedisCommands"))
        .without_ttl()
        .fields(&["UpstashEncoding"])
        .success_responses(RESULTS, &[422])],
};

pub(super) const TRANSACTION: Route = Route {
    path: Path::Exact("/v1/redis/multi-exec"),
    endpoints: &[endpoint(Method::POST, "redisMultiExec", "run Redis commands atomically", transaction)
        .db(DbField::Keys)
        .with(Body::Other("application/json", "RedisCommands"))
        .without_ttl()
        .fields(&["UpstashEncoding"])
        .success_responses(RESULTS, &[400, 422])],
};

pub(super) const SUBSCRIBE: Route = Route {
    path: Path::Names(CHANNELS_PATH),
    endpoints: &[endpoint(Method::POST, "subscribe", "stream the messages of channels", channels)
        .streamed()
        .with(Body::EmptyObject)
        .fields(&["MessageEnc"])
        .success_responses(EVENTS, &[])],
};

pub(super) const PSUBSCRIBE: Route = Route {
    path: Path::Names(PATTERNS_PATH),
    endpoints: &[endpoint(Method::POST, "psubscribe", "stream the messages of channels that match patterns", patterns)
        .streamed()
        .with(Body::EmptyObject)
        .fields(&["MessageEnc"])
        .success_responses(EVENTS, &[])],
};
