//! Connects to the source as a replica, and queues the names of the keys that its commands change.
//!
//! 1. The mirror sends its capabilities, and `PSYNC ID OFFSET+1` or `PSYNC ? -1`.
//! 2. The source answers `+CONTINUE ID`, or `+FULLRESYNC ID OFFSET` and a snapshot.
//! 3. The source sends its write commands. Each byte advances the offset.
//! 4. The mirror sends `REPLCONF ACK OFFSET` every second, and after `REPLCONF GETACK`.

use std::cell::Cell;
use std::fmt::{self, Display, Formatter, Write as _};
use std::rc::Rc;
use std::time::Duration;

use anyhow::anyhow;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvd_client::{Key, RedisReply};
use kvd_types::Database;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::address::Address;
use super::commands::{CommandTable, Effect};
use super::connection::{Connection, Incoming, Outgoing, accepted, unexpected};
use super::snapshot::{self, SnapshotReader, SnapshotWriter};
use super::{USE_IMPORT, damaged};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::run::backup::advised;
use crate::run::mirror::Stopped;
use crate::run::mirror::records::Name;
use crate::run::mirror::spool::Spool;
use crate::run::mirror::target::database_numbers;

/// The time between acknowledgements doubles from the first duration to the second. After a snapshot with an end mark, the source
/// starts the stream at an acknowledgement, but ignores those that arrive before it has noticed the end of the transfer.
const ACK_PERIODS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

/// The size at which changes are queued although more commands have already arrived.
const CHANGES_BYTES: usize = 64 << 10;

/// A position in the replication stream.
#[derive(Clone)]
pub(super) struct Position {
    /// The replication ID, which names the history that the offset belongs to.
    pub(super) id: Rc<str>,
    pub(super) offset: u64,
    /// The database that the stream has selected. A resumed stream does not select it again.
    database: u64,
}

impl Position {
    pub(super) fn parse(text: &str) -> Option<Position> {
        let [id, offset, database] = text.split(':').collect::<Vec<_>>()[..] else { return None };
        Some(Position { id: id.into(), offset: offset.parse().ok()?, database: database.parse().ok()? })
    }
}

impl Display for Position {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.id, self.offset, self.database)
    }
}

/// A line of the queue.
pub(super) enum Change {
    Key(Name),
    /// The database has lost its keys.
    Flushed(u8),
    /// Any key of the database can have changed.
    Replaced(u8),
}

impl Change {
    pub(super) fn parse(line: &str) -> Option<Change> {
        let (database, rest) = line.split_once(' ')?;
        let db = database.parse().ok()?;
        Some(match rest {
            "-" => Change::Flushed(db),
            "*" => Change::Replaced(db),
            key => Change::Key(Name { db, key: STANDARD.decode(key).ok()? }),
        })
    }
}

impl Display for Change {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Change::Key(name) => write!(f, "{} {}", name.db, STANDARD.encode(&name.key)),
            Change::Flushed(db) => write!(f, "{db} -"),
            Change::Replaced(db) => write!(f, "{db} *"),
        }
    }
}

pub(super) struct Replication {
    /// The position at which the queued changes start.
    pub(super) position: Position,
    /// The source's keys at `position`, if the source cannot continue from the requested position.
    pub(super) snapshot: Option<SnapshotReader>,
    pub(super) changes: Spool<Position>,
}

/// Requests the changes after `resume_from`, or a snapshot.
pub(super) async fn start(
    address: &Address,
    commands: Rc<CommandTable>,
    resume_from: Option<&Position>,
) -> Result<Replication, Stopped> {
    let mut connection = Connection::open(address).await?;
    let response = request_stream(&mut connection, resume_from).await.map_err(|stopped| match stopped {
        Stopped::Permanently(failure) => Stopped::Permanently(advised(failure, USE_IMPORT)),
        stopped => stopped,
    })?;

    let Connection { mut incoming, outgoing } = connection;
    let (position, snapshot) = match (&response.split(' ').collect::<Vec<_>>()[..], resume_from) {
        (["CONTINUE"], Some(position)) => (position.clone(), None),
        (["CONTINUE", id], Some(position)) => (Position { id: (*id).into(), ..position.clone() }, None),
        (["FULLRESYNC", id, offset], _) => {
            let offset = offset.parse().map_err(|_| unexpected("PSYNC"))?;
            (Position { id: (*id).into(), offset, database: 0 }, Some(snapshot::begin(&mut incoming).await?))
        }
        _ => return Err(unexpected("PSYNC")),
    };

    let (snapshot_writer, snapshot) = snapshot.unzip();
    let mut receiver = Receiver {
        address: address.clone(),
        incoming,
        snapshot_writer,
        acknowledger: Acknowledger::start(outgoing),
        commands,
        key_finder: None,
        position: position.clone(),
        failure: None,
    };
    let changes = Spool::start_with(async move || receiver.next_changes().await.map(Some))?;
    Ok(Replication { position, snapshot, changes })
}

