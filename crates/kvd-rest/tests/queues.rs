//! Tests how the wait of a pop is passed on to another server.

use std::time::Duration;

use http::{HeaderMap, Method, Uri};
use kvd_rest::query::into_target;
use kvd_rest::queue::{WAIT_MAX, shorten_wait};
use kvd_rest::request::RequestHead;

fn head(query: &str) -> (Uri, HeaderMap) {
    let (url, header) = into_target(format!("/v1/pop/jobs?{query}"));
    (url.parse().unwrap(), HeaderMap::from_iter(header))
}

#[test]
fn a_wait_is_shortened_in_the_url_and_in_the_header() {
    for destination in ["active".to_owned(), "a".repeat(100_000)] {
        let (mut uri, mut headers) = head(&format!("%77ait=1h&to={destination}"));
        assert_eq!(RequestHead::new(&Method::POST, &uri, &headers).requested_wait(), Some(WAIT_MAX));

        shorten_wait(&mut uri, &mut headers, Duration::ZERO);
        assert_eq!((uri, headers), head(&format!("wait=1ms&to={destination}")));
    }
}
