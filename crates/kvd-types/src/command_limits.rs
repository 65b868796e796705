//! Checks a command against the limits on client input.

use crate::limits::at_most;
use crate::{Command, Key, LIST_ITEMS_MAX, Limit, LimitExceeded, Limits, Operation, Rule, Transaction};

impl Limits {
    /// Checks `command` against the limits on keys, values and items.
    ///
    /// # Errors
    /// [`LimitExceeded`] identifies the first exceeded limit and the offending item.
    #[inline]
    pub fn check(&self, command: &Command<'_>) -> Result<(), LimitExceeded> {
        match command {
            Command::Get { .. } => Ok(()),
            Command::Set(set) if set.key.len() <= self.key_bytes_max && set.value.len() <= self.value_bytes_max => {
                Ok(())
            }
            _ => self.check_other(command),
        }
    }

    /// Kept out of line so that `check` costs almost nothing for a get or a set.
    #[inline(never)]
    fn check_other(&self, command: &Command<'_>) -> Result<(), LimitExceeded> {
        match command {
            Command::MultiGet { keys, .. } => self.check_batch_items(keys.len()),
            Command::Set(set) => {
                self.check_key(&set.key, None)?;
                self.check_value(set.value.len(), None)
            }
            Command::MultiSet { sets } => {
                self.check_batch_items(sets.len())?;
                sets.iter().enumerate().try_for_each(|(item, set)| {
                    self.check_key(&set.key, Some(item))?;
                    self.check_value(set.value.len(), Some(item))
                })
            }
            Command::MultiDelete { deletes, .. } => self.check_batch_items(deletes.len()),
            Command::DeleteList(keys) => self.check_batch_items(keys.len()),
            Command::Modify(modify) => match &modify.rule {
                Rule::Expire { .. } => Ok(()),
                Rule::Increment { .. } | Rule::IncrementFloat { .. } | Rule::IncrementDecimal { .. } => {
                    self.check_key(&modify.key, None)
                }
                // The length of the resulting value is checked when the rule is applied.
                Rule::Append { bytes } | Rule::SetRange { bytes, .. } => {
                    self.check_key(&modify.key, None)?;
                    self.check_value(bytes.len(), None)
                }
            },
            Command::Transfer(transfer) => self.check_key(&transfer.to, None),
            Command::Transaction(transaction) => self.check_transaction(transaction),
            Command::Operation(operation) => self.check_operation(operation),
            Command::List(list) => at_most(Limit::ListItems, LIST_ITEMS_MAX, list.limit, None),
            Command::ListSorted(list) => at_most(Limit::ListItems, LIST_ITEMS_MAX, list.limit, None),
            Command::Get { .. }
            | Command::Peek { .. }
            | Command::GetAt { .. }
            | Command::History { .. }
            | Command::Delete(_)
            | Command::Rollback(_)
            | Command::Clear
            | Command::ClearDatabases(_) => Ok(()),
        }
    }

    fn check_operation(&self, operation: &Operation<'_>) -> Result<(), LimitExceeded> {
        self.check_batch_items(operation.keys.len())?;
        if operation.properties.moves_members {
            self.check_key(&operation.keys[1].key, None)?;
        }
        if !operation.adds_data {
            return Ok(());
        }

        for written in operation.keys.iter().filter(|key| key.is_written) {
            self.check_key(&written.key, None)?;
        }

        // The engine checks the length of a string when it stores the string.
        if operation.properties.has_encoded_arguments || operation.properties.is_on_strings || !operation.writes() {
            return Ok(());
        }
        operation.arguments.iter().try_for_each(|argument| self.check_value(argument.len(), None))
    }

    fn check_transaction(&self, transaction: &Transaction<'_>) -> Result<(), LimitExceeded> {
        let Transaction { checks, commands, otherwise, .. } = transaction;
        let otherwise = otherwise.as_deref().unwrap_or_default();
        let ops = checks.len() + commands.iter().chain(otherwise).map(keys_named).sum::<usize>();
        at_most(Limit::TransactionOps, self.transaction_ops_max, ops, None)?;

        let at_item = |(item, command)| {
            self.check(command).map_err(|error| LimitExceeded { item: error.item.or(Some(item)), ..error })
        };
        commands.iter().chain(otherwise).enumerate().try_for_each(at_item)
    }

    #[inline]
    fn check_key(&self, key: &Key<'_>, item: Option<usize>) -> Result<(), LimitExceeded> {
        at_most(Limit::KeyBytes, self.key_bytes_max, key.len(), item)
    }
}

