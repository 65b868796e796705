//! Executes Redis commands that act on the connection or the server rather than on keys.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kvd_engine::{Engine, Position};
use kvd_resp::commands::{self, Action, ClientAttribute, Hello, Kill, Messages};
use kvd_resp::docs;
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::{self, RespError};
use kvd_resp::lcs::{self, Lcs};
use kvd_resp::parse::Request;
use kvd_types::{Command, Database, Entry, Key, Reply, Revision};
use kvd_wire::rest::reads::Reads;

use super::connection::Connection;
use super::{info, settings, wait};
use crate::server::authorize;
use crate::server::blocking;
use crate::server::body::Counted;
use crate::server::snapshots::SnapshotRequests;

/// The Redis version that kvd emulates and reports to clients. redis-py enables client-side caching only from 7.4.
pub(super) const REDIS_VERSION: &str = "7.4.0";

impl<'s> Connection<'s> {
    /// Records the latest command and its time for CLIENT LIST.
    pub(super) fn record_activity(&mut self) {
        let now = self.now();
        let mut about = self.client.info();
        about.command = self.newest;
        about.active = now;
    }

    pub(super) fn select(&mut self, database: Database) {
        if std::mem::replace(&mut self.database, database) != database {
            self.client.info().database = database;
        }
    }

    pub(super) fn ok(&mut self) {
        self.begin_response(Position::NONE);
        self.output.simple("OK");
    }

    /// Executes a request that does not map directly to a store command.
    pub(super) async fn act(&mut self, action: Action<'_>, request: Request<'_>) -> io::Result<()> {
        match action {
            Action::Multi => self.multi(),
            Action::Exec => self.exec().await,
            Action::Discard => self.discard(),
            Action::Watch(keys) => self.watch(keys),
            Action::Unwatch => self.unwatch(),
            Action::Quit => {
                self.ok();
                self.should_close = true;
            }
            Action::ClientReply(mode) => self.set_reply_mode(mode).await?,
            Action::Wait(wait) => Box::pin(self.wait_for_followers(wait)).await?,
            Action::Reset => {
                self.reset_reply_mode().await?;
                self.forget_transaction();
                self.stop_listening();
                self.select(Database::ZERO);
                self.log_out();
                self.set_protocol(Protocol::Resp2);
                self.read_from_now_on(self.session.shared.reads).await;
                let mut about = self.client.info();
                about.name.clear();
                about.protocol = Protocol::Resp2;
                drop(about);
                self.begin_response(Position::NONE);
                self.output.simple("RESET");
            }
            Action::ReadOnly | Action::ReadWrite => {
                let is_local = action == Action::ReadOnly;
                self.read_from_now_on(if is_local { Reads::Local(Revision(0)) } else { Reads::Linearizable }).await;
                self.ok();
            }
            Action::Keys(pattern) => self.keys(pattern).await?,
            Action::Scan(scan) => self.scan(&scan).await?,
            Action::RandomKey => self.random_key().await?,
            Action::Lcs(keys, asked) => self.compare(keys, asked).await,
            Action::Messages(Messages::Subscribe(naming, names)) => self.subscribe(naming, &names).await,
            Action::Messages(Messages::Unsubscribe(naming, names)) => self.unsubscribe(naming, &names).await?,
            Action::ConfigSet(pairs) if self.session.shared.member().is_some() => self.configure_members(&pairs).await,
            // These futures are boxed so that they do not add to the size of every idle connection.
            Action::Bits(key, bits) if bits.written().is_none() => Box::pin(self.read_bits(key, bits)).await,
            Action::Bits(..)
            | Action::BitOp(..)
            | Action::Conditional(_)
            | Action::SwapDb(..)
            | Action::Eval(_)
            | Action::ScriptLoad(_)
            | Action::ScriptExists(_)
            | Action::ScriptFlush => {
                Box::pin(self.attempt(request)).await;
            }
            Action::Cluster(_) => self.write_error(&commands::unknown(&request)),
            Action::Monitor => self.monitor(),
            Action::Save => Box::pin(self.save()).await?,
            Action::Shutdown if self.is_forwarded => self.write_error(
                "ERR this connection is forwarded, so SHUTDOWN would stop a different cluster member; use `kvd stop`",
            ),
            Action::Shutdown => {
                match self.authorize(&authorize::Permission::Control("shutdown")) {
                    // SHUTDOWN sends no response. Closing the connection signals success.
                    Ok(inside) => {
                        inside.request_stop();
                        self.should_close = true;
                    }
                    Err(refusal) => self.write_error(&refusal),
                }
            }
            action => {
                self.record_activity();
                self.begin_response(Position::NONE);
                self.execute_immediate(&action);
            }
        }
        Ok(())
    }