/// Performs the handshake, and returns the response to PSYNC.
async fn request_stream(connection: &mut Connection, resume_from: Option<&Position>) -> Result<String, Stopped> {
    connection.call(&["REPLCONF", "capa", "eof", "capa", "psync2"]).await?;
    // Valkey sends hash fields with an expiry only to replicas of this version. Redis rejects the option, which is harmless.
    connection.try_call(&["REPLCONF", "version", "9.0.0"]).await?;

    match resume_from {
        Some(position) => connection.outgoing.push(&["PSYNC", &position.id, &(position.offset + 1).to_string()]),
        None => connection.outgoing.push(&["PSYNC", "?", "-1"]),
    }
    connection.outgoing.flush().await?;

    connection.incoming.skip_newlines().await?;
    match connection.receive("PSYNC").await? {
        RedisReply::Bytes(response) => Ok(escape(&response)),
        _ => Err(unexpected("PSYNC")),
    }
}

/// Sends the received offset to the source.
struct Acknowledger {
    /// The offset, which is `None` until the snapshot has arrived, and a signal to send it at once.
    shared: Rc<(Cell<Option<u64>>, Notify)>,
    task: JoinHandle<()>,
}

impl Acknowledger {
    fn start(mut outgoing: Outgoing) -> Acknowledger {
        let shared = Rc::new((Cell::new(None::<u64>), Notify::new()));
        let task_shared = Rc::clone(&shared);
        let task = tokio::task::spawn_local(async move {
            let (offset, is_requested) = &*task_shared;
            let mut period = ACK_PERIODS.0;
            is_requested.notified().await;
            while let Some(offset) = offset.get() {
                outgoing.push(&["REPLCONF", "ACK", &offset.to_string()]);
                // The receiver reports the broken connection.
                if outgoing.flush().await.is_err() {
                    return;
                }

                let _timed_out = tokio::time::timeout(period, is_requested.notified()).await;
                period = ACK_PERIODS.1.min(2 * period);
            }
        });
        Acknowledger { shared, task }
    }

    fn advance(&self, offset: u64, is_requested: bool) {
        let is_first = self.shared.0.replace(Some(offset)).is_none();
        if is_first || is_requested {
            self.shared.1.notify_one();
        }
    }
}

impl Drop for Acknowledger {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Receiver {
    address: Address,
    incoming: Incoming,
    snapshot_writer: Option<SnapshotWriter>,
    acknowledger: Acknowledger,
    commands: Rc<CommandTable>,
    /// The connection for COMMAND GETKEYS, which is opened when it is needed.
    key_finder: Option<Connection>,
    position: Position,
    /// The error that follows the changes that were returned last.
    failure: Option<Stopped>,
}

impl Receiver {
    /// Reads the commands that have arrived. Returns the position after them, and one line for each [`Change`].
    async fn next_changes(&mut self) -> Result<(Position, Option<String>), Stopped> {
        if let Some(stopped) = self.failure.take() {
            return Err(stopped);
        }
        if let Some(writer) = self.snapshot_writer.take() {
            writer.receive(&mut self.incoming).await?;
        }
        self.acknowledger.advance(self.position.offset, false);

        let mut lines = String::new();
        loop {
            self.failure = self.read_command(&mut lines).await.err();
            if self.failure.is_some() || !self.incoming.has_buffered_data() || lines.len() >= CHANGES_BYTES {
                break;
            }
        }

        // The queue adds the last newline.
        let has_changes = lines.pop().is_some();
        Ok((self.position.clone(), has_changes.then_some(lines)))
    }

