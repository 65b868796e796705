//! The routes that read and change members, and those that copy and rename a key of any type.

use http::Method;
use kvd_types::{Command, Condition, Key, LIST_ITEMS_DEFAULT, LIST_ITEMS_MAX, Transfer};

use super::{Route, answer};
use crate::body::Format;
use crate::code::{BAD_CURSOR, BAD_HEADER, BAD_QUERY};
use crate::collections::page::PageQuery;
use crate::collections::{End, MemberRequest};
use crate::member_writes::{ChangeVerb, PendingChange, pop_command};
use crate::problem::Problem;
use crate::query::{Query, digits};
use crate::queue::{self, Acknowledgement, ListPop};
use crate::request::endpoint::{Body, ResponseContent, ResponseSpec, endpoint};
use crate::request::{Read, RequestKind, RouteInput};
use crate::route_path::Path;
use crate::single_key;

/// Cursors are below 2^53, so that JavaScript reads them exactly.
const CURSOR_END: u64 = 1 << 53;

fn members<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    input.response_builder.base64 = input.query.take_base64()?;

    let cursor = input.query.take("cursor").map_or(Some(0), |text| digits(&text)).filter(|cursor| *cursor < CURSOR_END);
    let cursor = cursor
        .ok_or_else(|| Problem::new(BAD_CURSOR, "`cursor` must be the number that the previous page returned"))?;
    let limit = take_count(&mut input.query, "limit", LIST_ITEMS_DEFAULT)?;
    let name = input.query.take_key("name", "name_b64")?.map(|name| name.as_bytes().to_vec());
    if name.is_some() && cursor != 0 {
        return Err(Problem::new(BAD_QUERY, "`name` and `cursor` cannot be used together"));
    }

    let is_reversed = match input.query.take("reverse").as_deref() {
        None | Some(b"false") => false,
        Some(b"true") => true,
        Some(_) => return Err(Problem::new(BAD_QUERY, "`reverse` must be `true` or `false`")),
    };
    let scores = match (take_score(&mut input.query, "min_score")?, take_score(&mut input.query, "max_score")?) {
        (None, None) => None,
        (min, max) => Some(min.unwrap_or(f64::NEG_INFINITY)..=max.unwrap_or(f64::INFINITY)),
    };

    let query = PageQuery { cursor, limit, name, is_reversed, scores };
    input.response_builder.members = Some(Box::new(MemberRequest::Page(query)));
    crate::request::get(input)
}

fn add<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let end = take_end(&mut input.query)?;
    change(input, ChangeVerb::Add(end))
}

fn remove<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    match input.query.take("once").as_deref() {
        None => change(input, ChangeVerb::Remove),
        Some(b"true") => acknowledge(input),
        Some(_) => Err(Problem::new(BAD_QUERY, "`once` must be `true`")),
    }
}

fn acknowledge<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let format = input.message_format()?;
    let key = input.key()?.into_owned();
    let condition = input.condition()?;
    input.response_builder.members = Some(Box::new(MemberRequest::Change));
    Ok(RequestKind::Acknowledge(Acknowledgement { key, condition, format }))
}

fn increment<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    change(input, ChangeVerb::Increment)
}

fn change<'a>(input: &mut RouteInput<'a, '_>, verb: ChangeVerb) -> Read<'a> {
    let format = input.message_format()?;
    let key = input.key()?.into_owned();
    let condition = input.condition()?;
    let ttl = match verb {
        ChangeVerb::Add(_) | ChangeVerb::Increment => single_key::ttl(input.head.ttl, &mut input.query)?,
        ChangeVerb::Remove => None,
    };

    input.response_builder.members = Some(Box::new(MemberRequest::Change));
    Ok(RequestKind::ChangeMembers(PendingChange { key, condition, ttl, format, verb }))
}

