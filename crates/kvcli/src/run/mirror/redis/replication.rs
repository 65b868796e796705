//! Connects to the source as a replica, and queues the names of the keys that its commands change.
//!
//! 1. The mirror sends its capabilities, and `PSYNC ID OFFSET+1` or `PSYNC ? -1`.
//! 2. The source answers `+CONTINUE ID`, or `+FULLRESYNC ID OFFSET` and a snapshot.
//! 3. The source sends its write commands. Each byte advances the offset.
//! 4. The mirror sends `REPLCONF ACK 0` every second, so that the source keeps the connection.
//!
//! The mirror never acknowledges a later offset. The source would otherwise count it for WAIT, and choose it in a FAILOVER.

use std::convert::Infallible;
use std::fmt::{self, Display, Formatter, Write as _};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use kvd_client::{Key, RedisReply};
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

use super::address::{Address, Role};
use super::changes::{CHANGES_BYTES, Change, require_supported, supported};
use super::commands::{CommandTable, Effect};
use super::connection::{Connection, Incoming, KeepAlive, Outgoing, accepted, is_refusal, unexpected};
use super::disconnected;
use super::info::Info;
use super::primaries::Primaries;
use super::snapshot::{self, SnapshotReader, SnapshotWriter};
use crate::escape::escape;
use crate::run::mirror::Stopped;
use crate::run::mirror::spool::Spool;
use crate::run::mirror::target::{State, database_numbers};

/// The least time between two checks for a shutdown. WAIT asks for acknowledgements too, and can do so all the time.
const SHUTDOWN_CHECK_PERIOD: Duration = Duration::from_millis(500);

const ACK_PERIOD: Duration = Duration::from_secs(1);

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
    /// Returns the stored position of each primary.
    pub(super) fn parse_all(state: &State) -> Vec<Position> {
        state.position.iter().flat_map(|text| text.split(',')).filter_map(Position::parse).collect()
    }

    fn parse(text: &str) -> Option<Position> {
        let [id, offset, database] = text.split(':').collect::<Vec<_>>()[..] else { return None };
        Some(Position { id: id.into(), offset: offset.parse().ok()?, database: database.parse().ok()? })
    }
}

impl Display for Position {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.id, self.offset, self.database)
    }
}

pub(super) struct Replication {
    /// The position at which the queued changes start.
    pub(super) position: Position,
    /// The source's keys at `position`, if the source cannot continue from the requested position.
    pub(super) snapshot: Option<SnapshotReader>,
    pub(super) changes: Spool<Option<Position>>,
}

/// Returns whether all primaries report the ends of their streams. Otherwise a replica cannot know that it has caught up.
pub(super) async fn has_positions(source: &Primaries) -> Result<bool, Stopped> {
    let has_position =
        |info: &Info| !info.text("master_replid").is_empty() && info.number("master_repl_offset").is_some();
    Ok(source.read_replication().await?.iter().all(has_position))
}

/// Returns whether a primary probably allows replication, without making it take a snapshot.
pub(super) async fn is_offered(source: &Primaries, commands: &CommandTable) -> Result<bool, Stopped> {
    let node = &source.nodes[0];
    if !commands.contains("psync") || is_refusal(&node.try_call(&["REPLCONF", "capa", "psync2"]).await?) {
        return Ok(false);
    }
    // Redis 6 would answer an invalid offset with a snapshot.
    if source.is_older_than_redis_7() {
        return Ok(true);
    }

    let reply = node.try_call(&["PSYNC", "?", "none"]).await?;
    Ok(!is_refusal(&reply) || matches!(reply, RedisReply::Error(message) if message.contains("not an integer")))
}

/// Requests the changes after `resume_from`, or a snapshot. Returns `None` if the source refuses.
pub(super) async fn start(
    address: &Address,
    resume_from: Option<&Position>,
    wants_snapshot: bool,
) -> Result<Option<Replication>, Stopped> {
    let mut connection = Connection::open(address).await?;
    let commands = CommandTable::load(&mut connection).await?;
    if !commands.contains("psync") {
        return Ok(None);
    }
    let Some(response) = request_stream(&mut connection, address, resume_from, wants_snapshot).await? else {
        return Ok(None);
    };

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
    let is_awaited = Rc::new(Notify::new());
    let mut shutdown = Box::pin(wait_for_shutdown(address.clone(), Rc::clone(&is_awaited)));
    let mut receiver = Receiver {
        is_awaited,
        address: address.clone(),
        incoming,
        snapshot_writer,
        outgoing: Some(outgoing),
        keep_alive: None,
        commands,
        position: position.clone(),
        failure: None,
    };
    let changes = Spool::start_with(async move || {
        tokio::select! {
            changes = receiver.next_changes() => changes.map(Some),
            Err(stopped) = &mut shutdown => Err(stopped),
        }
    })?;
    Ok(Some(Replication { position, snapshot, changes }))
}

