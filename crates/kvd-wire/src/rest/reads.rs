//! How new a read must be, in a cluster: the query field `read`, both directions.

use std::fmt;
use std::str::FromStr;

use http::{HeaderMap, Method, Request, Uri};
use kvd_types::Revision;

use super::code::{BAD_HEADER, BAD_QUERY};
use super::problem::Problem;
use super::query::{self, Query, digits};
use super::routes::{Record, Route};
use super::transaction::KVD_TX;

/// How new a read must be. A server by itself always reads the newest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reads {
    /// `linearizable`: it finds whatever was answered before it began.
    #[default]
    Linearizable,
    /// `lease`: the same, as long as the members' clocks run equally fast.
    Lease,
    /// `local`, or a revision: it finds what the member has that is asked, once that has this revision.
    Local(Revision),
}

/// The query field.
const FIELD: &str = "read";

/// A text that is none of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a read is linearizable, lease, local, or not older than a revision, a decimal number")]
pub struct UnknownRead;

impl FromStr for Reads {
    type Err = UnknownRead;

    fn from_str(text: &str) -> Result<Reads, UnknownRead> {
        match text {
            "linearizable" => Ok(Reads::Linearizable),
            "lease" => Ok(Reads::Lease),
            "local" => Ok(Reads::Local(Revision(0))),
            text => digits(text.as_bytes()).map(|revision| Reads::Local(Revision(revision))).ok_or(UnknownRead),
        }
    }
}

impl fmt::Display for Reads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reads::Linearizable => f.write_str("linearizable"),
            Reads::Lease => f.write_str("lease"),
            Reads::Local(Revision(0)) => f.write_str("local"),
            Reads::Local(revision) => revision.fmt(f),
        }
    }
}

impl Reads {
    /// Whether the member answers that is asked, whichever leads.
    pub fn is_local(self) -> bool {
        matches!(self, Reads::Local(_))
    }

    /// Has a client's request read so, if it reads.
    pub fn ask<B>(self, request: &mut Request<B>) {
        if read(request.method(), request.uri(), request.headers()).is_some() {
            query::add_field(request, FIELD, self);
        }
    }
}

/// What a request is, if it can say how new its read must be.
fn read(method: &Method, uri: &Uri, headers: &HeaderMap) -> Option<&'static Record> {
    let record = Route::find(uri.path()).and_then(|(route, _)| route.record(method));
    record.filter(|record| record.is_read && !headers.contains_key(KVD_TX))
}

/// Whether all members that have caught up answer a read alike: it names its keys, and asks for no old version, of which some
/// members may keep more than others.
pub fn is_alike(method: &Method, uri: &Uri, headers: &HeaderMap) -> bool {
    let is_of_keys = |record: &Record| matches!(record.name, "get" | "mget" | "getTtl");
    let is_of_now = || {
        let query = query::of_request(uri, headers).and_then(Query::parse);
        query.is_ok_and(|mut query| query.take("rev").is_none())
    };
    read(method, uri, headers).is_some_and(is_of_keys) && is_of_now()
}

/// How new a request wants its read to be: `default` where it does not say. None for any that is no read, or can't be understood.
pub fn wanted(method: &Method, uri: &Uri, headers: &HeaderMap, default: Reads) -> Option<Reads> {
    read(method, uri, headers)?;
    let mut query = Query::parse(query::of_request(uri, headers).ok()?).ok()?;
    query.take_reads().ok().map(|said| said.unwrap_or(default))
}

impl Query<'_> {
    /// How new the read must be, if the request says so.
    pub(super) fn take_reads(&mut self) -> Result<Option<Reads>, Problem> {
        let Some(text) = self.take(FIELD) else { return Ok(None) };
        let reads = String::from_utf8_lossy(&text).parse();
        reads.map(Some).map_err(|why: UnknownRead| Problem::new(BAD_QUERY, format!("`{FIELD}`: {why}")))
    }
}

/// A transaction has a revision of its own.
pub(super) fn refuse_in_transaction() -> Problem {
    Problem::new(BAD_HEADER, format!("what is read in a transaction is of its revision; leave `{FIELD}` or Kvd-Tx out"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: Method, url: &str) -> Request<()> {
        Request::builder().method(method).uri(url).body(()).unwrap()
    }

    #[test]
    fn a_request_says_it_in_its_query_wherever_that_stands() {
        for (url, asked) in [
            ("/v1/keys/a", "/v1/keys/a?read=57"),
            ("/v1/keys?prefix=a", "/v1/keys?prefix=a&read=57"),
            ("/v1/watch", "/v1/watch"),
        ] {
            let mut request = request(Method::GET, url);
            Reads::Local(Revision(57)).ask(&mut request);
            assert_eq!(request.uri(), asked);
        }
        let (url, query) = query::into_target(format!("/v1/keys?prefix={}", "a".repeat(60 << 10)));
        let mut long = request(Method::GET, &url);
        long.headers_mut().extend(query);
        Reads::Lease.ask(&mut long);
        let wanted =
            |request: &Request<()>| wanted(request.method(), request.uri(), request.headers(), Reads::Linearizable);
        assert_eq!(wanted(&long), Some(Reads::Lease));
        assert_eq!(wanted(&request(Method::POST, "/v1/mget?read=local")), Some(Reads::Local(Revision(0))));
        assert_eq!(wanted(&request(Method::GET, "/v1/keys/a")), Some(Reads::Linearizable));
        assert_eq!(wanted(&request(Method::PUT, "/v1/keys/a?read=local")), None);
        assert_eq!(wanted(&request(Method::GET, "/v1/keys/a?read=old")), None);
    }

    #[test]
    fn members_answer_reads_alike_that_name_keys_of_now() {
        for (method, url, expected) in [
            (Method::GET, "/v1/keys/a", true),
            (Method::HEAD, "/v1/keys/a?read=lease", true),
            (Method::POST, "/v1/mget", true),
            (Method::GET, "/v1/keys/a?rev=7", false),
            (Method::GET, "/v1/keys?prefix=a", false),
            (Method::PUT, "/v1/keys/a", false),
        ] {
            assert_eq!(is_alike(&method, &url.parse().unwrap(), &HeaderMap::new()), expected, "{method} {url}");
        }
    }
}
