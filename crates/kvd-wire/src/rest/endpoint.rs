//! The definition of one method on one path, and the builder that the route table uses to write it.

use http::Method;

use super::openapi::ResponseContent;
use super::problem::Problem;
use super::request::{Operation, RouteInput};

/// The definition of one method on a path.
pub(super) struct Endpoint {
    pub(super) method: Method,
    /// The `operationId` in openapi.json.
    pub(super) name: &'static str,
    pub(super) summary: &'static str,
    pub(super) body: Body,
    /// Whether the request can run in an open transaction.
    pub(super) is_in_transaction: bool,
    /// Whether the request needs no authentication.
    pub(super) is_open: bool,
    /// Whether the request concerns this server and is never forwarded.
    pub(super) is_local: bool,
    /// Whether the request accepts a read consistency level.
    pub(super) is_read: bool,
    /// The meaning of the `db` parameter, or `None` if it is not accepted.
    pub(super) db: Option<DbField>,
    /// The accepted query parameters and headers, by their names in components.json.
    pub(super) fields: &'static [&'static str],
    pub(super) success_responses: &'static [ResponseSpec],
    /// The error statuses in addition to those that any route can return.
    pub(super) error_statuses: &'static [u16],
    /// The parser that converts a request to an operation.
    pub(super) read: for<'a, 'h> fn(&mut RouteInput<'a, 'h>) -> Result<Operation<'a>, Problem>,
}

/// The meaning of the `db` query parameter on a route.
#[derive(Clone, Copy)]
pub(super) enum DbField {
    /// The database of the request's keys.
    Keys,
    /// The database to which a new transaction is restricted.
    Begin,
    /// The database to export, or `all`.
    Export,
    /// The database that receives all imported items.
    Import,
}

/// The kind of request body that a route accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Body {
    Nothing,
    /// No body, but `{}` is tolerated because some libraries send it.
    EmptyObject,
    Value,
    /// JSON or CBOR with the named schema.
    Message(&'static str),
    File,
}

/// The description of a successful response.
pub(super) struct ResponseSpec {
    pub(super) status: u16,
    pub(super) text: &'static str,
    pub(super) shows: ResponseContent,
}

pub(super) const fn record(
    method: Method,
    name: &'static str,
    summary: &'static str,
    read: for<'a, 'h> fn(&mut RouteInput<'a, 'h>) -> Result<Operation<'a>, Problem>,
) -> Endpoint {
    let (body, is_in_transaction, is_open, is_local, is_read) = (Body::Nothing, false, false, false, false);
    let (fields, success_responses, error_statuses): (&[_], &[_], &[_]) = (&[], &[], &[]);
    Endpoint {
        method,
        name,
        summary,
        body,
        is_in_transaction,
        is_open,
        is_local,
        is_read,
        db: None,
        fields,
        success_responses,
        error_statuses,
        read,
    }
}

impl Endpoint {
    pub(super) const fn with(mut self, body: Body) -> Endpoint {
        self.body = body;
        self
    }

    pub(super) const fn in_transaction(mut self) -> Endpoint {
        self.is_in_transaction = true;
        self.db(DbField::Keys)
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
        (self.success_responses, self.error_statuses) = (success_responses, error_statuses);
        self
    }
}
