//! A lock as a key with a time to live. Its value names the holder, and every later write checks that value, so a request can be
//! repeated after a lost response, and never changes another holder's lock.
//!
//! The holder measures the time to live from when it sent a request, so it gives up before the server lets the key expire.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::anyhow;
use kvd_client::{Bytes, Client, Command, Condition, Error, Key, Revision, Set, StatusCode, Ttl, Txn};
use kvd_platform::time_since_boot;
use tokio::time::sleep;

use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::render::{self, Output};

/// The pause between attempts to acquire, renew or release the lock.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How often the holder checks its clock. A timer would not notice that the machine was suspended.
const CHECK_PERIOD: Duration = Duration::from_millis(20);

/// How long a client that waits for the lock tolerates an unavailable store.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// The lock is renewed after this share of its time to live, and given up this long before it can expire.
const TTL_SHARE: u32 = 5;

pub(super) const TAKEN: &str = "it has expired, was deleted or has another owner";

pub(super) struct Lease {
    client: Client,
    pub(super) key: Key<'static>,
    /// The value of the key, which no other process uses.
    owner: Bytes,
    ttl: Duration,
    /// The time since boot before which the key cannot expire.
    valid_until: Cell<Duration>,
}

impl Lease {
    pub(super) fn new(client: Client, key: Key<'static>, ttl: Duration) -> Result<Lease, Failure> {
        let nonce = getrandom::u64().map_err(|error| Error::NoRuntime(error.into()))?;
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let owner = format!("process {} on {host} ({nonce:016x})", std::process::id());
        Ok(Lease { client, key, owner: owner.into(), ttl, valid_until: Cell::default() })
    }

    /// Waits up to `wait` for the lock, and returns its fencing revision.
    pub(super) async fn acquire(&self, wait: Option<Duration>, output: &mut Output) -> Result<Revision, Failure> {
        let started_at = time_since_boot();
        let mut answered_at = None;
        let mut may_own = false;

        loop {
            let is_overdue = || wait.is_some_and(|wait| time_since_boot() - started_at >= wait);
            match self.try_acquire(may_own).await {
                // A response that is this late leaves no time to run, but the key is this client's.
                Ok(Some(_)) if self.is_ending() => may_own = true,
                Ok(Some(revision)) => return Ok(revision),
                Ok(None) if is_overdue() => {
                    let error = anyhow!("{}", self.describe_holder().await?);
                    return Err(Failure::new(Exit::Conflict, error)
                        .hint("wait longer with --wait; a key that holds other data cannot serve as a lock"));
                }
                Ok(None) => {
                    if answered_at.replace(time_since_boot()).is_none() {
                        output.note(format_args!("waiting: {}", self.describe_holder().await?))?;
                    }
                }
                Err(error) => {
                    let is_absent = answered_at.is_none() && !may_own && matches!(error, Error::NotReachable { .. });
                    let is_outage_long = time_since_boot() - answered_at.unwrap_or(started_at) > OUTAGE_MAX;
                    if !is_transient(&error) || is_absent || is_outage_long || is_overdue() {
                        return Err(error.into());
                    }
                    may_own |= error.outcome_is_unknown();
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns `None` if another client holds the lock. `may_own` means that an earlier attempt may have created the key.
    async fn try_acquire(&self, may_own: bool) -> Result<Option<Revision>, Error> {
        let ttl = Ttl::Ms(self.ttl.as_millis() as u64);
        let set = || Command::Set(Set { ttl, ..Set::new(self.key.clone(), self.owner.clone()) });

        let created = self.extend(Txn::new().check(&self.key, Condition::Absent).op(set())).await?;
        if created.is_none() && may_own { self.extend(self.if_owned().op(set())).await } else { Ok(created) }
    }

    async fn describe_holder(&self) -> Result<String, Error> {
        let key = escape(self.key.as_bytes());
        let holder = match self.client.get(&self.key).await {
            Err(error) if is_transient(&error) => None,
            holder => holder?,
        };

        Ok(match holder {
            None => format!("the lock `{key}` is held"),
            Some(holder) if holder.meta.ttl_ms.is_none() => format!("the key `{key}` exists and does not expire"),
            Some(holder) => format!("the lock `{key}` is held by {}", render::preview(&holder.bytes)),
        })
    }

    /// Renews the lock until it is lost or about to expire, and returns the cause.
    pub(super) async fn keep(&self) -> String {
        let last_error = RefCell::new("the store does not respond".to_owned());
        let renewing = async {
            loop {
                sleep(self.remaining().saturating_sub(self.ttl - self.ttl / TTL_SHARE).max(RETRY_PAUSE)).await;
                match self.extend(self.if_owned().expire(&self.key, self.ttl)).await {
                    Ok(Some(_)) => {}
                    Ok(None) => return TAKEN.to_owned(),
                    Err(error) => *last_error.borrow_mut() = error.to_string(),
                }
            }
        };
        let ending = async {
            let mut last_remaining = self.ttl;
            while !self.is_ending() {
                last_remaining = self.remaining();
                sleep(CHECK_PERIOD).await;
            }

            let has_missed_checks = last_remaining > self.ttl / TTL_SHARE * 2;
            if has_missed_checks { "kvcli or its machine was suspended".to_owned() } else { last_error.take() }
        };

        tokio::select! {
            cause = renewing => cause,
            cause = ending => format!("it could not be renewed in time: {cause}"),
        }
    }

    /// Returns how long the command may take to stop.
    pub(super) fn grace(&self) -> Duration {
        self.remaining().min(self.ttl / TTL_SHARE) / 4 * 3
    }

    /// Returns the time since boot at which the command must be killed, unless the lock is renewed.
    pub(super) fn deadline(&self) -> Duration {
        self.valid_until.get().saturating_sub(self.ttl / TTL_SHARE / 4)
    }

    /// Deletes the key if this client still owns it. Returns `false` if the lock had been lost.
    pub(super) async fn release(&self) -> Result<bool, Error> {
        let mut may_have_released = false;
        loop {
            match self.run(self.if_owned().delete(&self.key)).await {
                Ok(revision) => return Ok(revision.is_some() || may_have_released),
                Err(error) if is_transient(&error) && !self.is_ending() => {
                    may_have_released |= error.outcome_is_unknown()
                }
                Err(error) => return Err(error),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn if_owned(&self) -> Txn {
        Txn::new().check(&self.key, Condition::Value(self.owner.clone()))
    }

    /// Runs a transaction that gives the key its full time to live.
    async fn extend(&self, txn: Txn) -> Result<Option<Revision>, Error> {
        let sent_at = time_since_boot();
        let revision = self.run(txn).await?;
        if revision.is_some() {
            self.valid_until.set(sent_at + self.ttl);
        }
        Ok(revision)
    }

    /// Returns the revision of a transaction, or `None` if its check has failed.
    async fn run(&self, txn: Txn) -> Result<Option<Revision>, Error> {
        match self.client.transaction(&txn).await {
            Ok(answer) => Ok(Some(answer.revision)),
            Err(error) if error.status() == Some(StatusCode::PRECONDITION_FAILED) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn remaining(&self) -> Duration {
        self.valid_until.get().saturating_sub(time_since_boot())
    }

    /// Returns whether the lock is so close to its expiry that the holder must give it up.
    pub(super) fn is_ending(&self) -> bool {
        self.remaining() <= self.ttl / TTL_SHARE
    }
}

fn is_transient(error: &Error) -> bool {
    Exit::of(error) == Exit::NotReachable || error.outcome_is_unknown()
}
