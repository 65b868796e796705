//! Recognizes requests for the web console. Its files contain no data, so they need no token and are not API routes.

use http::Method;

use super::code::NO_SUCH_ROUTE;
use super::headers::{Header, Headers};
use super::problem::Problem;
use super::request::RequestHead;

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
    pub fn parse(head: &RequestHead<'a>) -> Option<ConsoleRequest<'a>> {
        let request = match head.path {
            PATH => ConsoleRequest::File("index.html"),
            "/ui" => ConsoleRequest::Redirect,
            "/" if accepts_html(&head.headers) => ConsoleRequest::Redirect,
            path => ConsoleRequest::File(path.strip_prefix(PATH)?),
        };
        matches!(*head.method, Method::GET | Method::HEAD).then_some(request)
    }
}

fn accepts_html(headers: &Headers<'_>) -> bool {
    headers.get_all(Header::Accept).any(|accept| accept.to_str().is_some_and(|accept| accept.contains("text/html")))
}

/// Returns whether a browser is opening the console's page, for example from a link on another site.
pub(super) fn is_navigation(head: &RequestHead<'_>) -> bool {
    let request = ConsoleRequest::parse(head);
    matches!(request, Some(ConsoleRequest::Redirect | ConsoleRequest::File("index.html")))
        && head.headers.get(Header::SecFetchMode).is_some_and(|mode| mode == "navigate")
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
