//! The requests to `/v1/functions`, through which tools copy the libraries of Redis functions.

use crate::body::Format;
pub use crate::body::libraries::Libraries;
use crate::code::INVALID_ITEM;
use crate::problem::Problem;
use crate::response::{Response, ResponseBuilder};

pub const PATH: &str = "/v1/functions";

/// The maximum stored size of all libraries. Every change writes or replicates all of them.
pub const LIBRARIES_BYTES_MAX: usize = 4 << 20;

/// Parses the body of a PUT or a POST.
pub fn parse(body: &[u8]) -> Result<Libraries, Problem> {
    serde_json::from_slice(body).map_err(|error| refused(format!("invalid list of libraries: {error}")))
}

/// Returns the 422 error for libraries that cannot be loaded.
pub fn refused(why: String) -> Problem {
    Problem::new(INVALID_ITEM, why)
}

/// The operation of a request to [`PATH`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FunctionsRequest {
    List,
    /// Replace all libraries.
    Set,
    /// Add libraries, and replace those with the same names.
    Add,
}

impl ResponseBuilder {
    /// Builds the response to `GET /v1/functions`.
    pub fn libraries(&self, libraries: &Libraries) -> Response {
        let body = serde_json::to_vec(libraries).expect("the body has only strings");
        self.text(Format::Json.content_type(), body.into())
    }
}
