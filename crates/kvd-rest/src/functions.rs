//! The requests to `/v1/functions`, through which tools copy the libraries of Redis functions.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::body::{Base64, Format};
use crate::code::INVALID_ITEM;
use crate::problem::Problem;
use crate::response::{Response, ResponseBuilder};

pub const PATH: &str = "/v1/functions";

/// The maximum stored size of all libraries. Every change writes or replicates all of them.
pub const LIBRARIES_BYTES_MAX: usize = 4 << 20;

/// A set of function libraries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Libraries {
    /// The source code of each library, as FUNCTION LOAD takes it. Its first line has the library's name.
    #[serde(rename = "sources_b64", serialize_with = "encode", deserialize_with = "decode")]
    pub sources: BTreeSet<Vec<u8>>,
}

impl Libraries {
    /// Returns whether the set has no library.
    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }
}

impl FromIterator<Vec<u8>> for Libraries {
    fn from_iter<I: IntoIterator<Item = Vec<u8>>>(sources: I) -> Libraries {
        Libraries { sources: sources.into_iter().collect() }
    }
}

fn encode<S: Serializer>(sources: &BTreeSet<Vec<u8>>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(sources.iter().map(|source| Base64::new(source)))
}

fn decode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeSet<Vec<u8>>, D::Error> {
    let sources = Vec::<Base64<'_>>::deserialize(deserializer)?;
    Ok(sources.into_iter().map(|source| source.into_bytes().into_owned()).collect())
}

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
