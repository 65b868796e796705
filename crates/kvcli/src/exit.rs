//! Defines kvcli's exit codes, and maps client errors and HTTP statuses to an exit code, a message and a hint.

use std::fmt::Display;
use std::io;
use std::process::ExitCode;

use kvd_client::{Error, ItemProblem, Problem, StatusCode};
use kvd_files::TildeError;
use kvd_types::Limit;

use crate::escape::escape;

/// The process exit codes. Scripts rely on these values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Ok = 0,
    Missing = 1,
    /// The command line or the request is invalid.
    Usage = 2,
    /// The server is unreachable, did not respond, or is temporarily unavailable.
    NotReachable = 3,
    /// The server reported an internal error, is too old, or is not a kvd server.
    Server = 4,
    /// A precondition failed, or the write conflicted with another write.
    Conflict = 5,
    /// Authentication or authorization failed.
    NotAuthorised = 6,
    /// A size, rate or capacity limit was exceeded.
    Limit = 7,
    /// An input file is unreadable or invalid, or the output could not be written.
    BadFile = 8,
    /// The user pressed Ctrl-C in `kvcli shell`, or has interrupted a cut-over from Redis. Elsewhere SIGINT terminates the
    /// process, which shells also report as 130.
    Interrupted = 130,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

impl Exit {
    /// Returns the exit code for a client error.
    pub(crate) fn of(error: &Error) -> Exit {
        match error {
            Error::BadUrl { .. } | Error::NotExpressible(_) | Error::BadTransactionId { .. } | Error::EmptyPrefix => {
                Exit::Usage
            }
            Error::KeyTooLong(_) | Error::PrefixTooLong { .. } | Error::KeyFitsNoUrl { .. } => Exit::Limit,
            Error::NotReachable { .. } | Error::ConnectionLost { .. } | Error::Timeout { .. } | Error::NoRuntime(_) => {
                Exit::NotReachable
            }
            Error::Unreadable { .. } => Exit::BadFile,
            Error::OtherStore { .. } => Exit::Conflict,
            Error::Interrupted { .. } => Exit::Interrupted,
            // The usual exit code of a 404 would report a missing key.
            Error::Refused { .. } if error.code() == Some("no-such-route") => Exit::Usage,
            Error::Refused { status, .. } => Exit::of_status(*status),
            _ => Exit::Server,
        }
    }

    fn of_status(status: StatusCode) -> Exit {
        match status.as_u16() {
            404 => Exit::Missing,
            400 | 405 | 406 | 415 | 416 | 422 => Exit::Usage,
            408 | 503 => Exit::NotReachable,
            409 | 410 | 412 => Exit::Conflict,
            401 | 403 | 421 => Exit::NotAuthorised,
            413 | 414 | 429 | 431 | 507 => Exit::Limit,
            _ => Exit::Server,
        }
    }
}

/// The error of a failed command, with its exit code and an optional hint.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// The message for standard error, or `None` to exit silently, as after a broken pipe.
    pub(crate) error: Option<anyhow::Error>,
    pub(crate) hint: Option<String>,
}

impl Failure {
    pub(crate) fn new(exit: Exit, error: impl Into<anyhow::Error>) -> Self {
        Failure { exit, error: Some(error.into()), hint: None }
    }

    /// Creates an error for an invalid command line.
    pub(crate) fn usage(message: impl Display) -> Self {
        Failure::new(Exit::Usage, anyhow::anyhow!("{message}"))
    }

    /// Creates an error from `detail` and the per-item errors of a rejected request.
    pub(crate) fn from_problem(problem: &Problem, detail: &str) -> Self {
        let error = anyhow::anyhow!("{detail}{}", items(problem.errors()));
        Failure::new(Exit::of_status(problem.status()), error)
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        // An interrupted read needs no message, because the user caused the interruption.
        if matches!(error, Error::Interrupted { is_write: false }) {
            return Failure { exit: Exit::Interrupted, error: None, hint: None };
        }

        let hint = splitting_hint(&error).or_else(|| hint(&error).map(str::to_owned));
        let failure = match error.problem() {
            Some(problem) if problem.code() == "wrong-type" => {
                Failure::from_problem(problem, without_rest_advice(problem.detail()))
            }
            Some(problem) if problem.code() == "no-such-route" => {
                Failure::usage("the server does not know this request")
            }
            Some(problem) => Failure::from_problem(problem, problem.detail()),
            None => Failure::new(Exit::of(&error), error),
        };
        Failure { hint, ..failure }
    }
}

