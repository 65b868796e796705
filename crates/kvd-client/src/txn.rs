//! Builds one-shot transactions, which are sent and executed as a single request.

use std::time::Duration;

use bytes::Bytes;
use http::Uri;
use kvd_rest::body::{TransactionAnswer, encode_transaction};
use kvd_rest::collections::{Amount, End, Member, MemberWrite, Step, ValueType};
use kvd_rest::database;
use kvd_types::{Check, Command, Condition, Delete, ExpiryCondition, Key, KeyTooLong, Modify, Rule, Set, Ttl};

use crate::exchange::Outgoing;
use crate::request::{self, BATCH_FORMAT};
use crate::{Client, Error};

/// A one-shot transaction: a list of operations that are applied atomically at one revision, optionally guarded by
/// checks.
///
/// ```no_run
/// use kvd_client::{Client, Condition, Revision, Txn};
///
/// # async fn example(client: Client) -> Result<(), kvd_client::Error> {
/// let txn = Txn::new()
///     .check("stock", Condition::Revision(Revision(41)))
///     .increment("stock", -1)
///     .set("order/7", "one")
///     .otherwise()
///     .get("stock");
/// let answer = client.transaction(&txn).await?;
/// if !answer.is_committed() {
///     println!("the stock has changed: {:?}", answer.results[0]);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Txn {
    checks: Vec<Check<'static>>,
    steps: Vec<Step<'static>>,
    /// The operations to run if a check fails. After [`otherwise`](Txn::otherwise) is called, new operations are added
    /// to this list.
    otherwise: Option<Vec<Step<'static>>>,
    /// The error for the first key that was too long. It is reported when the transaction is sent, so that builder
    /// calls can be chained.
    too_long: Option<KeyTooLong>,
}

impl Txn {
    /// Creates an empty transaction.
    pub fn new() -> Self {
        Txn::default()
    }

    /// Adds a check: the operations run only if `condition` holds for `key`. A failed check is an error unless the
    /// transaction has an [`otherwise`](Txn::otherwise) branch.
    pub fn check(mut self, key: impl AsRef<[u8]>, condition: Condition) -> Self {
        if let Some(key) = self.key(key) {
            self.checks.push(Check { key, condition });
        }
        self
    }

    /// Reads a value. The read sees the writes of earlier operations in the transaction.
    pub fn get(self, key: impl AsRef<[u8]>) -> Self {
        self.with(key, |key| Command::Get { key })
    }

    /// Sets the value of a key.
    pub fn set(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        self.with(key, |key| Command::Set(Set::new(key, value)))
    }

