//! Operations whose request body has not been read yet.

use std::slice;

use bytes::Bytes;
use kvd_types::{Command, Condition, ContentType, Database, Key, OnFailure, OperationFn, Set, Transaction, Ttl};

use crate::body::{self, Bounds, Format, TransactionBody, Verb};
use crate::collections::Step;
use crate::member_writes;
use crate::problem::Problem;
use crate::response::{ResponseBuilder, Returning};
use crate::single_key;
use crate::transaction::Mode;

/// A single-key PUT request whose body has not been read yet.
#[derive(Debug)]
pub struct Put<'a> {
    pub(super) key: Key<'a>,
    pub(super) content_type: Option<ContentType>,
    pub(super) ttl: Ttl,
    pub(super) condition: Condition,
    pub(super) returning: Option<Returning>,
}

impl<'a> Put<'a> {
    /// Builds the command from the value in the request body.
    #[inline]
    pub fn command(self, value: Bytes) -> Command<'a> {
        let Put { key, content_type, ttl, condition, returning } = self;
        single_key::set_of(Set { key, value, content_type, ttl, condition }, returning)
    }
}

/// A request to begin a transaction, whose body has not been read yet.
#[derive(Debug)]
pub struct Begin {
    /// The database to which the transaction is restricted, if any.
    pub database: Option<Database>,
    pub(super) format: Format,
}

impl Begin {
    /// Decodes the transaction mode. Fails with 400 if the body is malformed, or 422 if it has no valid mode.
    pub fn mode(&self, body: &[u8]) -> Result<Mode, Problem> {
        body::decode_begin(self.format, body)
    }
}

/// A batch request whose body has not been read yet.
#[derive(Clone, Debug)]
pub struct Batch {
    pub(super) verb: Verb,
    pub(super) format: Format,
    /// The TTL of the sets in an mset or a transaction that have none of their own.
    pub(super) ttl: Option<Ttl>,
    pub(super) bounds: Bounds,
    pub(super) database: Database,
}

impl Batch {
    /// Returns whether the request is for `/v1/txn`.
    pub fn is_transaction(&self) -> bool {
        matches!(self.verb, Verb::Transact)
    }

    /// Decodes the command, borrowing its keys from `body`. Records the name of the item array in `response_builder`
    /// for error pointers.
    ///
    /// Fails with 400 if the body is malformed, 422 if it does not match the schema, and 413 if it has too many items.
    pub fn command<'b>(&self, body: &'b [u8], response_builder: &mut ResponseBuilder) -> Result<Command<'b>, Problem> {
        self.command_with(body, None, response_builder, member_writes::without_server)
    }

    /// Like [`command`](Batch::command), but for a command that is executed immediately. Short values may reference
    /// `body`, which keeps all of it in memory. Unlike that method, it can build an executable increment of a member, because
    /// `increment` is the server's function that calls [`member_writes::increment`].
    pub fn command_in<'b>(
        &self,
        body: &'b Bytes,
        response_builder: &mut ResponseBuilder,
        increment: OperationFn,
    ) -> Result<Command<'b>, Problem> {
        self.command_with(body, Some(body), response_builder, increment)
    }

    /// Like [`command_in`](Batch::command_in), but copies the values unless `shared` holds the body.
    pub fn command_with<'b>(
        &self,
        body: &'b [u8],
        shared: Option<&Bytes>,
        response_builder: &mut ResponseBuilder,
        increment: OperationFn,
    ) -> Result<Command<'b>, Problem> {
        let (mut command, array) = match self.verb {
            Verb::Transact => {
                let decoded = body::decode_transaction(self.format, body, shared, self.bounds)?;
                (transaction(decoded, increment), body::OPS)
            }
            verb => body::decode_request(verb, self.format, body, shared, self.bounds)?,
        };
        command.select(self.database);

        if let Some(ttl) = self.ttl {
            apply_ttl(&mut command, ttl);
        }

        response_builder.array = array;
        Ok(command)
    }
}

fn transaction<'b>(body: TransactionBody<'b>, increment: OperationFn) -> Command<'b> {
    let command = |step: Step<'b>| match step {
        Step::Key(command) => command,
        Step::Members(key, write) => member_writes::write_command(key, write, increment),
    };
    let branch = |steps: Vec<Step<'b>>| steps.into_iter().map(command).collect();

    Command::Transaction(Transaction {
        checks: body.checks,
        commands: branch(body.steps),
        otherwise: body.otherwise.map(branch),
        on_failure: OnFailure::Abort,
        encoder: None,
    })
}

/// Gives `ttl` to each set in a command that has no TTL of its own.
fn apply_ttl(command: &mut Command<'_>, ttl: Ttl) {
    let sets = match command {
        Command::Set(set) => slice::from_mut(set),
        Command::MultiSet { sets } => sets,
        Command::Transaction(Transaction { commands, otherwise, .. }) => {
            for command in commands.iter_mut().chain(otherwise.iter_mut().flatten()) {
                apply_ttl(command, ttl);
            }
            return;
        }
        _ => return,
    };

    for set in sets.iter_mut().filter(|set| set.ttl == Ttl::Default) {
        set.ttl = ttl;
    }
}
