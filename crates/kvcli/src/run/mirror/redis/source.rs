//! Reads the source's INFO and keys over an ordinary connection.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use kvd_client::RedisReply;
use kvd_types::Ttl;

use super::address::Address;
use super::commands::CommandTable;
use super::connection::{Connection, accepted, unexpected};
use super::damaged;
use super::replication::Position;
use crate::escape::escape;
use crate::run::mirror::records::Name;
use crate::run::mirror::target::State;
use crate::run::mirror::{Stopped, now_ms};

/// The `name:value` lines of INFO.
pub(super) struct Info(Vec<(String, String)>);

impl Info {
    pub(super) async fn read(connection: &mut Connection, section: &str) -> Result<Info, Stopped> {
        let RedisReply::Bytes(text) = connection.call(&["INFO", section]).await? else {
            return Err(unexpected("INFO"));
        };
        let lines = text.split(|byte| *byte == b'\n').map(|line| escape(line.trim_ascii_end()));
        let fields = lines.filter_map(|line| line.split_once(':').map(|(name, value)| (name.into(), value.into())));
        Ok(Info(fields.collect()))
    }

    /// Returns the value of a field, which is empty if the server does not have the field.
    pub(super) fn text(&self, name: &str) -> &str {
        self.0.iter().find(|(found, _)| found == name).map_or("", |(_, value)| value)
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    /// Returns the fields whose names start with `prefix`, without that prefix.
    pub(super) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.iter().filter_map(move |(name, value)| Some((name.strip_prefix(prefix)?, &**value)))
    }

    /// Returns the number of keys in each database that has any.
    pub(super) fn keys_by_database(&self) -> BTreeMap<u64, u64> {
        let keys_in =
            |(database, value): (&str, &str)| Some((database.parse().ok()?, part(value, "keys")?.parse().ok()?));
        self.with_prefix("db").filter_map(keys_in).collect()
    }

    pub(super) fn replication_offset(&self) -> Result<u64, Stopped> {
        self.number("master_repl_offset").ok_or_else(|| damaged("INFO lacks master_repl_offset"))
    }

    /// Returns whether the server has the replication history that the state's position belongs to.
    pub(super) fn has_history_of(&self, state: &State) -> bool {
        let position = state.position.as_deref().and_then(Position::parse);
        position
            .is_some_and(|position| [self.text("master_replid"), self.text("master_replid2")].contains(&&*position.id))
    }
}

/// Returns one part of a value such as `keys=3,expires=0`.
pub(super) fn part<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    value.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))
}

/// A key's value as DUMP returns it.
pub(super) struct Dumped {
    pub(super) payload: Bytes,
    pub(super) ttl: Ttl,
}

/// The methods that take several keys send them in one pipeline.
pub(super) struct Source {
    pub(super) connection: Connection,
    pub(super) commands: Rc<CommandTable>,
    /// The default sections of INFO, from the time of connecting.
    pub(super) info: Info,
}

impl Source {
    pub(super) async fn open(address: &Address) -> Result<Source, Stopped> {
        let mut connection = Connection::open(address).await?;
        let info = Info::read(&mut connection, "default").await?;
        let commands = Rc::new(CommandTable::load(&mut connection).await?);
        Ok(Source { connection, commands, info })
    }

    pub(super) fn is_valkey(&self) -> bool {
        !self.info.text("valkey_version").is_empty()
    }

    /// Sends `command` with each key as its last argument, and returns the replies.
    async fn call_for_each(&mut self, command: &[&str], names: &[Name]) -> Result<Vec<RedisReply>, Stopped> {
        let databases = || names.chunk_by(|first, second| first.db == second.db);
        for names in databases() {
            self.connection.outgoing.push(&["SELECT", &names[0].db.to_string()]);
            for name in names {
                let arguments: Vec<&[u8]> = command.iter().map(|word| word.as_bytes()).chain([&name.key[..]]).collect();
                self.connection.outgoing.push(&arguments);
            }
        }
        self.connection.outgoing.flush().await?;

        let command_name = command.join(" ");
        let mut replies = Vec::new();
        for names in databases() {
            self.connection.receive("SELECT").await?;
            for _ in names {
                replies.push(self.connection.receive(&command_name).await?);
            }
        }
        Ok(replies)
    }