    /// Executes an action that never waits, and writes its response. Also used inside EXEC.
    pub(super) fn execute_immediate(&mut self, action: &Action<'_>) {
        if let Err(refusal) = self.try_action(action) {
            self.output.error(&refusal);
        }
    }

    /// Executes an action that never waits. Writes no output if it fails.
    fn try_action(&mut self, action: &Action<'_>) -> Result<(), RespError> {
        let shared = &*self.session.shared;
        let now = self.now();
        match action {
            Action::Ping(None) => self.output.simple("PONG"),
            Action::Ping(Some(text)) | Action::Echo(text) => self.output.bulk(text),
            Action::Auth(credentials) => {
                self.authenticate(*credentials)?;
                self.output.simple("OK");
            }
            Action::AclWhoami => self.output.bulk(self.login.principal.name().as_bytes()),
            Action::Hello(hello) => self.hello(hello)?,
            Action::Select(database) => {
                self.select(*database);
                self.output.simple("OK");
            }
            Action::ScriptKill => {
                self.authorize(&authorize::Permission::Control("script kill"))?;
                if shared.threads.kill() { self.output.simple("OK") } else { self.output.error(error::NOT_BUSY) }
            }
            Action::ClientNoEvict | Action::Unwatch => self.output.simple("OK"),
            Action::ClientId => self.output.integer(self.client.id as i64),
            Action::ClientGetName => {
                let about = self.client.info();
                if about.name.is_empty() { self.output.null() } else { self.output.bulk(about.name.as_bytes()) }
            }
            Action::ClientSetName(name) => {
                self.client.info().name = text(name);
                self.output.simple("OK");
            }
            Action::ClientSetInfo(attribute, value) => {
                let mut about = self.client.info();
                match attribute {
                    ClientAttribute::LibName => about.lib_name = text(value),
                    ClientAttribute::LibVersion => about.lib_version = text(value),
                }
                drop(about);
                self.output.simple("OK");
            }
            Action::ClientInfo => self.output.verbatim(&(self.client.line(now) + "\n")),
            Action::ClientKill(kill) => self.kill(kill)?,
            Action::ClientList(ids) => {
                self.authorize(&authorize::Permission::Settings)?;
                self.output.verbatim(&shared.clients.list(ids.as_deref(), now));
            }
            Action::ClientListOfType { is_subscriber } => {
                self.authorize(&authorize::Permission::Settings)?;
                let ids = shared.clients.ids(|listening| listening.is_subscriber() == *is_subscriber);
                self.output.verbatim(&shared.clients.list(Some(&ids), now));
            }
            Action::Tracking(asked) => self.track(asked)?,
            Action::Messages(asked) => self.write_pubsub(asked)?,
            Action::Publish { naming, channel, message } => self.publish(*naming, channel, message)?,
            Action::CommandInfo(names) => docs::info(&mut self.output, names.as_deref()),
            Action::CommandCount => docs::count(&mut self.output),
            Action::CommandList(filter) => docs::list(&mut self.output, *filter),
            Action::ModuleList => self.output.array(0),
            Action::Wait(_) => self.output.count(wait::guaranteed_followers(shared)),
            Action::CommandDocs(names) => docs::docs(&mut self.output, names.as_deref()),
            Action::CommandKeys(keys) => {
                self.output.array(keys.len());
                keys.iter().for_each(|key| self.output.bulk(key));
            }
            Action::Help(container) => docs::help(&mut self.output, container),
            Action::Info(sections) => {
                let inside = self.authorize(&authorize::Permission::Stats)?;
                self.output.verbatim(&info::text(shared, inside, sections, None));
            }
            Action::ConfigGet(patterns) => {
                let inside = self.authorize(&authorize::Permission::Settings)?;
                settings::get(&mut self.output, shared, inside, patterns);
            }
            Action::ConfigSet(pairs) => {
                self.configure(pairs)?;
                self.output.simple("OK");
            }
            Action::DbSize => match self.authorize(&authorize::Permission::Stats)?.loaded() {
                Some(engine) => self.output.integer(engine.stats().databases[self.database.index()].keys as i64),
                None => self.output.error(error::LOADING),
            },
            Action::Role => {
                self.output.array(3);
                self.output.bulk(b"master");
                self.output.integer(0);
                self.output.array(0);
            }
            // The slow log is always empty, because timing would cost two clock reads per command.
            Action::SlowLogGet => self.output.array(0),
            Action::SlowLogLen => self.output.integer(0),
            Action::SlowLogReset => self.output.simple("OK"),
            Action::Time => write_time(&mut self.output, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()),
            Action::LastSave => {
                let (last, _) = info::snapshots(self.authorize(&authorize::Permission::Stats)?);
                self.output.integer((last.made_ms / 1_000) as i64);
            }
            Action::BgSave => {
                self.saving()?.request();
                for replica in shared.node().map(|node| node.replicas()).unwrap_or_default() {
                    replica.snapshots().request();
                }
                self.output.simple("Background saving started");
            }
            Action::Quit
            | Action::Reset
            | Action::ReadOnly
            | Action::ReadWrite
            | Action::Save
            | Action::Shutdown
            | Action::Keys(_)
            | Action::Scan(_)
            | Action::RandomKey
            | Action::Lcs(..)
            | Action::ClientReply(_)
            | Action::Conditional(_)
            | Action::Bits(..)
            | Action::BitOp(..)
            | Action::SwapDb(..)
            | Action::Eval(_)
            | Action::ScriptLoad(_)
            | Action::ScriptExists(_)
            | Action::ScriptFlush
            | Action::Cluster(_)
            | Action::Monitor
            | Action::Multi
            | Action::Exec
            | Action::Discard
            | Action::Watch(_) => unreachable!("handled by `act` or in an optimistic transaction"),
        }
        Ok(())
    }