impl From<TildeError> for Failure {
    fn from(error: TildeError) -> Self {
        Failure::new(Exit::Usage, error)
    }
}

/// Treats an I/O error as a failure to write to standard output. Callers report read errors themselves, with the file
/// name.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Failure { exit: Exit::Ok, error: None, hint: None };
        }
        Failure::new(Exit::BadFile, anyhow::Error::new(error).context("cannot write the output"))
    }
}

/// Removes the server's advice about routes and parameters from a wrong-type error, because the hint names kvcli's commands.
fn without_rest_advice(detail: &str) -> &str {
    ["; read ", "; select "].iter().find_map(|advice| detail.split_once(advice)).map_or(detail, |(cause, _)| cause)
}

/// Returns the server's limit on the items of a batch, if the request has exceeded it.
pub(crate) fn exceeded_items_max(error: &Error) -> Option<u64> {
    let limit = error.problem()?.limit()?;
    (limit.name == Limit::BatchItems.name()).then_some(limit.max)
}

fn splitting_hint(error: &Error) -> Option<String> {
    let items_max = exceeded_items_max(error)?;
    Some(format!(
        r"split the input with `split -l {items_max}`; for NUL-terminated keys, GNU split also needs `-t '\0'`"
    ))
}

fn hint(error: &Error) -> Option<&'static str> {
    let limit = error.problem().and_then(|problem| problem.limit()).map(|limit| &*limit.name);

    match error {
        _ if limit == Some(Limit::BatchBytes.name()) => Some("use fewer keys per command"),
        // The error message already says what to do.
        _ if error.is_disagreement() => None,
        // The hint says to restart with the original directory and options, because a server started in another
        // directory would not find the existing data.
        Error::NotReachable { .. } => Some(
            "restart the server with its original directory and options (`kvd start` starts a new one), or specify \
             the server with --url or KVD_URL",
        ),
        _ if error.outcome_is_unknown() => Some(
            "check with `kvcli get` or `kvcli head` whether the write was \
             applied before you retry",
        ),
        _ if error.code() == Some("transaction-ended") => {
            Some("start a new transaction with export KVD_TX=$(kvcli tx begin), or unset KVD_TX to run without one")
        }
        _ if error.is_conflict() => Some("start a new transaction and repeat its commands"),
        _ if error.code() == Some("wrong-type") => Some(
            "`kvcli head KEY` shows the type, `kvcli members KEY` prints a collection, and `kvcli get KEY` prints a string",
        ),
        _ if error.code() == Some("no-such-route") => {
            Some("remove any path from the URL, unless it is a reverse proxy's")
        }
        _ if error.code() == Some("not-an-integer") => Some(
            "`kvcli get KEY --json` shows the exact value; a value written by `echo` or an editor usually ends \
                 in a newline",
        ),
        Error::OtherStore { .. } => Some("to read the current keys and watch from there, use `kvcli watch --initial`"),
        Error::BadAnswer { .. } => Some("check that the URL points to a kvd server"),
        Error::ConnectionLost { .. } => {
            Some("try again; if the error persists, check that the URL uses the REST port (7480 by default)")
        }
        _ if error.code() == Some("unauthenticated") => Some(
            "save a token with `kvcli login URL`, or set KVD_TOKEN_FILE; to create a token, run `kvd token create \
             NAME --write` on the server",
        ),
        Error::BadUrl { reason, .. } if reason.ends_with("`plain`") => Some(
            "use `kvcli login URL --plain` to allow \
             sending the token unencrypted",
        ),
        _ if error.code() == Some("journal-failed") => Some(
            "back up the data with `kvcli export -f FILE` and the same --url, fix the server's disk, then \
                 restart the server",
        ),
        // The error message says what to do, and a retry alone would not help.
        _ if matches!(error.code(), Some("memory-full" | "disk-full" | "no-snapshot")) => None,
        _ if error.is_retryable() => Some("try again"),
        _ => None,
    }
}

