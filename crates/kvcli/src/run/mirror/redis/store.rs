//! Reads the keys of either kind of store through Redis commands.

use std::collections::BTreeSet;
use std::iter;

use bytes::Bytes;
use kvd_client::{Client, ListOptions, ListValues, Pages, RedisReply};
use kvd_rest::copies::MIRROR_KEY;
use kvd_types::Ttl;

use super::address::Role;
use super::changes::{require_supported, supported};
use super::connection::{accepted, unexpected};
use super::databases::{count_keys, key_counts, random_keys, require_all_visible};
use super::info::Info;
use super::primaries::{Features, Primaries, Request};
use crate::exit::Failure;
use crate::input::Records;
use crate::input::dumped_records;
use crate::run::mirror::records::Name;
use crate::run::mirror::target::{databases, read_state};
use crate::run::mirror::{Stopped, now_ms};

/// The size from which a key is read alone.
pub(super) const LARGE_BYTES: u64 = 256 << 10;

/// The limits on the keys that are read together.
const GROUP_KEYS_MAX: usize = 1_024;
const GROUP_BYTES_MAX: u64 = 1 << 20;

/// The size that is assumed for each key of a store without MEMORY USAGE.
const ASSUMED_BYTES: u64 = 16 << 10;

/// A kvd store, which runs Redis commands over HTTP.
pub(in crate::run::mirror) struct Kvd {
    pub(super) client: Client,
    role: Role,
    commands_max: usize,
}

impl Kvd {
    pub(in crate::run::mirror) async fn open(client: &Client, role: Role) -> Result<Kvd, Stopped> {
        let commands_max = client.info().await?.limits.batch_items_max as usize;
        Ok(Kvd { client: client.clone(), role, commands_max })
    }

    async fn run(&self, db: u8, requests: &[Request]) -> Result<Vec<RedisReply>, Stopped> {
        let database = self.client.database(db).expect("the database number is valid");
        let mut replies = Vec::with_capacity(requests.len());
        for requests in requests.chunks(self.commands_max) {
            let commands: Vec<_> = requests.iter().map(|request| &request.arguments[..]).collect();
            replies.extend(database.redis_pipeline(&commands).await?);
        }
        Ok(replies)
    }
}

