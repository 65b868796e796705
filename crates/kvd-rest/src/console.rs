//! Recognizes requests for the web console. Its files contain no data, so they need no token and are not API routes.

use http::header::ACCEPT;
use http::{HeaderMap, Method, Uri};

use super::code::NO_SUCH_ROUTE;
use super::problem::Problem;

/// The path of the console's page.
pub const PATH: &str = "/ui/";

/// The URL of [`PATH`] relative to both `/` and `/ui`. It is relative so that it stays below the sub-path of a reverse proxy.
pub const REDIRECT_TARGET: &str = "ui/";

/// A request for the console.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsoleRequest<'a> {
    /// A redirect to [`PATH`], for `/ui` and for a browser that opens `/`.
    Redirect,
    /// The file with this name, relative to [`PATH`].
    File(&'a str),
}

impl<'a> ConsoleRequest<'a> {
    /// Returns `None` if the request is not a GET or HEAD of the console.
    pub fn parse(method: &Method, uri: &'a Uri, headers: &HeaderMap) -> Option<ConsoleRequest<'a>> {
        let request = match uri.path() {
            PATH => ConsoleRequest::File("index.html"),
            "/ui" => ConsoleRequest::Redirect,
            "/" if accepts_html(headers) => ConsoleRequest::Redirect,
            path => ConsoleRequest::File(path.strip_prefix(PATH)?),
        };
        matches!(*method, Method::GET | Method::HEAD).then_some(request)
    }
}

fn accepts_html(headers: &HeaderMap) -> bool {
    headers.get_all(ACCEPT).iter().any(|accept| accept.to_str().is_ok_and(|accept| accept.contains("text/html")))
}

/// Returns whether a browser is opening the console's page, for example from a link on another site.
pub(super) fn is_navigation(method: &Method, uri: &Uri, headers: &HeaderMap) -> bool {
    let request = ConsoleRequest::parse(method, uri, headers);
    matches!(request, Some(ConsoleRequest::Redirect | ConsoleRequest::File("index.html")))
        && headers.get("sec-fetch-mode").is_some_and(|mode| mode == "navigate")
}

impl Problem {
    /// Returns the 404 error for a server that does not serve the console.
    pub fn console_disabled() -> Problem {
        Problem::new(
            NO_SUCH_ROUTE,
            "the web console is disabled; to enable it, set http.console = true and restart kvd",
        )
    }

    /// Returns the 404 error for a file that the console does not have.
    pub fn no_console_file() -> Problem {
        Problem::new(NO_SUCH_ROUTE, "no such file; the web console is at /ui/")
    }
}
