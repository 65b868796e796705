//! The client's error type. Its variants and methods let callers handle failures without parsing messages.

use std::error::Error as StdError;
use std::io;
use std::time::Duration;

use http::StatusCode;
use kvd_rest::body::NoBatchForm;
use kvd_rest::problem::Problem;
use kvd_types::KeyTooLong;

/// The codes of transient errors for which the server did not execute the request, so the client can try another
/// server.
pub(crate) const TRANSIENT_CODES: [&str; 5] = ["loading", "closed", "no-leader", "behind", "unhealthy"];

/// An error from a client call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server URL is invalid or unsafe to use.
    #[error("cannot use `{url}` as a kvd server address: {reason}")]
    BadUrl {
        /// The URL as the caller supplied it.
        url: String,
        /// A description of the problem and how to fix it.
        reason: &'static str,
    },
    /// The blocking client could not set up its runtime or signal handler, for example because file descriptors ran
    /// out. Nothing was sent.
    #[error("cannot set up the async runtime")]
    NoRuntime(#[source] io::Error),
    /// The key exceeds the maximum key length. Nothing was sent.
    #[error(transparent)]
    KeyTooLong(#[from] KeyTooLong),
    /// The operation cannot be encoded as a request, for example because its condition is supported only in HTTP
    /// headers and the request needs a batch body. Nothing was sent.
    #[error(
        "{0}: a request body cannot contain a condition on several versions, an absolute expiry in a transaction, \
         or a key outside the client's database"
    )]
    NotExpressible(#[from] NoBatchForm),
    /// The prefix exceeds the maximum key length. Nothing was sent.
    #[error("a prefix of {prefix_bytes} bytes exceeds the maximum key length")]
    PrefixTooLong {
        /// The length of the prefix in bytes.
        prefix_bytes: usize,
    },
    /// A token's name is too long for a URL. This error is not returned for keys, because a long key is sent in the body.
    #[error("a key of {key_bytes} bytes is too long for a URL")]
    KeyFitsNoUrl {
        /// The length of the key in bytes.
        key_bytes: usize,
    },
    /// The transaction ID is malformed. Nothing was sent.
    #[error("invalid transaction ID `{id}`: expected 32 hexadecimal digits")]
    BadTransactionId {
        /// The ID as the caller supplied it.
        id: String,
    },
    /// A delete by prefix was given an empty prefix, which would delete every key. Nothing was sent.
    #[error("an empty prefix matches every key; to delete all keys, request that explicitly")]
    EmptyPrefix,
    /// The client could not connect to any server. Nothing was sent.
    #[error("cannot reach a kvd server at {address}")]
    NotReachable {
        /// The addresses that were tried. Each address except the last is followed by its error.
        address: String,
        /// The error for the last address.
        source: Cause,
    },
    /// The connection was lost after the client had started to send the request.
    #[error("lost the connection to {address} before the response arrived{}", unknown_outcome(.is_write))]
    ConnectionLost {
        /// The server's address.
        address: String,
        /// Whether the request was a write. If so, it may or may not have been applied.
        is_write: bool,
        /// The underlying I/O or HTTP error.
        source: Cause,
    },
    /// The data to upload could not be read to the end. The server may have applied part of it.
    #[error("cannot read the data to upload")]
    Unreadable {
        /// The error from the reader.
        source: Cause,
    },
    /// The response did not arrive within the request timeout.
    #[error("{address} did not respond within {timeout:?}{}", unknown_outcome(.is_write))]
    Timeout {
        /// The server's address.
        address: String,
        /// The configured request timeout.
        timeout: Duration,
        /// Whether the request was a write. If so, it may or may not have been applied.
        is_write: bool,
    },
    /// The call was cancelled by Ctrl-C. See [`crate::blocking::Client::catch_interrupts`].
    #[error("interrupted{}", unknown_outcome(.is_write))]
    Interrupted {
        /// Whether the call was a write. If so, it may or may not have been applied.
        is_write: bool,
    },
    /// The server returned an error response.
    #[error("{}", refusal(.status, .problem))]
    Refused {
        /// The HTTP status code.
        status: StatusCode,
        /// Whether the request was a write.
        is_write: bool,
        /// The problem details. `None` if the response has none, as when it comes from a proxy or the server's HTTP
        /// parser.
        problem: Option<Problem>,
    },
    /// A watch cannot resume because the server's store was replaced (its epoch changed). Changes may have been missed.
    #[error("{address} now serves a different store ({found}) from the watched store ({watched})")]
    OtherStore {
        /// The server's address.
        address: String,
        /// The epoch of the store that was watched.
        watched: String,
        /// The epoch of the store that the server has now.
        found: String,
    },
    /// The server is older than this client supports. Of an import, it may have applied a part.
    #[error(
        "the server at {address} runs kvd {version}, but this client needs {required} or later; upgrade the server"
    )]
    OldServer {
        /// The server's address.
        address: String,
        /// The server's version.
        version: String,
        /// The oldest version that this client supports.
        required: String,
    },
    /// The response cannot be decoded. The server is not kvd, or it uses a newer protocol.
    #[error("invalid response from {address}: {reason}{}", unknown_outcome(.is_write))]
    BadAnswer {
        /// The server's address.
        address: String,
        /// Whether the request was a write. If so, it may or may not have been applied.
        is_write: bool,
        /// A description of the problem with the response.
        reason: String,
    },
}