/// Performs the handshake, and returns the response to PSYNC unless the source refuses.
async fn request_stream(
    connection: &mut Connection,
    address: &Address,
    resume_from: Option<&Position>,
    wants_snapshot: bool,
) -> Result<Option<String>, Stopped> {
    if is_refusal(&connection.try_call(&["REPLCONF", "capa", "eof", "capa", "psync2"]).await?) {
        return Ok(None);
    }
    if wants_snapshot {
        // Valkey sends hash fields with an expiry only to replicas of this version. Redis rejects the option, which is harmless.
        // A cluster must not see the version, because CLUSTER SETSLOT waits until all recent replicas have acknowledged it.
        connection.try_call(&["REPLCONF", "version", "9.0.0"]).await?;
    } else {
        // This asks for a snapshot without keys. Redis 6 rejects the option, and its snapshot is discarded.
        connection.try_call(&["REPLCONF", "rdb-filter-only", ""]).await?;
    }

    match resume_from {
        Some(position) => connection.outgoing.push(&["PSYNC", &position.id, &(position.offset + 1).to_string()]),
        None => connection.outgoing.push(&["PSYNC", "?", "-1"]),
    }
    connection.outgoing.flush().await?;

    connection.incoming.skip_newlines().await?;
    match connection.incoming.reply().await? {
        reply if is_refusal(&reply) => Ok(None),
        reply => match accepted(address.role, "PSYNC", reply)? {
            RedisReply::Bytes(response) => Ok(Some(escape(&response))),
            _ => Err(unexpected("PSYNC")),
        },
    }
}

/// Fails if the source is shutting down. It pauses its clients until all replicas have acknowledged its writes, or have left.
pub(super) fn require_running(info: &Info) -> Result<(), Stopped> {
    match info.number("shutdown_in_milliseconds") {
        Some(_) => Err(disconnected(Role::Source, "it is shutting down")),
        None => Ok(()),
    }
}

/// Checks for a shutdown whenever the source asks for an acknowledgement.
async fn wait_for_shutdown(address: Address, is_awaited: Rc<Notify>) -> Result<Infallible, Stopped> {
    let mut pace = tokio::time::interval(SHUTDOWN_CHECK_PERIOD);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        is_awaited.notified().await;
        pace.tick().await;
        require_running(&Info::read(&mut Connection::open(&address).await?, "server").await?)?;
    }
}

struct Receiver {
    /// Notified when the source asks for an acknowledgement.
    is_awaited: Rc<Notify>,
    address: Address,
    incoming: Incoming,
    snapshot_writer: Option<SnapshotWriter>,
    /// The sending half, until the acknowledgements take it over.
    outgoing: Option<Outgoing>,
    keep_alive: Option<KeepAlive>,
    commands: CommandTable,
    position: Position,
    /// The error that follows the changes that were returned last.
    failure: Option<Stopped>,
}

impl Receiver {
    /// Reads the commands that have arrived. Returns the position after them, and one line for each [`Change`].
    async fn next_changes(&mut self) -> Result<(Option<Position>, Option<String>), Stopped> {
        if let Some(stopped) = self.failure.take() {
            return Err(stopped);
        }
        if let Some(writer) = self.snapshot_writer.take() {
            writer.receive(&mut self.incoming).await?;
        }
        // After a snapshot with an end mark, the source starts the stream at an acknowledgement. It ignores those that arrive
        // before it has noticed the end of the transfer.
        if let Some(outgoing) = self.outgoing.take() {
            self.keep_alive = Some(KeepAlive::start(outgoing, &["REPLCONF", "ACK", "0"], ACK_PERIOD));
        }

        let mut lines = String::new();
        loop {
            self.failure = self.read_command(&mut lines).await.err();
            if self.failure.is_some() || !self.incoming.has_buffered_data() || lines.len() >= CHANGES_BYTES {
                break;
            }
        }

        // The queue adds the last newline.
        let has_changes = lines.pop().is_some();
        Ok((Some(self.position.clone()), has_changes.then_some(lines)))
    }

    async fn read_command(&mut self, lines: &mut String) -> Result<(), Stopped> {
        let start = self.incoming.consumed_bytes();
        let arguments = self.incoming.command().await?;
        for change in self.changes_of(&arguments).await? {
            writeln!(lines, "{change}").expect("a string accepts every write");
        }

        self.position.offset += self.incoming.consumed_bytes() - start;
        // The only REPLCONF that a primary sends is GETACK.
        if arguments[0].eq_ignore_ascii_case(b"replconf") {
            self.is_awaited.notify_one();
        }
        Ok(())
    }

    async fn changes_of(&mut self, arguments: &[Bytes]) -> Result<Vec<Change>, Stopped> {
        if !self.commands.knows(&arguments[0]) {
            self.commands.learn(&mut Connection::open(&self.address).await?, &arguments[0]).await?;
        }

        let selected = self.position.database;
        let keys = match self.commands.effect(arguments)? {
            Effect::None => Vec::new(),
            Effect::Select(database) => {
                self.position.database = database;
                Vec::new()
            }
            Effect::Keys(keys) => keys,
            Effect::PossibleKeys(words) => words.into_iter().filter(|word| Key::new(&word[..]).is_ok()).collect(),
            Effect::Unknown => return Ok(database_numbers().map(Change::Replaced).collect()),
            Effect::Move(database, key) => {
                return Ok(vec![Change::of_key(selected, &key)?, Change::of_key(database, &key)?]);
            }
            Effect::CopyTo(database, key) => return Ok(vec![Change::of_key(database, &key)?]),
            Effect::FlushSelected => return Ok(supported(selected).map(Change::Flushed).into_iter().collect()),
            Effect::FlushAll => return Ok(database_numbers().map(Change::Flushed).collect()),
            Effect::Swap(first, second) => {
                return Ok(vec![
                    Change::Replaced(require_supported(first)?),
                    Change::Replaced(require_supported(second)?),
                ]);
            }
        };
        keys.iter().map(|key| Change::of_key(selected, key)).collect()
    }
}
