//! One process of a Redis or Valkey server. Its connection is opened again if the server has closed it while it was idle.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;

use bytes::Bytes;
use kvd_client::RedisReply;
use kvd_types::{SLOTS, slot};

use super::address::Address;
use super::connection::{Connection, accepted, has_code, is_refusal};
use super::disconnected;
use super::info::Info;
use crate::escape::escape;
use crate::run::mirror::Stopped;

/// Parts of the errors with which servers and hosted services refuse to select a database that they lack, in lower case.
const NO_DATABASE_ERRORS: [&str; 4] = ["db index", "cluster mode", "unknown command", "supported"];

/// The number of slots that are tried in one pipeline.
const PIPELINE_SLOTS: usize = 1_024;

pub(super) struct Node {
    pub(super) address: Address,
    /// The default sections of INFO, from the time of connecting.
    pub(super) info: Info,
    /// The databases other than 0 that can be selected, once they have been tried.
    pub(super) other_databases: OnceCell<Vec<u64>>,
    pub(super) sent_commands: Cell<u64>,
    /// A request takes the link until it has read all replies, so a cancelled request leaves none.
    link: Cell<Option<Link>>,
}

/// A connection, and the database that it has selected.
struct Link {
    connection: Connection,
    db: u8,
}

impl Node {
    pub(super) async fn open(address: &Address) -> Result<Node, Stopped> {
        let mut connection = Connection::open(address).await?;
        let info = Info::read(&mut connection, "default").await?;
        Ok(Node {
            address: address.clone(),
            info,
            other_databases: OnceCell::new(),
            sent_commands: Cell::new(0),
            link: Cell::new(Some(Link { connection, db: 0 })),
        })
    }

    /// Sends a command that needs no database, and returns its reply, which can be an error.
    pub(super) async fn try_call(&self, command: &[&str]) -> Result<RedisReply, Stopped> {
        let command: Vec<Bytes> = command.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        Ok(self.pipeline(None, &[&command]).await?.remove(0))
    }

    /// Works like [`Node::try_call`], but fails if the reply is an error.
    pub(super) async fn call(&self, command: &[&str]) -> Result<RedisReply, Stopped> {
        accepted(self.address.role, command[0], self.try_call(command).await?)
    }

    pub(super) async fn read_info(&self, section: &str) -> Result<Info, Stopped> {
        Info::parse(&self.call(&["INFO", section]).await?)
    }

    /// Returns the address of this server's primary if it is a replica. Asks ROLE if `info` does not have the role.
    pub(super) async fn read_primary(&self, info: &Info) -> Result<Option<String>, Stopped> {
        use RedisReply::{Array, Bytes, Integer};

        if info.text("role").is_empty()
            && let Array(fields) = self.try_call(&["ROLE"]).await?
            && let [Bytes(role), Bytes(host), Integer(port), ..] = &fields[..]
            && role == "slave"
        {
            return Ok(Some(format!("{}:{port}", escape(host))));
        }
        Ok((info.text("role") == "slave").then(|| format!("{}:{}", info.text("master_host"), info.text("master_port"))))
    }

    /// Returns whether the server is a member of a cluster. If INFO does not say, other commands show it.
    pub(super) async fn is_in_cluster(&self) -> Result<bool, Stopped> {
        if let Some(enabled) = self.info.number("cluster_enabled") {
            return Ok(enabled == 1);
        }

        let reply = self.try_call(&["EXISTS", "a", "b"]).await?;
        if !has_code(&reply, "CROSSSLOT") {
            return accepted(self.address.role, "EXISTS", reply).map(|_| false);
        }

        // A sharding proxy also replies with CROSSSLOT, but it serves all keys itself.
        let reply = self.try_call(&["CLUSTER", "NODES"]).await?;
        if is_refusal(&reply) && !self.redirects_keys().await? {
            return Ok(false);
        }
        accepted(self.address.role, "CLUSTER NODES", reply).map(|_| true)
    }