/// The underlying cause of a connection error.
pub type Cause = Box<dyn StdError + Send + Sync>;

/// A connection failure caused by the client's or server's configuration rather than by the network.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ConfigMismatch {
    pub(crate) text: String,
    /// Whether the server rejected the TLS handshake, in which case it did not execute the request.
    pub(crate) is_refusal: bool,
}

impl ConfigMismatch {
    pub(crate) fn new(text: impl ToString) -> Self {
        ConfigMismatch { text: text.to_string(), is_refusal: false }
    }
}

impl Error {
    /// Returns whether the call may succeed later and can be repeated without applying a write twice.
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::NotReachable { .. } => !self.is_disagreement(),
            Error::ConnectionLost { is_write, .. } | Error::Timeout { is_write, .. } => !is_write,
            Error::Refused { problem: Some(problem), .. } => problem.is_retryable() && !self.outcome_is_unknown(),
            _ => false,
        }
    }

    /// Returns whether a write may have been applied despite this error.
    pub fn outcome_is_unknown(&self) -> bool {
        match self {
            Error::ConnectionLost { is_write, .. }
            | Error::Timeout { is_write, .. }
            | Error::Interrupted { is_write }
            | Error::BadAnswer { is_write, .. } => *is_write,
            // A proxy may have forwarded the request before it failed. Errors from kvd itself include problem details.
            Error::Refused { status, is_write, problem: None } => *is_write && status.is_server_error(),
            Error::Refused { status, is_write, problem: Some(problem) } => {
                *is_write && (*status == StatusCode::INTERNAL_SERVER_ERROR || problem.code() == "outcome-unknown")
            }
            _ => false,
        }
    }

    /// Returns whether the connection failed because of TLS or token settings rather than the network. To fix such an
    /// error, change the client's or the server's configuration.
    pub fn is_disagreement(&self) -> bool {
        match self {
            Error::NotReachable { source, .. } | Error::ConnectionLost { source, .. } => source.is::<ConfigMismatch>(),
            _ => false,
        }
    }

    /// Returns whether a transaction conflicted with another commit. None of its writes were applied, and a new
    /// transaction may succeed.
    pub fn is_conflict(&self) -> bool {
        self.code() == Some("conflict")
    }

    /// Returns the HTTP status if the server returned an error response.
    pub fn status(&self) -> Option<StatusCode> {
        match self {
            Error::Refused { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// Returns the problem details that the server sent, if any.
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Error::Refused { problem, .. } => problem.as_ref(),
            _ => None,
        }
    }

    /// Returns the server's stable error code, such as `precondition-failed` or `limit-exceeded`.
    pub fn code(&self) -> Option<&str> {
        self.problem().map(Problem::code)
    }
}

fn unknown_outcome(is_write: &bool) -> &'static str {
    if *is_write { "; the write may or may not have been applied" } else { "" }
}

fn refusal(status: &StatusCode, problem: &Option<Problem>) -> String {
    match problem {
        Some(problem) => problem.detail().to_owned(),
        None => format!("the server returned {status}"),
    }
}