    /// Executes CLIENT KILL. If the current connection matches, it closes after sending its pending responses.
    fn kill(&mut self, kill: &Kill<'_>) -> Result<(), RespError> {
        self.authorize(&authorize::Permission::Control("client kill"))?;
        let session = self.session;
        if let Some(user) = kill.user
            && !session.shared.authenticator.read(&session.authenticator, |gate, _| gate.has_name(user))
        {
            return Err(format!("ERR No such user '{}'", error::shown(user)).into());
        }
        let own = self.client.id;
        let ended = self.session.shared.clients.kill(kill, own);
        self.should_close |= ended.contains(&own);
        match (kill.is_named, ended.len()) {
            (true, 0) => self.output.error("ERR No such client"),
            (true, _) => self.output.simple("OK"),
            (false, ended) => self.output.count(ended),
        }
        Ok(())
    }

    /// Executes LCS on a blocking thread, because its cost is the product of the two value lengths.
    async fn compare(&mut self, keys: [Key<'_>; 2], asked: Lcs) {
        self.record_activity();
        if !self.has_store {
            return self.write_error(error::LOADING);
        }
        match self.read(Command::MultiGet { keys: keys.into(), require_all: false }) {
            Ok((Reply::MultiGot { entries, .. }, position)) => self.compare_entries(entries, position, asked).await,
            Ok(_) => unreachable!("MultiGet returns MultiGot"),
            Err(refusal) => self.write_error(&refusal),
        }
    }

    /// Computes the LCS response from two values that have already been read.
    pub(super) async fn compare_entries(&mut self, entries: Vec<Option<Entry>>, position: Position, asked: Lcs) {
        let mut values = entries.into_iter().map(|entry| entry.map_or(Bytes::new(), |entry| entry.value));
        let (a, b) = (values.next().unwrap_or_default(), values.next().unwrap_or_default());
        let shared = &self.session.shared;
        let Some(bytes) = lcs::table_bytes(&a, &b).filter(|bytes| !shared.inbound.never_fits(*bytes as u64)) else {
            self.begin_response(position);
            return self.output.error("ERR Insufficient memory, transient memory for LCS exceeds 64 MiB");
        };
        let room = Arc::clone(&shared.comparisons).acquire_many_owned(bytes as u32).await;
        let counted = Counted::new(&shared.buffers, bytes);
        let compare = move |_| {
            // Keep the permit and the accounting until the computation ends, even if the client disconnects.
            let _held = (room, counted);
            lcs::compare(&a, &b)
        };
        let compared = blocking::run(compare).await;
        self.begin_response(position);
        match compared {
            Ok(common) => asked.write_reply(&mut self.output, &common),
            Err(failed) => self.output.error(&RespError::from(failed)),
        }
    }

    fn hello(&mut self, hello: &Hello<'_>) -> Result<(), RespError> {
        match hello.credentials {
            Some(credentials) => self.authenticate(credentials)?,
            None if self.login.is_unauthenticated() => return Err(error::HELLO_WITHOUT_AUTH.into()),
            None => {}
        }
        if let Some(name) = hello.name {
            self.client.info().name = text(name);
        }
        if let Some(protocol) = hello.protocol {
            self.set_protocol(protocol);
            self.client.info().protocol = protocol;
        }
        let id = self.client.id as i64;
        let output = &mut self.output;
        output.map(7);
        for (name, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
            output.bulk(name.as_bytes());
            output.bulk(value.as_bytes());
        }
        output.bulk(b"proto");
        output.integer(output.protocol().number());
        output.bulk(b"id");
        output.integer(id);
        for (name, value) in [("mode", info::mode(&self.session.shared)), ("role", "master")] {
            output.bulk(name.as_bytes());
            output.bulk(value.as_bytes());
        }
        output.bulk(b"modules");
        output.array(0);
        Ok(())
    }

    /// Returns the handle for requesting snapshots, or an error if no snapshot can be taken.
    fn saving(&self) -> Result<&'s SnapshotRequests, RespError> {
        let inside = self.authorize(&authorize::Permission::Control("snapshot"))?;
        match inside.loaded().map(Engine::durability) {
            None => Err(error::LOADING.into()),
            Some(None) => Err("ERR cannot take a snapshot because the server runs with --in-memory".into()),
            Some(Some(durability)) => match durability.failure {
                Some(reason) => Err(format!("MISCONF the journal has failed: {reason}").into()),
                None => Ok(&inside.snapshots),
            },
        }
    }

    async fn save(&mut self) -> io::Result<()> {
        let snapshots = match self.saving() {
            Ok(snapshots) => snapshots,
            Err(text) => {
                self.write_error(&text);
                return Ok(());
            }
        };
        // Send earlier responses before waiting for the snapshot.
        self.send().await?;
        let mut made = snapshots.wait_for_result(snapshots.request()).await;
        for replica in self.session.shared.node().map(|node| node.replicas()).unwrap_or_default() {
            let snapshots = replica.snapshots();
            let of_replica = snapshots.wait_for_result(snapshots.request()).await;
            made = made.and(of_replica.map_err(|reason| format!("partition {}: {reason}", replica.number)));
        }
        match made {
            Ok(()) => self.ok(),
            Err(reason) => self.write_error(&format!("ERR cannot take a snapshot: {reason}")),
        }
        Ok(())
    }
}

/// Writes the TIME response for a duration since the Unix epoch.
pub(super) fn write_time(output: &mut Output, time: Duration) {
    output.array(2);
    output.bulk(time.as_secs().to_string().as_bytes());
    output.bulk(time.subsec_micros().to_string().as_bytes());
}

/// Converts an argument that has already been validated as printable.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
