//! Interactive transactions: begin, commit, abort, and the retry rules for conflicts and lost responses.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::StatusCode;
use kvd_rest::body::{BeginAnswer, CommitAnswer};
use kvd_rest::transaction::Mode;
use kvd_types::Revision;

use crate::error::TRANSIENT_CODES;
use crate::retry::{Attempts, Policy};
use crate::scope::Scope;
use crate::{Client, Error, answer, verbs};

/// An open interactive transaction. It dereferences to a client whose requests run inside the transaction. Clones are
/// cheap.
///
/// Reads see a snapshot from the start of the transaction, plus the transaction's own writes. The writes become visible
/// to other clients atomically on commit. The transaction takes no locks, and accepts one request at a time. If it is
/// dropped without a commit or abort, the server aborts it about 30 s after its last request.
#[derive(Clone, Debug)]
pub struct Tx {
    /// A client that sends the transaction ID with every request.
    client: Client,
    scope: Arc<Scope>,
    /// The server's response to the begin request. `None` if the transaction was attached by ID.
    begun: Option<BeginAnswer>,
}

/// Exposes the client's methods, which then run inside the transaction. The server rejects a key listing in a
/// read-write transaction with 422 `scan-in-transaction`, and other unsupported operations with 400 `unsupported`.
impl Deref for Tx {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl Client {
    /// Begins an interactive transaction.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 429 if the server's limit on open transactions is reached.
    pub async fn begin(&self, mode: Mode) -> Result<Tx, Error> {
        let begun: BeginAnswer = self.unscoped(verbs::begin(mode), answer::document).await?;
        Ok(Tx { begun: Some(begun.clone()), ..self.within(&begun.id)? })
    }

    /// Attaches to an existing transaction by its ID, such as one that another process began.
    ///
    /// # Errors
    /// Returns [`Error::BadTransactionId`] if `id` is malformed. An unknown ID is not detected until the first request.
    pub fn within(&self, id: &str) -> Result<Tx, Error> {
        let id = id.parse().map_err(|()| Error::BadTransactionId { id: id.to_owned() })?;
        let scope = Arc::new(Scope { id, conflicted: AtomicBool::new(false), ended: AtomicBool::new(false) });
        Ok(Tx { client: self.scoped(Arc::clone(&scope)), scope, begun: None })
    }

    /// Runs `body` in a read-only transaction, so that all its reads see the same revision.
    ///
    /// ```no_run
    /// # async fn example(client: kvd_client::Client) -> Result<(), kvd_client::Error> {
    /// let sum = client
    ///     .view(|tx| async move {
    ///         let mut sum = 0;
    ///         let mut pages = tx.pages(kvd_client::ListOptions::of_prefix("order/"));
    ///         while let Some(page) = pages.next_page().await? {
    ///             sum += page.items.len();
    ///         }
    ///         Ok::<_, kvd_client::Error>(sum)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns any error from `body` or [`begin`](Client::begin). Reads fail with [`Error::Refused`] and status 410 if
    /// the transaction runs so long that the server no longer retains its revision.
    pub async fn view<T, E, F>(&self, body: impl FnOnce(Tx) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let tx = self.begin_with_retry(Mode::ReadOnly, &mut Attempts::new(Policy::CONFLICT)).await?;
        let outcome = body(tx.clone()).await;
        tx.abandon().await;
        outcome
    }

    /// Runs `body` in a read-write transaction and commits its writes atomically.
    ///
    /// ```no_run
    /// # async fn example(client: kvd_client::Client) -> Result<(), kvd_client::Error> {
    /// let left = client
    ///     .update(|tx| async move {
    ///         let stock = tx.get("stock").await?.map_or(0, |value| value.bytes.len());
    ///         if stock > 0 {
    ///             tx.set("stock", vec![b'x'; stock - 1]).await?;
    ///             tx.set("sold/1", "me").await?;
    ///         }
    ///         Ok::<_, kvd_client::Error>(stock)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Retries
    /// **`body` may run more than once**, so its side effects must be safe to repeat. If another client changes a key
    /// that `body` has read, the writes are discarded and `body` runs in a new transaction, up to 20 more times, with
    /// randomized exponential backoff.
    ///
    /// If the response to the commit is lost, the client resends the commit and the server returns the original result.
    /// `body` does not run again in that case.
    ///
    /// # Errors
    /// If `body` fails, its writes are discarded and its error is returned. If the commit fails, [`Error::is_conflict`]
    /// means that every attempt conflicted, and [`Error::outcome_is_unknown`] means that the commit may have been
    /// applied.
    pub async fn update<T, E, F>(&self, mut body: impl FnMut(Tx) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let mut attempts = Attempts::new(Policy::CONFLICT);
        loop {
            let tx = self.begin_with_retry(Mode::ReadWrite, &mut attempts).await?;
            let outcome = body(tx.clone()).await;
            if let Conclusion::Ended(outcome) = tx.conclude(outcome, &mut attempts).await {
                return outcome;
            }
        }
    }

