//! The body of `/v1/admin/access`, and the `Kvd-Writer` header.

use kvd_types::ReadOnly;
use serde::{Deserialize, Serialize};

use super::body::Format;
use super::code::{BAD_HEADER, INVALID_ITEM, MIXED_ACCESS};
use super::problem::Problem;
use super::response::{Response, ResponseBuilder};
use crate::headers::FieldValue;

/// The header with which a request names its writer.
pub const KVD_WRITER: &str = "kvd-writer";

/// The access mode in JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessBody {
    pub mode: AccessKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writer: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AccessKind {
    ReadWrite,
    ReadOnly,
}

/// Parses the body of a PUT. Returns `None` for the read-write mode.
pub fn parse(body: &[u8]) -> Result<Option<ReadOnly>, Problem> {
    let invalid = |why: String| Problem::new(INVALID_ITEM, why);
    match serde_json::from_slice(body).map_err(|error| invalid(format!("invalid access mode: {error}")))? {
        AccessBody { mode: AccessKind::ReadOnly, writer, reason } => {
            ReadOnly::new(writer, reason).map(Some).map_err(invalid)
        }
        AccessBody { writer: None, reason: None, .. } => Ok(None),
        _ => Err(invalid("`writer` and `reason` apply only to the mode read-only; omit them".to_owned())),
    }
}

/// Validates the value of `Kvd-Writer`.
pub(crate) fn writer(value: FieldValue<'_>, is_in_transaction: bool) -> Result<&str, Problem> {
    if is_in_transaction {
        return Err(Problem::new(
            BAD_HEADER,
            "an open transaction cannot have a writer; omit Kvd-Writer, or use /v1/txn",
        ));
    }

    let name = value.to_str().unwrap_or_default();
    ReadOnly::check_writer(name).map(|()| name).map_err(|why| Problem::new(BAD_HEADER, format!("Kvd-Writer: {why}")))
}

/// Returns the 409 error for a store whose partitions have different access modes.
pub fn mixed(read_only: usize, partitions: usize) -> Problem {
    let detail = format!(
        "the partitions have different access modes, because a change is in progress or was interrupted: {read_only} of \
         {partitions} are read-only. Repeat the change, or run `kvcli access read-only` or `kvcli access read-write`"
    );
    Problem::new(MIXED_ACCESS, detail)
}

impl ResponseBuilder {
    /// Builds the response to `GET /v1/admin/access`.
    pub fn access(&self, mode: Option<&ReadOnly>) -> Response {
        let body = AccessBody {
            mode: if mode.is_some() { AccessKind::ReadOnly } else { AccessKind::ReadWrite },
            writer: mode.and_then(ReadOnly::writer).map(str::to_owned),
            reason: mode.and_then(ReadOnly::reason).map(str::to_owned),
        };
        self.text(Format::Json.content_type(), serde_json::to_vec(&body).expect("the body has only strings").into())
    }
}
