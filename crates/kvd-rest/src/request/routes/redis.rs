//! The routes that execute Redis commands.

use http::Method;

use super::{Route, answer};
use crate::body::Format;
use crate::code::{BAD_HEADER, UNSUPPORTED_MEDIA_TYPE};
use crate::database::DbField;
use crate::negotiate::{body_format, check_accepts};
use crate::problem::Problem;
use crate::redis::{PATH, RedisRequest, Shape, UPSTASH_ENCODING};
use crate::request::endpoint::{Body, ResponseContent, ResponseSpec, endpoint};
use crate::request::{Read, RequestKind, RouteInput};
use crate::route_path::Path;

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

    let encoding = input.headers.get(UPSTASH_ENCODING);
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

const HEADERS: &[&str] = &["X-Content-Type-Options"];

const RESULT: &[ResponseSpec] =
    &[answer(200, "The result", ResponseContent::Other(&[("application/json", "RedisResult")], HEADERS))];

const RESULTS: &[ResponseSpec] = &[answer(
    200,
    "A result or an error for each command",
    ResponseContent::Other(&[("application/json", "RedisResults")], HEADERS),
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
