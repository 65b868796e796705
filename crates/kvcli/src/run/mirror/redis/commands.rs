//! Finds the keys that a command of the replication stream changes. The positions of the keys come from the source's own command
//! table, so commands that kvd lacks need no code here.

use std::collections::HashMap;

use bytes::Bytes;
use kvd_client::RedisReply;

use super::connection::{Connection, unexpected};
use super::damaged;
use super::reader::number;
use crate::run::mirror::Stopped;

/// The effect of a command on the source's keys.
pub(super) enum Effect {
    None,
    Select(u64),
    /// These keys of the selected database have changed.
    Keys(Vec<Bytes>),
    /// A key has moved from the selected database to this one.
    Move(u64, Bytes),
    /// A key has been written in this database.
    CopyTo(u64, Bytes),
    FlushSelected,
    FlushAll,
    Swap(u64, u64),
    /// Only the source's COMMAND GETKEYS can find the keys.
    AskSource,
}

/// An entry of the reply to COMMAND.
struct Specification {
    is_administrative: bool,
    has_movable_keys: bool,
    first_key: usize,
    /// A negative position counts from the end of the arguments.
    last_key: isize,
    step: usize,
}

/// The source's commands by lowercase name. A subcommand has a name such as `xgroup|create`.
pub(super) struct CommandTable(HashMap<String, Specification>);

impl CommandTable {
    pub(super) async fn load(connection: &mut Connection) -> Result<CommandTable, Stopped> {
        let mut table = CommandTable(HashMap::new());
        table.add_all(&connection.call(&["COMMAND"]).await?).ok_or_else(|| unexpected("COMMAND"))?;
        Ok(table)
    }

    fn add_all(&mut self, entries: &RedisReply) -> Option<()> {
        use RedisReply::{Array, Bytes, Integer};

        let Array(entries) = entries else { return None };
        for entry in entries {
            let Array(fields) = entry else { return None };
            let [Bytes(name), _arity, Array(flags), Integer(first), Integer(last), Integer(step), ..] = &fields[..]
            else {
                return None;
            };

            let has_flag = |flag: &'static str| flags.contains(&Bytes(flag.into()));
            let specification = Specification {
                is_administrative: has_flag("admin"),
                has_movable_keys: has_flag("movablekeys"),
                first_key: (*first).try_into().ok()?,
                last_key: (*last).try_into().ok()?,
                step: (*step).try_into().ok()?,
            };
            self.0.insert(lowercase(name), specification);

            // Redis 7 added the subcommands as the tenth field.
            if let Some(subcommands) = fields.get(9) {
                self.add_all(subcommands)?;
            }
        }
        Some(())
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(super) fn is_administrative(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|specification| specification.is_administrative)
    }

    /// Returns the effect of a command. `arguments` starts with the command's name.
    pub(super) fn effect(&self, arguments: &[Bytes]) -> Result<Effect, Stopped> {
        let name = lowercase(&arguments[0]);
        let malformed = || damaged(format_args!("found a malformed {} in the replication stream", name.escape_debug()));
        let argument = |position: usize| arguments.get(position).cloned().ok_or_else(malformed);
        let integer = |position: usize| number::<u64>(&argument(position)?).ok_or_else(malformed);

        Ok(match &*name {
            "ping" | "replconf" | "multi" | "exec" | "publish" | "spublish" | "script" | "function" => Effect::None,
            "select" => Effect::Select(integer(1)?),
            "flushdb" => Effect::FlushSelected,
            "flushall" => Effect::FlushAll,
            "swapdb" => Effect::Swap(integer(1)?, integer(2)?),
            "move" => Effect::Move(integer(2)?, argument(1)?),
            "copy" => match (3..arguments.len()).rfind(|position| arguments[*position].eq_ignore_ascii_case(b"db")) {
                Some(position) => Effect::CopyTo(integer(position + 1)?, argument(2)?),
                None => Effect::Keys(vec![argument(2)?]),
            },
            // These commands only read their other keys, which can be large.
            "sdiffstore" | "sinterstore" | "sunionstore" | "zdiffstore" | "zinterstore" | "zunionstore"
            | "zrangestore" | "geosearchstore" => Effect::Keys(vec![argument(1)?]),
            "bitop" => Effect::Keys(vec![argument(2)?]),
            _ => self.fixed_keys(&name, arguments).map_or(Effect::AskSource, Effect::Keys),
        })
    }

    /// Returns a command's keys if the table states their positions.
    fn fixed_keys(&self, name: &str, arguments: &[Bytes]) -> Option<Vec<Bytes>> {
        let mut specification = self.0.get(name)?;
        if specification.first_key == 0 {
            specification = self.0.get(&format!("{name}|{}", lowercase(arguments.get(1)?)))?;
        }
        if specification.first_key == 0 || specification.step == 0 || specification.has_movable_keys {
            return None;
        }

        let base = if specification.last_key < 0 { arguments.len() } else { 0 };
        let keys = arguments.get(specification.first_key..=base.checked_add_signed(specification.last_key)?)?;
        Some(keys.iter().step_by(specification.step).cloned().collect())
    }
}

fn lowercase(name: &[u8]) -> String {
    String::from_utf8_lossy(name).to_ascii_lowercase()
}