/// The methods that take several keys send them in one pipeline for each database.
#[derive(Clone, Copy)]
pub(in crate::run::mirror) enum Store<'a> {
    Kvd(&'a Kvd),
    Redis(&'a Primaries),
}

impl Store<'_> {
    pub(super) fn role(self) -> Role {
        match self {
            Store::Kvd(kvd) => kvd.role,
            Store::Redis(primaries) => primaries.address.role,
        }
    }

    pub(super) fn features(self) -> Features {
        match self {
            Store::Kvd(_) => {
                Features { has_dump: false, has_memory_usage: true, has_absolute_expiry: true, has_field_expiry: true }
            }
            Store::Redis(primaries) => primaries.features,
        }
    }

    /// Returns the replies, which can be errors.
    pub(super) async fn try_run(self, db: u8, requests: &[Request]) -> Result<Vec<RedisReply>, Stopped> {
        match self {
            Store::Kvd(kvd) => Box::pin(kvd.run(db, requests)).await,
            Store::Redis(primaries) => Box::pin(primaries.run(db, requests)).await,
        }
    }

    /// Fails if the reply to `request` is an error.
    pub(super) fn accepted(self, request: &Request, reply: RedisReply) -> Result<RedisReply, Stopped> {
        accepted(self.role(), str::from_utf8(&request.arguments[0]).unwrap_or_default(), reply)
    }

    /// Returns the replies, and fails if one is an error.
    pub(super) async fn run(self, db: u8, requests: &[Request]) -> Result<Vec<RedisReply>, Stopped> {
        let replies = self.try_run(db, requests).await?;
        iter::zip(requests, replies).map(|(request, reply)| self.accepted(request, reply)).collect()
    }

    async fn run_for_each(self, command: &'static str, names: &[Name]) -> Result<Vec<RedisReply>, Stopped> {
        let mut replies = Vec::with_capacity(names.len());
        for names in names.chunk_by(|first, second| first.db == second.db) {
            let requests: Vec<_> = names.iter().map(|name| Request::new(command, &name.key, &[])).collect();
            replies.extend(self.run(names[0].db, &requests).await?);
        }
        Ok(replies)
    }

    pub(in crate::run::mirror) async fn count_keys(self) -> Result<u64, Stopped> {
        match self {
            Store::Kvd(kvd) => Ok(kvd.client.stats().await?.keys),
            Store::Redis(primaries) => {
                let mut keys = 0;
                for node in &primaries.nodes {
                    keys += count_keys(node).await?;
                }
                Ok(keys)
            }
        }
    }

    /// Fails if a scan may miss whole databases.
    pub(in crate::run::mirror) async fn require_all_databases(self) -> Result<(), Stopped> {
        match self {
            Store::Kvd(_) => Ok(()),
            Store::Redis(primaries) => require_all_visible(&primaries.nodes[0]).await,
        }
    }

    /// Returns some keys of a Redis store that a complete scan must list.
    pub(super) async fn random_keys(self) -> Result<BTreeSet<Name>, Stopped> {
        let mut names = BTreeSet::new();
        if let Store::Redis(primaries) = self {
            for node in &primaries.nodes {
                names.extend(random_keys(node).await?);
            }
        }
        Ok(names)
    }

    /// Returns whether the store is the target of a mirror.
    pub(in crate::run::mirror) async fn has_mirror(self) -> Result<bool, Stopped> {
        match self {
            Store::Kvd(kvd) => Ok(read_state(&kvd.client).await?.is_some()),
            Store::Redis(_) => Ok(self.exist(&[Name { db: 0, key: MIRROR_KEY.into() }]).await?[0]),
        }
    }

    /// Fails if both stores are served by one process, which can also be kvd at its Redis port.
    pub(super) async fn require_other_than(self, other: Store<'_>) -> Result<(), Stopped> {
        let run_ids = self.run_ids().await?;
        if !other.run_ids().await?.iter().any(|run_id| !run_id.is_empty() && run_ids.contains(run_id)) {
            return Ok(());
        }
        let failure = Failure::usage("the source and the target are the same store");
        Err(Stopped::Permanently(failure.hint("check --from and --to")))
    }

    async fn run_ids(self) -> Result<Vec<String>, Stopped> {
        Ok(match self {
            Store::Kvd(kvd) => vec![Info::parse(&kvd.client.redis(&["INFO", "server"]).await?)?.text("run_id").into()],
            Store::Redis(primaries) => primaries.nodes.iter().map(|node| node.info.text("run_id").into()).collect(),
        })
    }

    /// Returns whether each key exists.
    pub(super) async fn exist(self, names: &[Name]) -> Result<Vec<bool>, Stopped> {
        Ok(self.run_for_each("EXISTS", names).await?.iter().map(|reply| *reply == RedisReply::Integer(1)).collect())
    }

    /// Returns the approximate size of each key in bytes, or `None` for a missing key.
    pub(super) async fn sizes(self, names: &[Name]) -> Result<Vec<Option<u64>>, Stopped> {
        if !self.features().has_memory_usage {
            return Ok(self.exist(names).await?.into_iter().map(|exists| exists.then_some(ASSUMED_BYTES)).collect());
        }

        let size_in = |reply| match reply {
            RedisReply::Integer(bytes) => Ok(Some(bytes.unsigned_abs())),
            RedisReply::Null => Ok(None),
            _ => Err(unexpected("MEMORY USAGE")),
        };
        self.run_for_each("MEMORY USAGE", names).await?.into_iter().map(size_in).collect()
    }

    /// Returns the reply to `command` and the expiry of each key, or `None` for a missing key. The keys must be in one database.
    pub(super) async fn read_with_expiry(
        self,
        command: &'static str,
        names: &[Name],
    ) -> Result<Vec<Option<(Bytes, Ttl)>>, Stopped> {
        let (expiry_command, base_ms) =
            if self.features().has_absolute_expiry { ("PEXPIRETIME", 0) } else { ("PTTL", now_ms()) };
        let requests_for = |name: &Name| [command, expiry_command].map(|command| Request::new(command, &name.key, &[]));
        let requests: Vec<_> = names.iter().flat_map(requests_for).collect();

        let decode = |pair: &[RedisReply]| match pair {
            [RedisReply::Null, _] | [_, RedisReply::Integer(-2)] => Ok(None),
            [RedisReply::Bytes(bytes), RedisReply::Integer(expiry_ms)] => {
                Ok(Some((bytes.clone(), u64::try_from(*expiry_ms).map_or(Ttl::None, |ms| Ttl::At(base_ms + ms)))))
            }
            _ => Err(unexpected(command)),
        };
        self.run(names[0].db, &requests).await?.chunks(2).map(decode).collect()
    }

    /// Reads keys of one database with DUMP. Their records are decoded as they are iterated.
    pub(super) async fn dump(self, names: &[Name]) -> Result<Vec<Option<Value>>, Stopped> {
        let decode = |(name, dumped): (&Name, Option<(Bytes, Ttl)>)| {
            let (payload, ttl) = dumped?;
            let bytes = payload.len() as u64;
            Some(Value { records: dumped_records(name.db, name.key.clone(), payload, ttl), bytes })
        };
        Ok(iter::zip(names, self.read_with_expiry("DUMP", names).await?).map(decode).collect())
    }
}

/// The records of one key, and the number of bytes that were read for them.
pub(super) struct Value {
    pub(super) records: Records,
    pub(super) bytes: u64,
}