    /// Returns the approximate size of each key in bytes, or `None` for a missing key.
    pub(super) async fn sizes(&mut self, names: &[Name]) -> Result<Vec<Option<u64>>, Stopped> {
        let size_in = |reply| match reply {
            RedisReply::Integer(bytes) => Ok(Some(bytes.unsigned_abs())),
            RedisReply::Null => Ok(None),
            _ => Err(unexpected("MEMORY USAGE")),
        };
        self.call_for_each(&["MEMORY", "USAGE"], names).await?.into_iter().map(size_in).collect()
    }

    /// Returns the keys that do not exist.
    pub(super) async fn absent(&mut self, names: Vec<Name>) -> Result<Vec<Name>, Stopped> {
        let replies = self.call_for_each(&["EXISTS"], &names).await?;
        let absent = names.into_iter().zip(replies).filter(|(_, reply)| *reply == RedisReply::Integer(0));
        Ok(absent.map(|(name, _)| name).collect())
    }

    /// Reads the values and expiry times of keys in one transaction. The keys must be in one database.
    pub(super) async fn dump(&mut self, names: &[Name]) -> Result<Vec<Option<Dumped>>, Stopped> {
        // Redis 6 reports only the remaining time.
        let has_absolute_expiry = self.commands.contains("pexpiretime");
        let expiry_command = if has_absolute_expiry { "PEXPIRETIME" } else { "PTTL" };

        let outgoing = &mut self.connection.outgoing;
        outgoing.push(&["SELECT", &names[0].db.to_string()]);
        outgoing.push(&["MULTI"]);
        for name in names {
            outgoing.push(&[b"DUMP", &name.key[..]]);
            outgoing.push(&[expiry_command.as_bytes(), &name.key]);
        }
        outgoing.push(&["EXEC"]);
        let expiry_base_ms = if has_absolute_expiry { 0 } else { now_ms() };
        outgoing.flush().await?;

        self.connection.receive("SELECT").await?;
        self.connection.receive("MULTI").await?;
        for _ in names {
            self.connection.receive("DUMP").await?;
            self.connection.receive(expiry_command).await?;
        }
        let replies = match self.connection.receive("EXEC").await? {
            RedisReply::Array(replies) if replies.len() == 2 * names.len() => replies,
            _ => return Err(unexpected("EXEC")),
        };

        let mut replies = replies.into_iter();
        let mut values = Vec::new();
        while let (Some(payload), Some(expiry)) = (replies.next(), replies.next()) {
            values.push(match (accepted("DUMP", payload)?, accepted(expiry_command, expiry)?) {
                (RedisReply::Null, _) | (_, RedisReply::Integer(-2)) => None,
                (RedisReply::Bytes(payload), RedisReply::Integer(expiry_ms)) => {
                    let ttl = u64::try_from(expiry_ms).map_or(Ttl::None, |ms| Ttl::At(expiry_base_ms + ms));
                    Some(Dumped { payload, ttl })
                }
                _ => return Err(unexpected("DUMP")),
            });
        }
        Ok(values)
    }

    /// Returns the next cursor and the keys of one SCAN. The first and the last cursor are `0`.
    pub(super) async fn scan(&mut self, db: u8, cursor: &[u8]) -> Result<(Bytes, Vec<Name>), Stopped> {
        self.connection.call(&["SELECT", &db.to_string()]).await?;
        let reply = self.connection.call(&[b"SCAN", cursor, b"COUNT", b"1000"]).await?;
        let RedisReply::Array(parts) = &reply else { return Err(unexpected("SCAN")) };
        let [RedisReply::Bytes(cursor), RedisReply::Array(keys)] = &parts[..] else { return Err(unexpected("SCAN")) };

        let name_of = |key: &RedisReply| match key {
            RedisReply::Bytes(key) => Ok(Name { db, key: key.to_vec() }),
            _ => Err(unexpected("SCAN")),
        };
        Ok((cursor.clone(), keys.iter().map(name_of).collect::<Result<_, _>>()?))
    }
}