fn pop<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    input.response_builder.base64 = input.query.take_base64()?;
    input.response_builder.members = Some(Box::new(MemberRequest::Change));

    let count = take_count(&mut input.query, "count", 1)?;
    let end = take_end(&mut input.query)?.unwrap_or(End::Front);
    let key = input.key()?;
    let condition = input.condition()?;
    let destination = take_destination(&mut input.query, &key)?;
    let wait = queue::take_wait(&mut input.query)?;
    if wait.is_none() && destination.is_none() {
        return Ok(RequestKind::Run(pop_command(key, count, end, condition)));
    }

    if wait.is_some() && input.head.transaction.is_some() {
        return Err(Problem::new(BAD_QUERY, "`wait` cannot be used in a transaction; omit either `wait` or Kvd-Tx"));
    }
    if wait.is_some() && condition != Condition::Always {
        return Err(Problem::new(BAD_HEADER, "a pop with `wait` does not accept If-Match or If-None-Match"));
    }
    Ok(RequestKind::ListPop(Box::new(ListPop { key: key.into_owned(), count, end, destination, wait, condition })))
}

/// Parses the list to which a pop from `source` moves its elements, and the end that receives them.
fn take_destination(query: &mut Query<'_>, source: &Key<'_>) -> Result<Option<(Key<'static>, End)>, Problem> {
    let destination = query.take_key("to", "to_b64")?.map(|key| key.in_database(source.database()).into_owned());
    match (destination, take_named_end(query, "to_end")?) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(Problem::new(BAD_QUERY, "`to_end` needs a destination in `to` or `to_b64`")),
        (Some(key), _) if key == *source => {
            Err(Problem::new(BAD_QUERY, "`to` or `to_b64` must name a destination other than the source key"))
        }
        (Some(key), end) => Ok(Some((key, end.unwrap_or(End::Back)))),
    }
}

fn copy<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    transfer(input, true)
}

fn rename<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    transfer(input, false)
}

fn transfer<'a>(input: &mut RouteInput<'a, '_>, keep: bool) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    if input.head.if_match.is_some() || input.head.if_none_match.is_some() {
        return Err(Problem::new(BAD_HEADER, "copy and rename do not accept If-Match or If-None-Match"));
    }

    let from = input.key()?;
    let to = input.query.take_key("to", "to_b64")?;
    let to = to.map(|to| to.in_database(from.database())).filter(|to| *to != from);
    let to = to
        .ok_or_else(|| Problem::new(BAD_QUERY, "`to` or `to_b64` must name a destination other than the source key"))?;

    let replace = match input.query.take("replace").as_deref() {
        None => false,
        Some(b"true") => true,
        Some(_) => return Err(Problem::new(BAD_QUERY, "`replace` must be `true`")),
    };
    Ok(RequestKind::Run(Command::Transfer(Transfer { from, to, replace, keep })))
}

fn take_count(query: &mut Query<'_>, name: &str, default: usize) -> Result<usize, Problem> {
    let count = query.take(name).map_or(Some(default), |text| digits(&text));
    let count = count.filter(|count| (1..=LIST_ITEMS_MAX).contains(count));
    count.ok_or_else(|| Problem::new(BAD_QUERY, format!("`{name}` must be a number from 1 to {LIST_ITEMS_MAX}")))
}

fn take_score(query: &mut Query<'_>, name: &str) -> Result<Option<f64>, Problem> {
    let Some(text) = query.take(name) else { return Ok(None) };
    let score = str::from_utf8(&text).ok().and_then(|text| text.parse::<f64>().ok()).filter(|score| !score.is_nan());
    score.map(Some).ok_or_else(|| Problem::new(BAD_QUERY, format!("`{name}` must be a number, `inf` or `-inf`")))
}

fn take_end(query: &mut Query<'_>) -> Result<Option<End>, Problem> {
    take_named_end(query, "end")
}