/// Keys of one database that are read together.
pub(super) struct Group {
    pub(super) names: Vec<Name>,
    pub(super) bytes: u64,
}

impl Group {
    /// Divides keys with their sizes into groups.
    pub(super) fn divide(keys: impl IntoIterator<Item = (Name, u64)>) -> Vec<Group> {
        let mut groups: Vec<Group> = Vec::new();
        for (name, bytes) in keys {
            let has_room = |group: &&mut Group| {
                group.names[0].db == name.db
                    && group.names.len() < GROUP_KEYS_MAX
                    && group.bytes + bytes <= GROUP_BYTES_MAX
                    && bytes < LARGE_BYTES
                    && !group.is_large()
            };
            match groups.last_mut().filter(has_room) {
                Some(group) => {
                    group.names.push(name);
                    group.bytes += bytes;
                }
                None => groups.push(Group { names: vec![name], bytes }),
            }
        }
        groups
    }

    /// Returns whether the group is a single large key.
    pub(super) fn is_large(&self) -> bool {
        self.names.len() == 1 && self.bytes >= LARGE_BYTES
    }
}

/// Lists the keys of a store. It returns every key that exists throughout, possibly more than once.
#[derive(Default)]
pub(super) struct Scan(Vec<Cursor>);

/// The position in one database of one server.
enum Cursor {
    Kvd { db: u8, pages: Box<Pages> },
    Redis { db: u8, node: usize, cursor: Bytes },
}

impl Scan {
    /// Starts a scan of one database, or of all.
    pub(super) async fn start(store: Store<'_>, only_db: Option<u8>) -> Result<Scan, Stopped> {
        let is_wanted = |db: u64| only_db.is_none_or(|only_db| db == u64::from(only_db));
        let mut cursors = Vec::new();
        match store {
            Store::Kvd(kvd) => {
                for (db, client) in databases(&kvd.client).filter(|(db, _)| is_wanted((*db).into())) {
                    let options =
                        ListOptions { values: ListValues::None, limit: Some(1_000), ..ListOptions::default() };
                    cursors.push(Cursor::Kvd { db, pages: Box::new(client.pages(options)) });
                }
            }
            Store::Redis(primaries) => {
                for (index, node) in primaries.nodes.iter().enumerate() {
                    let mut counts = key_counts(node).await?;
                    counts.retain(|db, keys| is_wanted(*db) && (*keys > 0 || supported(*db).is_some()));
                    for db in counts.into_keys() {
                        cursors.push(Cursor::Redis { db: require_supported(db)?, node: index, cursor: "0".into() });
                    }
                }
            }
        }
        Ok(Scan(cursors))
    }

    /// Returns the next keys other than the mirror's state, or `None` at the end.
    pub(super) async fn next(&mut self, store: Store<'_>) -> Result<Option<Vec<Name>>, Stopped> {
        let (db, keys, has_ended) = match (self.0.last_mut(), store) {
            (None, _) => return Ok(None),
            (Some(Cursor::Kvd { db, pages }), _) => match pages.next_page().await? {
                Some(page) => (*db, page.items.iter().map(|item| item.key.as_bytes().to_vec()).collect(), false),
                None => (*db, Vec::new(), true),
            },
            (Some(Cursor::Redis { db, node, cursor }), Store::Redis(primaries)) => {
                let command = ["SCAN".into(), cursor.clone(), "COUNT".into(), "1000".into()];
                let reply = primaries.nodes[*node].pipeline(Some(*db), &[&command]).await?.remove(0);
                let (next, keys) =
                    scan_reply(accepted(store.role(), "SCAN", reply)?).ok_or_else(|| unexpected("SCAN"))?;
                *cursor = next;
                (*db, keys.iter().map(|key| key.to_vec()).collect(), *cursor == "0")
            }
            (Some(Cursor::Redis { .. }), Store::Kvd(_)) => unreachable!("a scan stays with its store"),
        };

        if has_ended {
            self.0.pop();
        }
        Ok(Some(keys.into_iter().map(|key| Name { db, key }).filter(|name| !name.is_state_key()).collect()))
    }
}

/// Returns the cursor and the strings of a reply to SCAN, HSCAN or SSCAN.
pub(super) fn scan_reply(reply: RedisReply) -> Option<(Bytes, Vec<Bytes>)> {
    let [RedisReply::Bytes(cursor), items] = <[_; 2]>::try_from(array(reply)?).ok()? else { return None };
    Some((cursor, strings(items)?))
}

pub(super) fn array(reply: RedisReply) -> Option<Vec<RedisReply>> {
    if let RedisReply::Array(items) = reply { Some(items) } else { None }
}

pub(super) fn string(reply: RedisReply) -> Option<Bytes> {
    if let RedisReply::Bytes(bytes) = reply { Some(bytes) } else { None }
}

pub(super) fn strings(reply: RedisReply) -> Option<Vec<Bytes>> {
    array(reply)?.into_iter().map(string).collect()
}