    /// Begins a transaction, retrying while the server returns a retryable error.
    pub(crate) async fn begin_with_retry(&self, mode: Mode, attempts: &mut Attempts) -> Result<Tx, Error> {
        loop {
            match self.begin(mode).await {
                Err(error @ Error::Refused { .. }) if error.is_retryable() => {
                    if !attempts.again().await {
                        return Err(error);
                    }
                }
                outcome => return outcome,
            }
        }
    }
}

/// The outcome of one attempt to run a read-write transaction.
pub(crate) enum Conclusion<T, E> {
    /// The transaction finished with this result.
    Ended(Result<T, E>),
    /// The transaction conflicted, and its body should run again.
    Again,
}

impl Tx {
    /// Returns the transaction ID, which another process can pass to [`Client::within`] to continue the transaction.
    pub fn id(&self) -> String {
        self.scope.id.to_string()
    }

    /// Returns the server's response to the begin request, which includes the read revision and the idle timeout.
    /// Returns `None` if the transaction was attached by ID.
    pub fn begun(&self) -> Option<&BeginAnswer> {
        self.begun.as_ref()
    }

    /// Returns whether a response has shown that the transaction is over: committed, rejected by a conflict, aborted,
    /// or ended by the server.
    pub fn has_ended(&self) -> bool {
        // Relaxed is sufficient: the flag was set by a request that the caller has awaited.
        self.scope.ended.load(Ordering::Relaxed)
    }

    /// Commits the transaction and returns the revision at which its writes became visible.
    ///
    /// If the response is lost, the client resends the commit. The server remembers the result for a minute and never
    /// commits twice.
    ///
    /// # Errors
    /// - [`Error::is_conflict`]: a key that the transaction read has changed. No writes were applied, and a new
    ///   transaction may succeed.
    /// - Status 410: the transaction has already ended.
    /// - [`Error::outcome_is_unknown`]: the client could not learn the result, and the commit may have been applied.
    pub async fn commit(&self) -> Result<Revision, Error> {
        let mut attempts = Attempts::new(Policy::LOST_ANSWER);
        let mut lost: Option<Error> = None;
        loop {
            let error = match self.client.unscoped(verbs::commit(self.scope.id), answer::document).await {
                Ok(CommitAnswer { revision }) => {
                    self.scope.end();
                    return Ok(revision);
                }
                Err(error) => error,
            };
            self.scope.note(&error);
            if error.is_conflict() {
                self.scope.end();
            }

            let should_resend = match &error {
                // The first commit request may still be in flight.
                Error::NotReachable { .. } => lost.is_some(),
                _ if error.code().is_some_and(|code| code == "tx-busy" || TRANSIENT_CODES.contains(&code)) => {
                    lost.is_some()
                }
                // `outcome-unknown` is the server's final response, for example after a disk failure, so do not resend
                // the commit.
                _ => error.outcome_is_unknown() && error.code() != Some("outcome-unknown"),
            };
            if !should_resend {
                return Err(match lost {
                    // The server has forgotten the transaction, so its outcome is still unknown. Return the original
                    // error.
                    Some(lost) if error.status() == Some(StatusCode::GONE) => lost,
                    _ => error,
                });
            }

            let first = lost.take().unwrap_or(error);
            if !attempts.again().await {
                return Err(first);
            }
            lost = Some(first);
        }
    }

    /// Aborts the transaction and discards its writes.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 410 if the transaction has already ended.
    pub async fn abort(&self) -> Result<(), Error> {
        let outcome = self.client.unscoped(verbs::abandon(self.scope.id), answer::success).await;
        match &outcome {
            Ok(()) => self.scope.end(),
            Err(error) => self.scope.note(error),
        }
        outcome
    }

    /// Aborts the transaction and ignores any error.
    pub(crate) async fn abandon(&self) {
        // Ignore a failed abort: the transaction will time out on the server, and the caller needs the result of its
        // own closure instead.
        let _ = self.abort().await;
    }

    /// Commits if the body succeeded and aborts if it failed. Returns whether the body must run again.
    pub(crate) async fn conclude<T, E: From<Error>>(
        &self,
        outcome: Result<T, E>,
        attempts: &mut Attempts,
    ) -> Conclusion<T, E> {
        match outcome {
            Ok(value) => match self.commit().await {
                Ok(_) => Conclusion::Ended(Ok(value)),
                Err(error) if error.is_conflict() && attempts.again().await => Conclusion::Again,
                Err(error) => Conclusion::Ended(Err(error.into())),
            },
            Err(error) => {
                self.abandon().await;
                // Relaxed is sufficient: the flag was set by a request that the body has awaited.
                let conflicted = self.scope.conflicted.load(Ordering::Relaxed);
                if conflicted && attempts.again().await { Conclusion::Again } else { Conclusion::Ended(Err(error)) }
            }
        }
    }
}