/// Returns how many operations a command counts as in a transaction.
fn keys_named(command: &Command<'_>) -> usize {
    match command {
        Command::MultiGet { keys, .. } => keys.len(),
        Command::MultiSet { sets } => sets.len(),
        Command::MultiDelete { deletes, .. } => deletes.len(),
        _ => 1,
    }
    .max(1)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        Check, Condition, Delete, ExpiryCondition, List, ListValues, Modify, OnFailure, Revision, Rollback, Set,
        Transfer, Ttl,
    };

    fn set(key: &'static [u8], value: &'static [u8]) -> Set<'static> {
        Set::new(Key::new(key).unwrap(), Bytes::from_static(value))
    }

    #[test]
    fn error_identifies_the_oversized_item() {
        let limits = Limits { key_bytes_max: 2, value_bytes_max: 3, batch_items_max: 2, ..Limits::DEFAULT };
        let check = |sets| limits.check(&Command::MultiSet { sets });
        assert_eq!(check(vec![set(b"ab", b"123"), set(b"", b"")]), Ok(()));

        let error = check(vec![set(b"ab", b"123"), set(b"abc", b"")]).unwrap_err();
        assert_eq!(error.to_string(), "key_bytes_max is 2, but this request has 3 in item 1");
        let unknown_size = LimitExceeded { actual: None, item: None, ..error };
        assert_eq!(unknown_size.to_string(), "key_bytes_max is 2, but this request has more");

        let error = check(vec![set(b"ab", b"1234")]).unwrap_err();
        assert_eq!((error.limit, error.item), (Limit::ValueBytes, Some(0)));

        let error = check(vec![set(b"a", b""), set(b"b", b""), set(b"c", b"")]).unwrap_err();
        assert_eq!((error.limit, error.item, error.actual), (Limit::BatchItems, None, Some(3)));
    }

    #[test]
    fn stored_data_may_exceed_request_limits() {
        let limits = Limits { key_bytes_max: 2, value_bytes_max: 3, batch_bytes_max: 4, ..Limits::DEFAULT };
        let long = || Key::new(&b"abc"[..]).unwrap();
        let short = || Key::new(&b"a"[..]).unwrap();
        let modify = |rule| Command::Modify(Modify { key: long(), rule, condition: Condition::Always });
        let transfer = |from, to| Command::Transfer(Transfer { from, to, replace: true, keep: false });
        let transaction = |command| {
            let checks = vec![Check { key: long(), condition: Condition::Exists }];
            let commands = vec![command];
            Command::Transaction(Transaction {
                checks,
                commands,
                otherwise: None,
                on_failure: OnFailure::Abort,
                encoder: None,
            })
        };
        let to = Revision(1);

        for command in [
            Command::Get { key: long() },
            Command::Peek { key: long() },
            Command::MultiGet { keys: vec![long()], require_all: false },
            Command::GetAt { key: long(), revision: to },
            Command::History { key: long() },
            Command::Rollback(Rollback { key: long(), to, condition: Condition::Always }),
            Command::Delete(Delete::new(long())),
            Command::MultiDelete { deletes: vec![Delete::new(long())], require_all: false },
            Command::List(List { prefix: long(), limit: 1, cursor: None, values: ListValues::Full }),
            modify(Rule::Expire { ttl: Ttl::None, only: ExpiryCondition::Always }),
            transfer(long(), short()),
        ] {
            assert_eq!(limits.check(&command), Ok(()), "{command:?}");
        }
        assert_eq!(limits.check(&transaction(Command::Delete(Delete::new(long())))), Ok(()));

        for command in [
            Command::Set(set(b"abc", b"")),
            modify(Rule::Increment { by: 1 }),
            modify(Rule::Append { bytes: Bytes::new() }),
            transfer(short(), long()),
            transaction(Command::Set(set(b"abc", b""))),
        ] {
            assert_eq!(limits.check(&command).unwrap_err().limit, Limit::KeyBytes, "{command:?}");
        }

        assert_eq!(limits.check_value_bytes(9, 9), Ok(()));
        assert_eq!(limits.check_value_bytes(10, 9).unwrap_err().limit, Limit::ValueBytes);
        assert_eq!(limits.check_answer(1, 9), Ok(()));
        assert_eq!(limits.check_answer(2, 9).unwrap_err().limit, Limit::ReplyBytes);
    }

    #[test]
    fn a_transaction_counts_the_keys_of_both_branches() {
        let limits = Limits { transaction_ops_max: 4, value_bytes_max: 3, ..Limits::DEFAULT };
        let check = |commands, otherwise| {
            let checks = vec![Check { key: Key::empty(), condition: Condition::Absent }];
            let transaction = Transaction {
                checks,
                commands,
                otherwise: Some(otherwise),
                on_failure: OnFailure::Abort,
                encoder: None,
            };
            limits.check(&Command::Transaction(transaction))
        };
        let many = || Command::MultiSet { sets: vec![set(b"a", b""), set(b"b", b"")] };
        let single = |value| Command::Set(set(b"c", value));

        assert_eq!(check(vec![many()], vec![single(b"")]), Ok(()));
        let error = check(vec![many()], vec![single(b""), single(b"")]).unwrap_err();
        assert_eq!((error.limit, error.actual, error.item), (Limit::TransactionOps, Some(5), None));

        let error = check(vec![single(b""), single(b"1234")], vec![]).unwrap_err();
        assert_eq!((error.limit, error.item), (Limit::ValueBytes, Some(1)));
    }
}