fn take_named_end(query: &mut Query<'_>, field: &str) -> Result<Option<End>, Problem> {
    let Some(name) = query.take(field) else { return Ok(None) };
    let end = [End::Front, End::Back].into_iter().find(|end| *end.name().as_bytes() == *name);
    end.map(Some).ok_or_else(|| Problem::new(BAD_QUERY, format!("`{field}` must be `front` or `back`")))
}

const CHANGED: &[ResponseSpec] = &[answer(200, "Done", ResponseContent::Message("MembersChanged", &["ETag"]))];
const TRANSFERRED: &[ResponseSpec] = &[answer(200, "Done", ResponseContent::Message("Written", &["ETag"]))];

pub(super) const MEMBERS: Route = Route {
    path: Path::Key("/v1/members/", "/v1/members64/"),
    endpoints: &[endpoint(Method::GET, "members", "get a page of a collection's members", members)
        .in_transaction()
        .read()
        .fields(&[
            "MemberCursor",
            "Limit",
            "MemberName",
            "Reverse",
            "MinScore",
            "MaxScore",
            "Rev",
            "Enc",
            "IfMatch",
            "IfNoneMatch",
        ])
        .success_responses(
            &[
                answer(200, "Done", ResponseContent::Message("MemberPage", &["ETag"])),
                answer(304, "Not modified", ResponseContent::Version),
            ],
            &[404, 409, 410, 412, 422],
        )],
};

pub(super) const ADD: Route = Route {
    path: Path::Key("/v1/add/", "/v1/add64/"),
    endpoints: &[endpoint(Method::POST, "addMembers", "add members to a collection", add)
        .with(Body::Message("NewMembers"))
        .in_transaction()
        .fields(&["End", "Ttl", "IfMatch", "IfNoneMatch"])
        .success_responses(CHANGED, &[409, 410, 412, 422, 507])],
};

pub(super) const REMOVE: Route = Route {
    path: Path::Key("/v1/remove/", "/v1/remove64/"),
    endpoints: &[endpoint(Method::POST, "removeMembers", "remove members from a collection", remove)
        .with(Body::Message("MemberNames"))
        .in_transaction()
        .fields(&["Once", "IfMatch", "IfNoneMatch"])
        .success_responses(CHANGED, &[409, 410, 412, 422, 507])],
};

pub(super) const INCREMENT: Route = Route {
    path: Path::Key("/v1/incr-member/", "/v1/incr-member64/"),
    endpoints: &[endpoint(Method::POST, "incrMember", "increment a hash's field or a sorted set's score", increment)
        .with(Body::Message("MemberIncrement"))
        .in_transaction()
        .fields(&["Ttl", "IfMatch", "IfNoneMatch"])
        .success_responses(CHANGED, &[409, 410, 412, 422, 507])],
};

pub(super) const POP: Route = Route {
    path: Path::Key("/v1/pop/", "/v1/pop64/"),
    endpoints: &[endpoint(Method::POST, "popMembers", "remove and return members of a list, set or sorted set", pop)
        .in_transaction()
        .fields(&["Count", "End", "PopWait", "PopTo", "PopToEnd", "Enc", "IfMatch", "IfNoneMatch"])
        .success_responses(CHANGED, &[409, 410, 412, 422, 507])],
};

pub(super) const COPY: Route = Route {
    path: Path::Key("/v1/copy/", "/v1/copy64/"),
    endpoints: &[endpoint(Method::POST, "copy", "copy a key of any type", copy)
        .in_transaction()
        .fields(&["To", "Replace"])
        .success_responses(TRANSFERRED, &[404, 409, 410, 412, 422, 507])],
};

pub(super) const RENAME: Route = Route {
    path: Path::Key("/v1/rename/", "/v1/rename64/"),
    endpoints: &[endpoint(Method::POST, "rename", "rename a key of any type", rename)
        .in_transaction()
        .fields(&["To", "Replace"])
        .success_responses(TRANSFERRED, &[404, 409, 410, 412, 422, 507])],
};
