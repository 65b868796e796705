//! The operation that imports one line of a collection.

use kvd_types::collections::stream::{self, NAME_BYTES_MAX, Pending};
use kvd_types::collections::{Damaged, Draft, MemoryAccount};
use kvd_types::{Call, Command, Condition, Environment, Error, ExpiryCondition, Modify, Operands, Outcome, Rule, Ttl};

use super::{invalid, operation, put, transaction};
use crate::body::{self, Format};
use crate::collections::{Line, MembersChanged, StreamState};

/// The typical memory of a stream's group, consumer or pending entry.
const STREAM_RECORD_BYTES: usize = 64;

impl Line {
    /// Builds the transaction that imports the line. Its first command is an operation whose only argument is the line in CBOR.
    /// The operation answers 1 if it created the key, 2 if it replaced the key, and 0 otherwise.
    pub(crate) fn command(self) -> Command<'static> {
        let mut commands = vec![operation(restore, &self.key, vec![self.encode(Format::Cbor)], true)];
        if self.ttl != Ttl::Default {
            let rule = Rule::Expire { ttl: self.ttl, only: ExpiryCondition::Always };
            commands.push(Command::Modify(Modify { key: self.key.clone(), rule, condition: Condition::Always }));
        }

        // A failed check skips the key. The operation checks the condition of a later line itself, because that is an error.
        transaction(self.key, if self.part == 0 { self.condition } else { Condition::Always }, commands)
    }
}

/// Returns the line that a command of an import restores, the memory of its members, and whether they fit into the key's record.
/// Returns `None` for any other command.
pub fn collection_bytes(command: &Command<'_>, account: &MemoryAccount) -> Option<(Line, usize, bool)> {
    let Command::Transaction(transaction) = command else { return None };
    let Some(Command::Operation(operation)) = transaction.commands.first() else { return None };
    let mut line = body::unpack_line(operation.arguments.first()?).ok()?;

    // Each line becomes a collection of its own, so the memory of this function does not depend on the collection's size.
    let environment = Environment { now_ms: 0, seed: 0, budget: usize::MAX, account };
    let mut operands = Operands::new(&operation.keys, |_| None, environment);
    let draft = operands.replace(0, line.kind);
    for member in std::mem::take(&mut line.members) {
        put(draft, member, false, 0, &mut MembersChanged::default()).ok()?;
    }

    let (member_bytes, is_inline) = match operands.finish().next() {
        Some((_, Outcome::Created { collection, .. })) => {
            (collection.stored_bytes(), collection.inline_bytes().is_some())
        }
        _ => (0, false),
    };
    let state_bytes = line.state.len() * STREAM_RECORD_BYTES;
    Some((line, member_bytes + state_bytes, is_inline))
}

fn restore(call: &mut Call) -> Result<(), Error> {
    let line = body::unpack_line(&call.arguments[0]).map_err(|problem| invalid(problem.detail()))?;
    let existed = !matches!(call.keys.any_collection(0), Ok(None));
    let now_ms = call.keys.now_ms();

    let draft = match line.part {
        0 => call.keys.replace(0, line.kind),
        _ if line.condition == Condition::Exists && !existed => {
            return Err(invalid("a collection was deleted or evicted while it was being imported"));
        }
        _ => call.keys.edit(0, line.kind)?,
    };

    for member in line.members {
        put(draft, member, false, now_ms, &mut MembersChanged::default())?;
    }
    for record in line.state {
        put_state(draft, record).map_err(invalid)?;
    }
    draft.notify("restore");

    let is_stored = line.has_more || call.keys.any_collection(0)?.is_some();
    call.reply.count(match (line.part, existed) {
        (0, true) => 2,
        (0, false) => usize::from(is_stored),
        _ => 0,
    });
    Ok(())
}

fn put_state(draft: &mut Draft<'_>, record: StreamState) -> Result<(), Damaged> {
    match record {
        StreamState::Header(header) => stream::set_header(draft, header),
        StreamState::Group { group: name, .. } | StreamState::Consumer { consumer: name, .. }
            if name.len() > NAME_BYTES_MAX =>
        {
            return Err(Damaged("the name of a stream's group or consumer is longer than 1,024 bytes"));
        }
        StreamState::Group { group, state } => stream::put_group(draft, &group, state),
        StreamState::Consumer { group, consumer, state } => {
            stream::group(draft, &group)?.ok_or(Damaged("a stream's consumer must follow the record of its group"))?;
            stream::put_consumer(draft, &group, &consumer, state);
        }
        StreamState::Pending { group, consumer, id, delivered_at_ms, delivery_count } => {
            let unknown = Damaged("a stream's pending entry must follow the record of its consumer");
            stream::consumer(draft, &group, &consumer)?.ok_or(unknown)?;
            stream::put_pending(draft, &group, Pending { id, consumer: &consumer, delivered_at_ms, delivery_count })?;
        }
    }
    Ok(())
}
