//! The table of REST error codes, with their statuses and titles. A test compares it with docs/reference/rest-problems.md.

use http::StatusCode;

/// A type of error response.
#[derive(Debug, PartialEq, Eq)]
pub struct Code {
    /// The stable identifier that programs can match on.
    pub name: &'static str,
    pub status: StatusCode,
    /// A short summary, shared by all errors with this code.
    pub title: &'static str,
    /// Whether the same request may succeed if it is retried later.
    pub retryable: bool,
}

macro_rules! codes {
    ($($constant:ident = $name:literal $status:ident $title:literal $($retryable:ident)?;)*) => {
        $(pub(crate) const $constant: &Code = &Code {
            name: $name,
            status: StatusCode::$status,
            title: $title,
            retryable: codes!(@ $($retryable)?),
        };)*

        /// All error codes, ordered by status. A name appears twice if it is used with two statuses.
        pub const CODES: &[&Code] = &[$($constant),*];
    };
    (@) => { false };
    (@ retryable) => { true };
}

codes! {
    BAD_KEY = "bad-key" BAD_REQUEST "Bad key";
    BAD_QUERY = "bad-query" BAD_REQUEST "Bad query";
    BAD_HEADER = "bad-header" BAD_REQUEST "Bad header";
    BAD_CURSOR = "bad-cursor" BAD_REQUEST "Bad cursor";
    STALE_CURSOR = "stale-cursor" BAD_REQUEST "Stale cursor";
    MALFORMED_BODY = "malformed-body" BAD_REQUEST "Malformed body";
    UNEXPECTED_BODY = "unexpected-body" BAD_REQUEST "Unexpected body";
    PAGE_LIMIT_EXCEEDED = "limit-exceeded" BAD_REQUEST "Limit exceeded";
    FUTURE_REVISION = "future-revision" BAD_REQUEST "Future revision";
    UNSUPPORTED = "unsupported" BAD_REQUEST "Not supported";
    TLS_REQUIRED = "tls-required" BAD_REQUEST "TLS required";
    COMMAND_FAILED = "command-failed" BAD_REQUEST "Command failed";
    UNAUTHENTICATED = "unauthenticated" UNAUTHORIZED "Unauthenticated";
    FORBIDDEN = "forbidden" FORBIDDEN "Forbidden";
    CROSS_SITE = "cross-site" FORBIDDEN "Cross-site request";
    NOT_FOUND = "not-found" NOT_FOUND "Not found";
    NO_SUCH_ROUTE = "no-such-route" NOT_FOUND "No such route";
    METHOD_NOT_ALLOWED = "method-not-allowed" METHOD_NOT_ALLOWED "Method not allowed";
    NOT_ACCEPTABLE = "not-acceptable" NOT_ACCEPTABLE "Not acceptable";
    REQUEST_TIMEOUT = "request-timeout" REQUEST_TIMEOUT "Request timeout" retryable;
    CONFLICT = "conflict" CONFLICT "Conflict" retryable;
    MEMBERS_UNCHANGED = "members-unchanged" CONFLICT "Members unchanged";
    READ_ONLY = "read-only" CONFLICT "Read-only";
    MIXED_ACCESS = "mixed-access" CONFLICT "Mixed access modes";
    TX_BUSY = "tx-busy" CONFLICT "Transaction busy" retryable;
    OPERATION_CONDITION = "precondition-failed" CONFLICT "Precondition failed";
    NOT_AN_INTEGER = "not-an-integer" CONFLICT "Not an integer";
    NOT_A_NUMBER = "not-a-number" CONFLICT "Not a number";
    OVERFLOW = "overflow" CONFLICT "Overflow";
    WRONG_TYPE = "wrong-type" CONFLICT "Wrong type";
    INVALID_OPERATION = "invalid-operation" CONFLICT "Invalid operation";
    HISTORY_OFF = "history-off" CONFLICT "History is off";
    TRANSACTION_ENDED = "transaction-ended" GONE "Transaction ended";
    VERSION_DROPPED = "version-dropped" GONE "Version dropped";
    SNAPSHOT_TOO_OLD = "snapshot-too-old" GONE "Snapshot too old";
    PRECONDITION_FAILED = "precondition-failed" PRECONDITION_FAILED "Precondition failed";
    LIMIT_EXCEEDED = "limit-exceeded" PAYLOAD_TOO_LARGE "Limit exceeded";
    UNSUPPORTED_MEDIA_TYPE = "unsupported-media-type" UNSUPPORTED_MEDIA_TYPE "Unsupported media type";
    RANGE_NOT_SATISFIABLE = "range-not-satisfiable" RANGE_NOT_SATISFIABLE "Range not satisfiable";
    UNKNOWN_HOST = "unknown-host" MISDIRECTED_REQUEST "Unknown host";
    INVALID_ITEM = "invalid-item" UNPROCESSABLE_ENTITY "Invalid item";
    DUPLICATE_KEY = "duplicate-key" UNPROCESSABLE_ENTITY "Duplicate key";
    INCOMPLETE_FILE = "incomplete-file" UNPROCESSABLE_ENTITY "Incomplete file";
    EMPTY_BATCH = "empty-batch" UNPROCESSABLE_ENTITY "Empty batch";
    BAD_CONFIGURATION = "bad-configuration" UNPROCESSABLE_ENTITY "Bad configuration";
    SCAN_IN_TRANSACTION = "scan-in-transaction" UNPROCESSABLE_ENTITY "Scan in a transaction";
    NOT_IN_TRANSACTION = "not-in-transaction" UNPROCESSABLE_ENTITY "Not in a transaction";
    CROSS_PARTITION = "cross-partition" UNPROCESSABLE_ENTITY "Cross-partition request";
    TOO_MANY_TRANSACTIONS = "too-many-transactions" TOO_MANY_REQUESTS "Too many transactions" retryable;
    INTERNAL = "internal" INTERNAL_SERVER_ERROR "Internal error";
    NOT_IMPLEMENTED = "not-implemented" NOT_IMPLEMENTED "Not implemented";
    BUSY = "busy" SERVICE_UNAVAILABLE "Busy" retryable;
    LOADING = "loading" SERVICE_UNAVAILABLE "Loading" retryable;
    NO_LEADER = "no-leader" SERVICE_UNAVAILABLE "No leader" retryable;
    BEHIND = "behind" SERVICE_UNAVAILABLE "Behind" retryable;
    UNHEALTHY = "unhealthy" SERVICE_UNAVAILABLE "Unhealthy" retryable;
    CLOSED = "closed" SERVICE_UNAVAILABLE "Closed" retryable;
    JOURNAL_FAILED = "journal-failed" SERVICE_UNAVAILABLE "Journal failed" retryable;
    NO_SNAPSHOT = "no-snapshot" SERVICE_UNAVAILABLE "No snapshot" retryable;
    OUTCOME_UNKNOWN = "outcome-unknown" SERVICE_UNAVAILABLE "Outcome unknown";
    DISK_FULL_NOT_READY = "disk-full" SERVICE_UNAVAILABLE "Disk full" retryable;
    MEMORY_FULL = "memory-full" INSUFFICIENT_STORAGE "Memory full" retryable;
    DISK_FULL = "disk-full" INSUFFICIENT_STORAGE "Disk full" retryable;
}
