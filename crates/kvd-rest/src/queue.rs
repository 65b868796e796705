//! The requests of a job queue: a pop that waits for an element or moves it to another list, and the removal that acknowledges
//! the element. The server executes them with the functions of the Redis commands.

use std::time::Duration;

use http::{HeaderMap, Uri};
use kvd_types::{Condition, Key, Ttl};

use crate::body::{self, Format};
use crate::code::BAD_QUERY;
use crate::collections::End;
use crate::problem::Problem;
use crate::query::{self, Query};
use crate::ttl;

/// The longest time that a pop can wait.
pub const WAIT_MAX: Duration = Duration::from_secs(60 * 60);

const WAIT_FIELD: &str = "wait";

/// A pop from a list that waits, moves the elements, or does both.
#[derive(Debug)]
pub struct ListPop {
    pub key: Key<'static>,
    /// The maximum number of elements.
    pub count: usize,
    pub end: End,
    /// The list that receives the elements, and the end at which it does.
    pub destination: Option<(Key<'static>, End)>,
    /// How long to wait if the list is empty.
    pub wait: Option<Duration>,
    pub condition: Condition,
}

/// A request to remove one occurrence of an element from a list, whose body has not been read yet.
#[derive(Debug)]
pub struct Acknowledgement {
    pub key: Key<'static>,
    pub condition: Condition,
    pub(crate) format: Format,
}

impl Acknowledgement {
    /// Returns the element that the body names. Fails with 422 unless it names exactly one.
    pub fn element(&self, body: &[u8]) -> Result<Vec<u8>, Problem> {
        let names = body::decode_remove(self.format, body)?;
        let [element] = <[_; 1]>::try_from(names).map_err(|names| {
            let detail = format!("expected one name with `once`, found {}; send a request for each", names.len());
            Problem::invalid_item("#/names", detail)
        })?;
        Ok(element)
    }
}

/// Parses the `wait` parameter of a pop.
pub(crate) fn take_wait(query: &mut Query<'_>) -> Result<Option<Duration>, Problem> {
    let Some(text) = query.take(WAIT_FIELD) else { return Ok(None) };

    match ttl::parse(&String::from_utf8_lossy(&text)) {
        Ok(Ttl::Ms(wait_ms)) if Duration::from_millis(wait_ms) <= WAIT_MAX => Ok(Some(Duration::from_millis(wait_ms))),
        _ => Err(Problem::new(BAD_QUERY, "`wait` must be a duration from `1ms` to `1h`, such as `500ms` or `30s`")),
    }
}

/// Replaces the `wait` of a pop that is about to be sent to another server with the time that remains.
pub fn shorten_wait(uri: &mut Uri, headers: &mut HeaderMap, remaining: Duration) {
    let remaining_ms = remaining.as_nanos().div_ceil(1_000_000).max(1);
    query::replace_field(uri, headers, WAIT_FIELD, format_args!("{remaining_ms}ms"));
}
