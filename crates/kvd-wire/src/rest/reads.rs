//! Parses and formats the `read` query parameter, which selects the read consistency in a cluster.

use std::fmt;
use std::str::FromStr;

use http::{HeaderMap, Method, Request, Uri};
use kvd_types::Revision;

use super::code::{BAD_HEADER, BAD_QUERY};
use super::endpoint::Endpoint;
use super::problem::Problem;
use super::query::{self, Query, digits};
use super::routes::Route;
use super::transaction::KVD_TX;

/// The consistency level of a read. A standalone server always returns the latest data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reads {
    /// `linearizable`: the read sees every write that was acknowledged before it started.
    #[default]
    Linearizable,
    /// `lease`: like `linearizable`, provided that the members' clocks run at the same rate.
    Lease,
    /// `local`, or a revision: the contacted member serves the read from its own data once it has reached this
    /// revision. The data may be stale.
    Local(Revision),
}

const FIELD: &str = "read";

/// An error for an invalid read consistency level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected linearizable, lease, local, or a minimum revision as a decimal number")]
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
    /// Returns whether the contacted member serves the read without involving the leader.
    pub fn is_local(self) -> bool {
        matches!(self, Reads::Local(_))
    }

    /// Adds this consistency level to a client's request, if the request is a read.
    pub fn ask<B>(self, request: &mut Request<B>) {
        if read(request.method(), request.uri(), request.headers()).is_some() {
            query::add_field(request, FIELD, self);
        }
    }
}

/// Returns the request's route entry if the request accepts a consistency level.
fn read(method: &Method, uri: &Uri, headers: &HeaderMap) -> Option<&'static Endpoint> {
    let record = Route::find(uri.path()).and_then(|(route, _)| route.record(method));
    record.filter(|record| record.is_read && !headers.contains_key(KVD_TX))
}

/// Returns whether all up-to-date members give the same response to a read. This is true for reads of the current
/// values of named keys. It is not true for old versions, because members may retain different amounts of history.
pub fn is_member_independent(method: &Method, uri: &Uri, headers: &HeaderMap) -> bool {
    let is_of_keys = |record: &Endpoint| matches!(record.name, "get" | "mget" | "getTtl");
    let is_of_now = || {
        let query = query::of_request(uri, headers).and_then(Query::parse);
        query.is_ok_and(|mut query| query.take("rev").is_none())
    };
    read(method, uri, headers).is_some_and(is_of_keys) && is_of_now()
}

/// Returns the consistency level of a request, or `default` if it specifies none. Returns `None` if the request is not
/// a read or is invalid.
pub fn requested_consistency(method: &Method, uri: &Uri, headers: &HeaderMap, default: Reads) -> Option<Reads> {
    read(method, uri, headers)?;
    let mut query = Query::parse(query::of_request(uri, headers).ok()?).ok()?;
    query.take_reads().ok().map(|said| said.unwrap_or(default))
}

impl Query<'_> {
    /// Removes and parses the `read` parameter, if it is present.
    pub(super) fn take_reads(&mut self) -> Result<Option<Reads>, Problem> {
        let Some(text) = self.take(FIELD) else { return Ok(None) };
        let reads = String::from_utf8_lossy(&text).parse();
        reads.map(Some).map_err(|why: UnknownRead| Problem::new(BAD_QUERY, format!("`{FIELD}`: {why}")))
    }
}

/// Returns the error for a `read` parameter in a transaction, which reads at its own revision.
pub(super) fn refuse_in_transaction() -> Problem {
    Problem::new(BAD_HEADER, format!("a transaction reads at its own revision; omit either `{FIELD}` or Kvd-Tx"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: Method, url: &str) -> Request<()> {
        Request::builder().method(method).uri(url).body(()).unwrap()
    }

    #[test]
    fn consistency_level_is_added_to_url_or_query_header() {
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
        let wanted = |request: &Request<()>| {
            requested_consistency(request.method(), request.uri(), request.headers(), Reads::Linearizable)
        };
        assert_eq!(wanted(&long), Some(Reads::Lease));
        assert_eq!(wanted(&request(Method::POST, "/v1/mget?read=local")), Some(Reads::Local(Revision(0))));
        assert_eq!(wanted(&request(Method::GET, "/v1/keys/a")), Some(Reads::Linearizable));
        assert_eq!(wanted(&request(Method::PUT, "/v1/keys/a?read=local")), None);
        assert_eq!(wanted(&request(Method::GET, "/v1/keys/a?read=old")), None);
    }

    #[test]
    fn only_current_reads_of_named_keys_are_member_independent() {
        for (method, url, expected) in [
            (Method::GET, "/v1/keys/a", true),
            (Method::HEAD, "/v1/keys/a?read=lease", true),
            (Method::POST, "/v1/mget", true),
            (Method::GET, "/v1/keys/a?rev=7", false),
            (Method::GET, "/v1/keys?prefix=a", false),
            (Method::PUT, "/v1/keys/a", false),
        ] {
            assert_eq!(
                is_member_independent(&method, &url.parse().unwrap(), &HeaderMap::new()),
                expected,
                "{method} {url}"
            );
        }
    }
}
