//! Finds the keys that a command of the replication stream changes. The positions of the keys come from the source's own command
//! table, so commands that kvd lacks need no code here.

use std::collections::HashMap;

use bytes::Bytes;
use kvd_client::RedisReply;

use super::address::Role;
use super::connection::{Connection, accepted, is_refusal, unexpected};
use super::damaged;
use super::reader::number;
use crate::escape::escape;
use crate::run::mirror::Stopped;

/// The effect of a command on the source's keys.
pub(super) enum Effect {
    None,
    Select(u64),
    /// These keys of the selected database have changed.
    Keys(Vec<Bytes>),
    /// Any of these arguments can be a changed key of the selected database.
    PossibleKeys(Vec<Bytes>),
    /// A key has moved from the selected database to this one.
    Move(u64, Bytes),
    /// A key has been written in this database.
    CopyTo(u64, Bytes),
    FlushSelected,
    FlushAll,
    Swap(u64, u64),
    /// The command can have changed any key.
    Unknown,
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
#[derive(Default)]
pub(super) struct CommandTable {
    specifications: HashMap<String, Specification>,
    /// The original name for each name from `rename-command` that the stream has used.
    original_names: HashMap<String, String>,
}

impl CommandTable {
    /// The table is empty if the source refuses COMMAND.
    pub(super) async fn load(connection: &mut Connection) -> Result<CommandTable, Stopped> {
        let mut table = CommandTable::default();
        let reply = connection.try_call(&["COMMAND"]).await?;
        if !is_refusal(&reply) {
            table.add_all(&accepted(Role::Source, "COMMAND", reply)?).ok_or_else(|| unexpected("COMMAND"))?;
        }
        Ok(table)
    }

    /// Returns whether the command's name is known, so that [`CommandTable::effect`] can be called.
    pub(super) fn knows(&self, name: &[u8]) -> bool {
        self.contains(&self.original_name(name))
    }

    /// Asks the source which command it has renamed to `name`. The table has the original names, but the stream has the new ones.
    pub(super) async fn learn(&mut self, connection: &mut Connection, name: &[u8]) -> Result<(), Stopped> {
        if let RedisReply::Array(entries) = connection.call(&[b"COMMAND", &b"INFO"[..], name]).await?
            && let [RedisReply::Array(fields)] = &entries[..]
            && let Some(RedisReply::Bytes(original)) = fields.first()
        {
            self.original_names.insert(lowercase(name), lowercase(original));
            return self.add_all(&RedisReply::Array(entries)).ok_or_else(|| unexpected("COMMAND INFO"));
        }

        let name = escape(&name[..name.len().min(64)]);
        Err(damaged(format_args!("the replication stream has the command `{name}`, whose keys are unknown")))
    }

    fn original_name(&self, name: &[u8]) -> String {
        let name = lowercase(name);
        self.original_names.get(&name).cloned().unwrap_or(name)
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
            self.specifications.insert(lowercase(name), specification);

            // Redis 7 added the subcommands as the tenth field.
            if let Some(subcommands) = fields.get(9) {
                self.add_all(subcommands)?;
            }
        }
        Some(())
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.specifications.contains_key(name)
    }

    pub(super) fn is_administrative(&self, name: &str) -> bool {
        self.specifications.get(name).is_some_and(|specification| specification.is_administrative)
    }

    /// Returns the effect of a command. `arguments` starts with the command's name.
    pub(super) fn effect(&self, arguments: &[Bytes]) -> Result<Effect, Stopped> {
        let name = self.original_name(&arguments[0]);
        let malformed = || damaged(format_args!("found a malformed {} in the replication stream", name.escape_debug()));
        let argument = |position: usize| arguments.get(position).cloned().ok_or_else(malformed);
        let integer = |position: usize| number::<u64>(&argument(position)?).ok_or_else(malformed);

        Ok(match &*name {
            "ping" | "replconf" | "multi" | "exec" | "publish" | "spublish" | "script" | "function" => Effect::None,
            "cluster" if !argument(1)?.eq_ignore_ascii_case(b"flushslot") => Effect::None,
            "select" => Effect::Select(integer(1)?),
            "flushdb" => Effect::FlushSelected,
            // The commands that delete whole slots need the same work as FLUSHALL.
            "flushall" | "cluster" | "sflush" | "trimslots" => Effect::FlushAll,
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
            _ => self.effect_from_table(&name, arguments).unwrap_or(Effect::Unknown),
        })
    }

    /// Returns `None` for a command without keys.
    fn effect_from_table(&self, name: &str, arguments: &[Bytes]) -> Option<Effect> {
        let mut specification = self.specifications.get(name)?;
        if specification.first_key == 0 && !specification.has_movable_keys {
            specification = self.specifications.get(&format!("{name}|{}", lowercase(arguments.get(1)?)))?;
        }

        // COMMAND GETKEYS can miss the destination of a repeated option, whereas copying a key too many is harmless.
        if specification.has_movable_keys {
            return Some(Effect::PossibleKeys(arguments[1..].to_vec()));
        }
        if specification.first_key == 0 || specification.step == 0 {
            return None;
        }

        let base = if specification.last_key < 0 { arguments.len() } else { 0 };
        let keys = arguments.get(specification.first_key..=base.checked_add_signed(specification.last_key)?)?;
        Some(Effect::Keys(keys.iter().step_by(specification.step).cloned().collect()))
    }
}

fn lowercase(name: &[u8]) -> String {
    String::from_utf8_lossy(name).to_ascii_lowercase()
}
