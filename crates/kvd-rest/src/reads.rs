//! Finds and sets the read consistency level of a request, on the routes that accept one.

use http::Request;

use super::consistency::FIELD;
pub use super::consistency::{Reads, UnknownRead};
use super::headers::Header;
use super::query::{self, Query};
use super::request::RequestHead;
use super::request::endpoint::Endpoint;

impl Reads {
    /// Adds this consistency level to a client's request, if the request is a read.
    pub fn ask<B>(self, request: &mut Request<B>) {
        if read(&RequestHead::of_request(request)).is_some() {
            query::add_field(request, FIELD, self);
        }
    }
}

/// Returns the request's route entry if the request accepts a consistency level.
fn read(head: &RequestHead<'_>) -> Option<&'static Endpoint> {
    head.endpoint.filter(|endpoint| endpoint.is_read && !head.headers.contains(Header::KvdTx))
}

/// Returns whether all up-to-date members give the same response to a read. This is true for reads of the current
/// values of named keys. It is not true for old versions, because members may retain different amounts of history.
pub fn is_member_independent(head: &RequestHead<'_>) -> bool {
    let is_of_keys = |endpoint: &Endpoint| matches!(endpoint.name, "get" | "mget" | "getTtl" | "members");
    let is_of_now = || {
        let query = head.query_text().and_then(Query::parse);
        query.is_ok_and(|mut query| query.take("rev").is_none())
    };
    read(head).is_some_and(is_of_keys) && is_of_now()
}

/// Returns the consistency level of a request, or `default` if it specifies none. Returns `None` if the request is not
/// a read or is invalid.
pub fn requested_consistency(head: &RequestHead<'_>, default: Reads) -> Option<Reads> {
    read(head)?;
    let mut query = Query::parse(head.query_text().ok()?).ok()?;
    query.take_reads().ok().map(|reads| reads.unwrap_or(default))
}

#[cfg(test)]
mod tests {
    use http::Method;
    use kvd_types::Revision;

    use super::*;

    fn request(method: Method, url: &str) -> Request<()> {
        Request::builder().method(method).uri(url).body(()).unwrap()
    }

    #[test]
    fn consistency_level_is_added_to_url_or_query_header() {
        for (url, expected) in [
            ("/v1/keys/a", "/v1/keys/a?read=57"),
            ("/v1/keys?prefix=a", "/v1/keys?prefix=a&read=57"),
            ("/v1/watch", "/v1/watch"),
        ] {
            let mut request = request(Method::GET, url);
            Reads::Local(Revision(57)).ask(&mut request);
            assert_eq!(request.uri(), expected);
        }

        let (url, query) = query::into_target(format!("/v1/keys?prefix={}", "a".repeat(60 << 10)));
        let mut long = request(Method::GET, &url);
        long.headers_mut().extend(query);
        Reads::Lease.ask(&mut long);

        let consistency =
            |request: &Request<()>| requested_consistency(&RequestHead::of_request(request), Reads::Linearizable);
        assert_eq!(consistency(&long), Some(Reads::Lease));
        assert_eq!(consistency(&request(Method::POST, "/v1/mget?read=local")), Some(Reads::Local(Revision(0))));
        assert_eq!(consistency(&request(Method::GET, "/v1/keys/a")), Some(Reads::Linearizable));
        assert_eq!(consistency(&request(Method::PUT, "/v1/keys/a?read=local")), None);
        assert_eq!(consistency(&request(Method::GET, "/v1/keys/a?read=old")), None);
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
                is_member_independent(&RequestHead::of_request(&request(method.clone(), url))),
                expected,
                "{method} {url}"
            );
        }
    }
}