    /// Requests one key of each slot, and returns whether another server owns any of them.
    async fn redirects_keys(&self) -> Result<bool, Stopped> {
        let mut slots = BTreeSet::new();
        let keys = (0_u32..).map(|number| number.to_string()).filter(|key| slots.insert(slot(key.as_bytes())));
        let commands: Vec<[Bytes; 2]> = keys.take(SLOTS.into()).map(|key| ["EXISTS".into(), key.into()]).collect();
        let commands: Vec<&[Bytes]> = commands.iter().map(|command| &command[..]).collect();

        for commands in commands.chunks(PIPELINE_SLOTS) {
            for reply in self.pipeline(None, commands).await? {
                if has_code(&reply, "MOVED") {
                    return Ok(true);
                }
                accepted(self.address.role, "EXISTS", reply)?;
            }
        }
        Ok(false)
    }

    /// Sends commands that may run twice, and returns their replies. All replies are null if the server lacks the database.
    pub(super) async fn pipeline(&self, db: Option<u8>, commands: &[&[Bytes]]) -> Result<Vec<RedisReply>, Stopped> {
        self.sent_commands.set(self.sent_commands.get() + commands.len() as u64);

        if let Some(link) = self.link.take() {
            match self.exchange(link, db, commands).await {
                Err(Stopped::Temporarily(_)) => {}
                result => return result,
            }
        }
        self.exchange(self.reconnect().await?, db, commands).await
    }

    /// Fails unless the same process answers, because another one may lack data.
    async fn reconnect(&self) -> Result<Link, Stopped> {
        let mut connection = Connection::open(&self.address).await?;
        let info = Info::read(&mut connection, "server").await?;

        let run_id = info.text("run_id");
        if run_id.is_empty() {
            return Err(disconnected(self.address.role, "it has no run ID that would rule out a restart"));
        }
        if run_id != self.info.text("run_id") {
            return Err(disconnected(self.address.role, "it may have restarted"));
        }
        Ok(Link { connection, db: 0 })
    }

    async fn exchange(
        &self,
        mut link: Link,
        db: Option<u8>,
        commands: &[&[Bytes]],
    ) -> Result<Vec<RedisReply>, Stopped> {
        let mut replies = Vec::with_capacity(commands.len());
        if self.select(&mut link, db).await? {
            for command in commands {
                link.connection.outgoing.push(command);
            }
            link.connection.outgoing.flush().await?;

            for _ in commands {
                replies.push(link.connection.incoming.reply().await?);
            }
        } else {
            replies.resize(commands.len(), RedisReply::Null);
        }

        self.link.set(Some(link));
        Ok(replies)
    }

    /// Returns whether the server has the database.
    async fn select(&self, link: &mut Link, db: Option<u8>) -> Result<bool, Stopped> {
        let Some(db) = db.filter(|db| *db != link.db) else { return Ok(true) };
        let reply = link.connection.try_call(&["SELECT", &db.to_string()]).await?;

        // The target loses its keys in a database that counts as absent, so an arbitrary error is not enough.
        let is_known = db == 0 || self.other_databases.get().is_some_and(|others| others.contains(&db.into()));
        if is_refusal(&reply) && !is_known {
            let info = Info::read(&mut link.connection, "default").await?;
            let is_listed = info.keys_by_database().contains_key(&db.into());
            if !is_listed && (means_no_database(&reply) || info.lists_all_databases()) {
                return Ok(false);
            }
        }

        accepted(self.address.role, "SELECT", reply)?;
        link.db = db;
        Ok(true)
    }
}

/// Returns whether a reply to SELECT says that the server lacks the database, unlike a rate limit or a missing permission.
pub(super) fn means_no_database(reply: &RedisReply) -> bool {
    let RedisReply::Error(message) = reply else { return false };
    let message = message.to_ascii_lowercase();
    NO_DATABASE_ERRORS.iter().any(|part| message.contains(part))
}