/// Formats the per-item errors of a request, one per line.
fn items(errors: &[ItemProblem]) -> String {
    const LINES_MAX: usize = 10;
    let mut lines: String = errors.iter().take(LINES_MAX).map(|item| format!("\n  {}", line(item))).collect();
    if errors.len() > LINES_MAX {
        lines.push_str(&format!("\n  and {} more", errors.len() - LINES_MAX));
    }
    lines
}

fn line(item: &ItemProblem) -> String {
    let name = match (&item.key, &item.pointer) {
        (Some(key), _) => format!("`{}`", escape(key.as_bytes())),
        (None, Some(pointer)) => pointer.clone(),
        (None, None) => "the key".to_owned(),
    };
    match (&item.detail, &item.have) {
        (Some(detail), _) => format!("{name}: {detail}"),
        (None, Some(Some(etag))) if etag.revision.0 == 0 => format!("{name} was written in this transaction"),
        (None, Some(Some(etag))) => format!("{name} is at revision {}", etag.revision),
        (None, Some(None)) => format!("{name} is missing"),
        (None, None) => name,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn http_statuses_map_to_documented_exit_codes() {
        for (statuses, exit) in [
            (&[404][..], 1),
            (&[400, 405, 406, 415, 416, 422], 2),
            (&[408, 503], 3),
            (&[500, 501, 502, 504, 599], 4),
            (&[409, 410, 412], 5),
            (&[401, 403, 421], 6),
            (&[413, 414, 429, 431, 507], 7),
            (&[301, 418], 4),
        ] {
            for status in statuses {
                let status = StatusCode::from_u16(*status).unwrap();
                assert_eq!(
                    Exit::of(&Error::Refused { status, is_write: false, problem: None }) as u8,
                    exit,
                    "{status}"
                );
            }
        }
    }

    #[test]
    fn client_errors_map_to_exit_codes() {
        let address = || "http://127.0.0.1:1".to_owned();
        let too_long = kvd_client::Key::new(vec![0; 70_000]).unwrap_err();
        for (error, exit) in [
            (Error::BadUrl { url: address(), reason: "" }, 2),
            (Error::NotReachable { address: address(), source: "refused".into() }, 3),
            (Error::ConnectionLost { address: address(), is_write: true, source: "reset".into() }, 3),
            (Error::Timeout { address: address(), timeout: Duration::ZERO, is_write: false }, 3),
            (Error::BadAnswer { address: address(), is_write: false, reason: String::new() }, 4),
            (Error::Unreadable { source: "an I/O error".into() }, 8),
            (Error::OtherStore { address: address(), watched: "1".into(), found: "2".into() }, 5),
            (Error::KeyTooLong(too_long), 7),
            (Error::PrefixTooLong { prefix_bytes: 70_000 }, 7),
            (Error::KeyFitsNoUrl { key_bytes: 60_000 }, 7),
            (Error::BadTransactionId { id: "x".into() }, 2),
            (Error::EmptyPrefix, 2),
        ] {
            assert_eq!(Exit::of(&error) as u8, exit, "{error}");
        }
    }

    #[test]
    fn unknown_write_outcome_is_reported() {
        let error = Error::ConnectionLost { address: "http://h:1".into(), is_write: true, source: "reset".into() };
        let failure = Failure::from(error);
        let message = failure.error.unwrap().to_string();
        assert!(message.ends_with("the write may or may not have been applied"), "{message}");
        assert!(failure.hint.unwrap().contains("before you retry"));
    }

    #[test]
    fn broken_pipe_exits_silently() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(failure.error.is_none() && failure.exit == Exit::Ok);

        let failure = Failure::from(io::Error::from(io::ErrorKind::StorageFull));
        assert!(failure.error.is_some() && failure.exit == Exit::BadFile);
    }
}