    async fn read_command(&mut self, lines: &mut String) -> Result<(), Stopped> {
        let start = self.incoming.consumed_bytes();
        let arguments = self.incoming.command().await?;
        for change in self.changes_of(&arguments).await? {
            writeln!(lines, "{change}").expect("a string accepts every write");
        }

        self.position.offset += self.incoming.consumed_bytes() - start;
        // The only REPLCONF that a primary sends is GETACK.
        self.acknowledger.advance(self.position.offset, arguments[0].eq_ignore_ascii_case(b"replconf"));
        Ok(())
    }

    async fn changes_of(&mut self, arguments: &[Bytes]) -> Result<Vec<Change>, Stopped> {
        let selected = self.position.database;
        let keys = match self.commands.effect(arguments)? {
            Effect::None => Vec::new(),
            Effect::Select(database) => {
                self.position.database = database;
                Vec::new()
            }
            Effect::Keys(keys) => keys,
            Effect::AskSource => self.ask_for_keys(arguments).await?,
            Effect::Move(database, key) => return Ok(vec![changed_key(selected, &key)?, changed_key(database, &key)?]),
            Effect::CopyTo(database, key) => return Ok(vec![changed_key(database, &key)?]),
            Effect::FlushSelected => return Ok(supported(selected).map(Change::Flushed).into_iter().collect()),
            Effect::FlushAll => return Ok(database_numbers().map(Change::Flushed).collect()),
            Effect::Swap(first, second) => {
                return Ok(vec![
                    Change::Replaced(require_supported(first)?),
                    Change::Replaced(require_supported(second)?),
                ]);
            }
        };
        keys.iter().map(|key| changed_key(selected, key)).collect()
    }

    async fn ask_for_keys(&mut self, arguments: &[Bytes]) -> Result<Vec<Bytes>, Stopped> {
        let connection = match &mut self.key_finder {
            Some(connection) => connection,
            absent => absent.insert(Connection::open(&self.address).await?),
        };

        let request = [&[Bytes::from("COMMAND"), Bytes::from("GETKEYS")], arguments].concat();
        let keys = match connection.try_call(&request).await? {
            RedisReply::Error(message) if message.starts_with("ERR Invalid") || message.contains("no key") => {
                Vec::new()
            }
            reply => match accepted("COMMAND GETKEYS", reply)? {
                RedisReply::Array(keys) => keys,
                _ => return Err(unexpected("COMMAND GETKEYS")),
            },
        };
        if keys.is_empty() {
            let name = escape(&arguments[0][..arguments[0].len().min(64)]);
            return Err(damaged(format_args!(
                "the replication stream has the command `{name}`, whose keys are unknown"
            )));
        }

        let bytes_of =
            |key| if let RedisReply::Bytes(key) = key { Ok(key) } else { Err(unexpected("COMMAND GETKEYS")) };
        keys.into_iter().map(bytes_of).collect()
    }
}

/// Returns a database's number if kvd has that database.
fn supported(database: u64) -> Option<u8> {
    u8::try_from(database).ok().filter(|number| Database::new(*number).is_some())
}

fn require_supported(database: u64) -> Result<u8, Stopped> {
    supported(database).ok_or_else(|| {
        let error = anyhow!("the source has written to database {database}, but kvd has only 0 to 15");
        let advice = "move the keys of that database with MOVE or SWAPDB, and start the mirror again";
        Stopped::Permanently(Failure::new(Exit::BadFile, error).hint(advice))
    })
}

fn changed_key(database: u64, key: &[u8]) -> Result<Change, Stopped> {
    if let Err(error) = Key::new(key) {
        let error = anyhow!("kvd cannot store the source's key that starts with `{}`: {error}", escape(&key[..64]));
        let advice = "delete or rename that key, and start the mirror again";
        return Err(Stopped::Permanently(Failure::new(Exit::Limit, error).hint(advice)));
    }
    Ok(Change::Key(Name { db: require_supported(database)?, key: key.to_vec() }))
}
