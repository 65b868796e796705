//! A borrowed request head with its route. Every request is served from this type, whichever parser has read it.

use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, Version};

use super::endpoint::Endpoint;
use super::routes::Route;
use crate::headers::Headers;
use crate::problem::Problem;
use crate::query;

/// The maximum number of header lines in a head that is borrowed from a connection's input.
pub(crate) const LINES_MAX: usize = 64;

/// The request line and the known headers of a request.
pub struct RequestHead<'a> {
    pub method: &'a Method,
    pub version: Version,
    pub path: &'a str,
    pub(crate) query: Option<&'a str>,
    pub headers: Headers<'a>,
    pub(crate) route: Option<&'static Route>,
    pub(crate) endpoint: Option<&'static Endpoint>,
    /// The position of `endpoint` among the endpoints of all routes.
    pub(crate) endpoint_index: u16,
    source: Source<'a>,
}

/// The whole head, which is needed to pass a request on.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    /// The bytes of a head that `small_request` has accepted.
    Bytes(&'a [u8]),
    Parsed(&'a Uri, &'a HeaderMap),
}

impl<'a> RequestHead<'a> {
    /// Borrows the head of an HTTP/1.1 request.
    pub fn new(method: &'a Method, uri: &'a Uri, map: &'a HeaderMap) -> RequestHead<'a> {
        RequestHead::routed(method, uri.path(), uri.query(), Headers::of_map(map), Source::Parsed(uri, map))
    }

    pub fn of_request<B>(request: &'a Request<B>) -> RequestHead<'a> {
        RequestHead::new(request.method(), request.uri(), request.headers()).with_version(request.version())
    }

    #[inline]
    pub fn with_version(self, version: Version) -> RequestHead<'a> {
        RequestHead { version, ..self }
    }

    #[inline(always)]
    pub(crate) fn routed(
        method: &'a Method,
        path: &'a str,
        query: Option<&'a str>,
        headers: Headers<'a>,
        source: Source<'a>,
    ) -> RequestHead<'a> {
        let (route, first_index) = Route::find(path).unzip();
        let (offset, endpoint) = route.and_then(|route| route.endpoint(method)).unzip();
        let endpoint_index = (first_index.unwrap_or(0) + offset.unwrap_or(0)) as u16;
        RequestHead { method, version: Version::HTTP_11, path, query, headers, route, endpoint, endpoint_index, source }
    }

    /// Returns the query, from the URL or from the header.
    #[inline]
    pub fn query_text(&self) -> Result<Option<&'a str>, Problem> {
        query::of_request(self.query, &self.headers)
    }

    /// Returns the host and port of a target in absolute form.
    #[inline]
    pub(crate) fn authority(&self) -> Option<&'a str> {
        match self.source {
            Source::Bytes(_) => None,
            Source::Parsed(uri, _) => uri.authority().map(|authority| authority.as_str()),
        }
    }

    /// Copies the target, and the headers whose names pass `filter`, including those that this version does not know.
    pub fn to_parts(&self, filter: impl Fn(&HeaderName) -> bool) -> (Uri, HeaderMap) {
        const VALID: &str = "the head has been validated";

        let bytes = match self.source {
            Source::Bytes(bytes) => bytes,
            Source::Parsed(uri, map) => {
                let kept = map.iter().filter(|(name, _)| filter(name));
                return (uri.clone(), kept.map(|(name, value)| (name.clone(), value.clone())).collect());
            }
        };

        let mut lines = [httparse::EMPTY_HEADER; LINES_MAX];
        let mut request = httparse::Request::new(&mut lines);
        request.parse(bytes).expect(VALID);

        let mut map = HeaderMap::new();
        for line in request.headers.iter() {
            let name = line.name.parse().expect(VALID);
            if filter(&name) {
                map.append(name, HeaderValue::from_bytes(line.value).expect(VALID));
            }
        }
        (request.path.expect(VALID).parse().expect(VALID), map)
    }
}

impl std::fmt::Debug for RequestHead<'_> {
    /// Leaves out the headers, which may contain a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} {:?}", self.method, self.path, self.query)
    }
}