    /// Deletes a key.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.with(key, |key| Command::Delete(Delete::new(key)))
    }

    /// Adds `by` to a decimal integer value. A missing key counts as 0.
    pub fn increment(self, key: impl AsRef<[u8]>, by: i64) -> Self {
        self.modify(key, Rule::Increment { by })
    }

    /// Appends `bytes` to a value. A missing key counts as empty.
    pub fn append(self, key: impl AsRef<[u8]>, bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        self.modify(key, Rule::Append { bytes })
    }

    /// Makes a key expire after `ttl`, rounded down to milliseconds with a minimum of 1 ms.
    pub fn expire(self, key: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.modify(key, Rule::Expire { ttl: ttl_of(ttl), only: ExpiryCondition::Always })
    }

    /// Removes the expiry of a key.
    pub fn persist(self, key: impl AsRef<[u8]>) -> Self {
        self.modify(key, Rule::Expire { ttl: Ttl::None, only: ExpiryCondition::Always })
    }

    /// Adds members as [`Client::add_members`] does. A list gets them at its back.
    ///
    /// A transaction can add and remove up to 10,000 members in total. If it changes members in a store with partitions, all its
    /// keys must be in one partition.
    pub fn add_members(self, key: impl AsRef<[u8]>, value_type: ValueType, members: &[Member]) -> Self {
        self.write_members(key, MemberWrite::Add { value_type, members: members.to_vec(), end: None })
    }

    /// Inserts each element at the front of a list.
    pub fn add_to_front(self, key: impl AsRef<[u8]>, elements: &[Member]) -> Self {
        let write = MemberWrite::Add { value_type: ValueType::List, members: elements.to_vec(), end: Some(End::Front) };
        self.write_members(key, write)
    }

    /// Removes members as [`Client::remove_members`] does.
    pub fn remove_members<N: AsRef<[u8]>>(self, key: impl AsRef<[u8]>, names: &[N]) -> Self {
        self.write_members(
            key,
            MemberWrite::Remove { names: names.iter().map(|name| name.as_ref().to_vec()).collect() },
        )
    }

    /// Increments a field or a score as [`Client::increment_member`] does.
    pub fn increment_member(
        self,
        key: impl AsRef<[u8]>,
        value_type: ValueType,
        name: impl AsRef<[u8]>,
        by: impl Into<Amount>,
    ) -> Self {
        self.write_members(key, MemberWrite::Increment { value_type, name: name.as_ref().to_vec(), by: by.into() })
    }

    /// Adds an arbitrary single-key operation: a get, set, delete or modify. With any other command, the transaction fails
    /// with [`Error::NotExpressible`].
    pub fn op(self, command: Command<'static>) -> Self {
        self.push(Step::Key(command))
    }

    fn push(mut self, step: Step<'static>) -> Self {
        self.otherwise.as_mut().unwrap_or(&mut self.steps).push(step);
        self
    }

    /// Starts the else branch. Operations added after this call run only if a check fails.
    pub fn otherwise(mut self) -> Self {
        self.otherwise.get_or_insert_default();
        self
    }

    fn modify(self, key: impl AsRef<[u8]>, rule: Rule) -> Self {
        self.with(key, |key| Command::Modify(Modify { key, rule, condition: Condition::Always }))
    }

    fn with(mut self, key: impl AsRef<[u8]>, command: impl FnOnce(Key<'static>) -> Command<'static>) -> Self {
        match self.key(key) {
            Some(key) => self.push(Step::Key(command(key))),
            None => self,
        }
    }

    fn write_members(mut self, key: impl AsRef<[u8]>, write: MemberWrite) -> Self {
        match self.key(key) {
            Some(key) => self.push(Step::Members(key, write)),
            None => self,
        }
    }

    fn key(&mut self, key: impl AsRef<[u8]>) -> Option<Key<'static>> {
        match Key::new(key.as_ref().to_vec()) {
            Ok(key) => Some(key),
            Err(too_long) => {
                self.too_long.get_or_insert(too_long);
                None
            }
        }
    }

    fn request(&self, client: &Client) -> Result<Outgoing, Error> {
        if let Some(too_long) = self.too_long {
            return Err(too_long.into());
        }

        let mut is_write = false;
        for step in self.steps.iter().chain(self.otherwise.iter().flatten()) {
            // Only a caller's own command can name another database.
            if let Step::Key(command) = step {
                database::of_command(command).iter().try_for_each(|database| client.check_database(database))?;
            }
            is_write |= !matches!(step, Step::Key(Command::Get { .. }));
        }

        let body = encode_transaction(&self.checks, &self.steps, self.otherwise.as_deref(), BATCH_FORMAT)?;
        Ok(request::post(Uri::from_static("/v1/txn"), body, is_write))
    }
}

/// Converts a duration to the protocol's TTL, which is an integer number of milliseconds and at least 1.
pub(crate) fn ttl_of(ttl: Duration) -> Ttl {
    Ttl::Ms(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1))
}

impl Client {
    /// Executes a one-shot transaction in a single request.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 412 if a check fails and there is no `otherwise` branch, or 409 if an
    /// operation fails, such as incrementing a non-numeric value. No writes are applied in either case.
    ///
    /// As with every write, [`Error::outcome_is_unknown`] means that the transaction may have been applied. It is safe
    /// to repeat if its checks cannot pass twice.
    pub async fn transaction(&self, txn: &Txn) -> Result<TransactionAnswer<'static>, Error> {
        self.call_merged(txn.request(self)?).await
    }
}
