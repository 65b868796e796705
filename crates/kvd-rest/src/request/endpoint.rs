//! The definition of one method on one path, and the builder that the route table uses to write it.

use http::Method;

use super::{RequestKind, RouteInput};
use crate::database::DbField;
use crate::problem::Problem;

/// The definition of one method on a path.
pub(crate) struct Endpoint {
    pub(crate) method: Method,
    /// The `operationId` in openapi.json.
    pub(crate) name: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) body: Body,
    /// Whether the request can run in an open transaction.
    pub(crate) is_in_transaction: bool,
    /// Whether the request stands for one command of the store.
    pub(crate) is_command: bool,
    /// Whether the body of the request or of its response is a stream.
    pub(crate) is_streamed: bool,
    /// Whether the request needs no authentication.
    pub(crate) is_open: bool,
    /// Whether the request concerns this server and is never forwarded.
    pub(crate) is_local: bool,
    /// Whether the request streams the store's commits, which are the same on every member.
    pub(crate) is_watch: bool,
    /// Whether the request can write for so long that a leadership transfer must not wait for it.
    pub(crate) is_long_write: bool,
    /// Whether a follower serves the request itself if it finds no leader.
    pub(crate) is_leader_optional: bool,
    /// Whether the request accepts a read consistency level.
    pub(crate) is_read: bool,
    /// Whether the request stores a value, but cannot give it the expiry that a `Kvd-TTL` header asks for.
    pub(crate) refuses_ttl: bool,
    /// The meaning of the `db` parameter, or `None` if it is not accepted.
    pub(crate) db: Option<DbField>,
    /// The accepted query parameters and headers, by their names in components.json.
    pub(crate) fields: &'static [&'static str],
    pub(crate) success_responses: &'static [ResponseSpec],
    /// The error statuses in addition to those that any route can return.
    pub(crate) error_statuses: &'static [u16],
    /// The parser that converts a request to an operation.
    pub(super) read: for<'a, 'h> fn(&mut RouteInput<'a, 'h>) -> Result<RequestKind<'a>, Problem>,
}

/// The kind of request body that a route accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Body {
    Nothing,
    /// No body, but `{}` is tolerated because some libraries send it.
    EmptyObject,
    Value,
    /// JSON or CBOR with the named schema.
    Message(&'static str),
    File,
    /// Another media type with the named schema.
    Other(&'static str, &'static str),
}

/// The description of a successful response.
pub(crate) struct ResponseSpec {
    pub(crate) status: u16,
    pub(crate) text: &'static str,
    pub(crate) shows: ResponseContent,
}

/// The headers and the body of a successful response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseContent {
    Nothing,
    /// A response that carries only the revision.
    Revision,
    /// The revision of a snapshot, or one revision per partition.
    Snapshot,
    /// A response with the ETag and revision of a newly created key. It includes the value if the `Prefer` header
    /// requests it.
    Created,
    /// The entity tag and revision of a key.
    Version,
    Value,
    /// A byte range of a value.
    Part,
    /// A value and the version that was written.
    Written,
    /// The value that was deleted.
    Deleted,
    /// A JSON or CBOR body with the named schema, and additional headers.
    Message(&'static str, &'static [&'static str]),
    /// Other media types with their schemas, and the response headers.
    Other(&'static [(&'static str, &'static str)], &'static [&'static str]),
}

pub(super) const fn endpoint(
    method: Method,
    name: &'static str,
    summary: &'static str,
    read: for<'a, 'h> fn(&mut RouteInput<'a, 'h>) -> Result<RequestKind<'a>, Problem>,
) -> Endpoint {
    Endpoint {
        method,
        name,
        summary,
        body: Body::Nothing,
        is_in_transaction: false,
        is_command: false,
        is_streamed: false,
        is_open: false,
        is_local: false,
        is_watch: false,
        is_long_write: false,
        is_leader_optional: false,
        is_read: false,
        refuses_ttl: false,
        db: None,
        fields: &[],
        success_responses: &[],
        error_statuses: &[],
        read,
    }
}

impl Endpoint {
    pub(super) const fn without_ttl(mut self) -> Endpoint {
        self.refuses_ttl = true;
        self
    }

    pub(super) const fn with(mut self, body: Body) -> Endpoint {
        self.body = body;
        self
    }

    pub(super) const fn in_transaction(mut self) -> Endpoint {
        self.is_in_transaction = true;
        self.command()
    }

    pub(super) const fn command(mut self) -> Endpoint {
        self.is_command = true;
        self.db(DbField::Keys)
    }

    pub(super) const fn streamed(mut self) -> Endpoint {
        self.is_streamed = true;
        self
    }

    pub(super) const fn db(mut self, field: DbField) -> Endpoint {
        self.db = Some(field);
        self
    }

    pub(super) const fn open(mut self) -> Endpoint {
        self.is_open = true;
        self.local()
    }

    pub(super) const fn local(mut self) -> Endpoint {
        self.is_local = true;
        self
    }

    pub(super) const fn watch(mut self) -> Endpoint {
        self.is_watch = true;
        self
    }

    pub(super) const fn long_write(mut self) -> Endpoint {
        self.is_long_write = true;
        self
    }

    pub(super) const fn leader_optional(mut self) -> Endpoint {
        self.is_leader_optional = true;
        self
    }

    pub(super) const fn read(mut self) -> Endpoint {
        self.is_read = true;
        self
    }

    pub(super) const fn fields(mut self, fields: &'static [&'static str]) -> Endpoint {
        self.fields = fields;
        self
    }

    pub(super) const fn success_responses(
        mut self,
        success_responses: &'static [ResponseSpec],
        error_statuses: &'static [u16],
    ) -> Endpoint {
        self.success_responses = success_responses;
        self.error_statuses = error_statuses;
        self
    }
}
