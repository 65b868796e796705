//! Shows and changes the store's access mode through `/v1/admin/access`.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Uri};
use kvd_rest::access::{AccessBody, AccessKind};

use crate::exchange::Outgoing;
use crate::{Client, Error, answer, request};

const ROUTE: &str = "/v1/admin/access";

/// Whether a store accepts writes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessMode {
    /// Whether the store refuses writes with the code `read-only`.
    pub is_read_only: bool,
    /// The name under which a client may write to the read-only store. See [`Client::as_writer`].
    pub writer: Option<String>,
    /// The explanation that refused clients see.
    pub reason: Option<String>,
}

impl AccessMode {
    /// Returns the mode of a store that accepts writes.
    pub fn read_write() -> AccessMode {
        AccessMode { is_read_only: false, writer: None, reason: None }
    }

    /// Returns the mode of a store that refuses writes. An empty reason counts as none.
    pub fn read_only(reason: impl Into<String>) -> AccessMode {
        AccessMode { is_read_only: true, writer: None, reason: Some(reason.into()).filter(|reason| !reason.is_empty()) }
    }

    /// Exempts one writer from the read-only mode. A name has 1 to 128 printable ASCII characters, and no spaces.
    #[must_use]
    pub fn with_writer(self, name: impl Into<String>) -> AccessMode {
        AccessMode { writer: Some(name.into()), ..self }
    }
}

impl Client {
    /// Returns the store's access mode.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with the code `mixed-access` if partitions have different modes.
    pub async fn access(&self) -> Result<AccessMode, Error> {
        let request = request::bodiless(Method::GET, Uri::from_static(ROUTE));
        let AccessBody { mode, writer, reason } =
            self.unscoped(Outgoing { request, is_write: false }, answer::json).await?;
        Ok(AccessMode { is_read_only: mode == AccessKind::ReadOnly, writer, reason })
    }

    /// Changes the store's access mode. On success, all writes that the previous mode admitted are visible.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 403 if the client is not an administrator. After an outage or a timeout, the
    /// change may be incomplete, and it is safe to repeat it.
    pub async fn set_access(&self, access: &AccessMode) -> Result<(), Error> {
        let mode = if access.is_read_only { AccessKind::ReadOnly } else { AccessKind::ReadWrite };
        let body = AccessBody { mode, writer: access.writer.clone(), reason: access.reason.clone() };
        let body = Bytes::from(serde_json::to_vec(&body).expect("the body has only strings"));
        let mut request = request::bodiless(Method::PUT, Uri::from_static(ROUTE)).map(|_| body);
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.unscoped(Outgoing { request, is_write: true }, answer::success).await
    }

    /// Returns a client whose writes succeed only while the store is read-only with the writer `name`. The client cannot
    /// begin transactions. The server rejects every request if the name is invalid.
    #[must_use]
    pub fn as_writer(&self, name: impl AsRef<str>) -> Client {
        let mut client = self.clone();
        // A name that no header can carry is sent as the empty name, which the server rejects with an explanation.
        client.writer = Some(HeaderValue::from_str(name.as_ref()).unwrap_or(HeaderValue::from_static("")));
        client
    }
}
