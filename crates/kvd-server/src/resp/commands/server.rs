//! Commands that act on the session or the server. They never wait for keys, so they can also run inside EXEC.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kvd_redis::{Action, ClientAttribute, ClientCondition, ClientFilter, ClientType, Hello, Kill};
use kvd_resp::encode::Output;
use kvd_resp::error::{self, RespError};
use kvd_rest::body::StatsAnswer;
use kvd_script::Script;
use kvd_store::{
    Access, AuditSubject, Backend, Principal, Published, RequestedSnapshots, ScriptCommand, TURN_BYTES_MAX,
};
use kvd_types::Database;

use super::{configure, diagnostics, functions, tracking};
use crate::resp::common::{self, Caller};
use crate::resp::session::Session;
use crate::resp::{info, settings};

/// EXEC builds all its responses in memory, so the total size of responses to connection and server commands is
/// limited.
const RESPONSES_TOO_LARGE: &str = "\
    ERR the responses to connection and server commands in this transaction exceed 1 MiB; send these commands \
    outside of MULTI";

/// Executes a command and writes its response. The caller must have called `begin_response`.
pub(crate) async fn answer(session: &mut Session<'_>, action: &Action<'_>) {
    if let Err(error) = try_action(session, action).await {
        session.output.error(&error);
    }
}

/// Executes a command inside EXEC. `action_bytes` accumulates the size of such responses.
pub(crate) async fn answer_queued(session: &mut Session<'_>, action: &Action<'_>, action_bytes: &mut usize) {
    // SELECT must always succeed, because later commands have already run in its database.
    if *action_bytes >= TURN_BYTES_MAX && !matches!(action, Action::Select(_)) {
        return session.output.error(RESPONSES_TOO_LARGE);
    }
    let before = session.output.len();
    answer(session, action).await;
    *action_bytes += session.output.len() - before;
}

/// Runs SCRIPT FLUSH or SCRIPT KILL on every node.
async fn broadcast(session: &Session<'_>, command: ScriptCommand) -> Result<(), RespError> {
    let name = if command == ScriptCommand::Flush { "script flush" } else { "script kill" };
    session.authorize(&Access::Control(name, &AuditSubject::SCRIPTS))?;

    let (results, nodes) =
        session.store()?.broadcast(command, &|| session.service.shared.run_script_command(command)).await;
    if results.len() < nodes {
        let name = name.to_ascii_uppercase();
        let reached = results.len();
        return Err(format!("ERR {name} reached only {reached} of {nodes} nodes; the others did not respond").into());
    }
    if results.contains(&true) { Ok(()) } else { Err(error::NOT_BUSY.into()) }
}

impl Caller for Session<'_> {
    type Error = RespError;

    fn output(&mut self) -> &mut Output {
        &mut self.output
    }

    fn principal_and_output(&mut self) -> (&Principal, &mut Output) {
        (&self.login.principal, &mut self.output)
    }

    fn authorize(&self, access: &Access<'_>) -> Result<(), RespError> {
        Session::authorize(self, access)
    }

    fn time(&mut self) -> Duration {
        match self.store {
            Some(store) => store.system_time(),
            None => SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
        }
    }

    async fn stats(&self) -> Option<StatsAnswer> {
        Some(self.store?.stats().await)
    }

    fn select(&mut self, database: Database) {
        Session::select(self, database);
    }

    fn count_keys(&mut self) -> Result<u64, RespError> {
        Ok(self.engine(&Access::Count)?.key_count(self.database))
    }

    fn publish(&mut self, message: Published, _: usize) -> Result<(), RespError> {
        self.publish_later(message);
        Ok(())
    }

    fn script(&self, digest: &[u8]) -> Option<Arc<Script>> {
        self.service.shared.scripts.get(digest)
    }

    async fn flush_scripts(&mut self) -> Result<(), RespError> {
        broadcast(self, ScriptCommand::Flush).await
    }
}

/// Writes no output if the command fails.
async fn try_action(session: &mut Session<'_>, action: &Action<'_>) -> Result<(), RespError> {
    let shared = &session.service.shared;
    let server = session.server;
    if common::answer(session, shared, action).await? {
        return Ok(());
    }

    let now = session.now();
    match action {
        Action::Auth(credentials) => {
            session.authenticate(*credentials)?;
            session.output.simple("OK");
        }
        Action::AclWhoami => session.output.bulk(session.login.principal.name().as_bytes()),
        Action::Hello(hello) => greet(session, hello)?,
        Action::ScriptKill => broadcast(session, ScriptCommand::Kill).await.map(|()| session.output.simple("OK"))?,
        Action::ScriptLoad(text) => {
            session.authorize(&Access::Transaction)?;
            session.output.bulk(session.service.jobs.cache_script(shared, text, true)?.to_string().as_bytes());
        }
        Action::Function(command) => Box::pin(functions::describe(session, *command)).await?,
        Action::ClientNoEvict | Action::Unwatch => session.output.simple("OK"),
        Action::ClientId => session.output.integer(session.client.id as i64),
        Action::ClientGetName => {
            let client = session.client.info();
            if client.name.is_empty() { session.output.null() } else { session.output.bulk(client.name.as_bytes()) }
        }
        Action::ClientSetName(name) => {
            session.client.info().name = text(name);
            session.output.simple("OK");
        }
        Action::ClientSetInfo(attribute, value) => {
            let mut client = session.client.info();
            match attribute {
                ClientAttribute::LibName => client.lib_name = text(value),
                ClientAttribute::LibVersion => client.lib_version = text(value),
            }
            drop(client);
            session.output.simple("OK");
        }
        Action::ClientInfo => session.output.verbatim(&(session.client.line(now) + "\n")),
        Action::ClientKill(kill) => kill_clients(session, kill)?,
        Action::ClientUnblock(id, reply) => {
            session.authorize(&Access::Control("client unblock", &AuditSubject::numbered("client", *id)))?;
            session.output.integer(shared.clients.unblock(*id, *reply).into());
        }
        Action::ClientList(filter) => {
            session.authorize(&Access::Settings)?;
            check_users(session, filter)?;
            session.output.verbatim(&shared.clients.list(filter, session.client.id, now));
        }
        Action::Tracking(command) => tracking::track(session, command)?,
        Action::ModuleList => session.output.array(0),
        Action::ConfigGet(patterns) => {
            session.authorize(&Access::Settings)?;
            settings::get(&mut session.output, server, patterns);
        }
        Action::ConfigSet(pairs) => {
            configure::configure(session, pairs, true).await.map(|()| session.output.simple("OK"))?
        }
        Action::Role => {
            session.output.array(3);
            session.output.bulk(b"master");
            session.output.integer(0);
            session.output.array(0);
        }
        Action::Diagnostics(command) => diagnostics::answer(session, command).await?,
        Action::BgSave => {
            request_snapshots(session)?;
            session.output.simple("Background saving started");
        }
        other => unreachable!("`actions` or a job handles this command: {other:?}"),
    }
    Ok(())
}

/// Fails if a filter names a user that does not exist.
fn check_users(session: &Session<'_>, filter: &ClientFilter<'_>) -> Result<(), RespError> {
    for condition in filter.required.iter().chain(&filter.excluded) {
        if let ClientCondition::User(user) = condition
            && !session.service.worker.auth.read(|authenticator| authenticator.has_name(user))
        {
            return Err(format!("ERR No such user '{}'", error::shown(user)).into());
        }
    }
    Ok(())
}

/// Executes CLIENT KILL. If the current connection matches, it closes after sending its pending responses.
fn kill_clients(session: &mut Session<'_>, kill: &Kill<'_>) -> Result<(), RespError> {
    session.authorize(&Access::Control("client kill", &selected_clients(&kill.filter)))?;
    check_users(session, &kill.filter)?;

    let caller_id = session.client.id;
    let killed = session.service.shared.clients.kill(&kill.filter, caller_id, session.now());
    session.should_close |= killed.contains(&caller_id);
    match (kill.is_named, killed.len()) {
        (true, 0) => session.output.error("ERR No such client"),
        (true, _) => session.output.simple("OK"),
        (false, killed) => session.output.count(killed),
    }
    Ok(())
}

/// Describes a filter for the audit log.
fn selected_clients(filter: &ClientFilter<'_>) -> AuditSubject {
    let mut subject = AuditSubject::fixed("all clients");
    for (link, conditions) in [("with", &filter.required), ("without", &filter.excluded)] {
        if !conditions.is_empty() {
            subject = subject.join(link, &AuditSubject::list(conditions.iter().map(describe_condition)));
        }
    }
    subject
}

fn describe_condition(condition: &ClientCondition<'_>) -> AuditSubject {
    match condition {
        ClientCondition::Id(ids) => AuditSubject::list(ids.iter().map(|id| AuditSubject::numbered("id", *id))),
        ClientCondition::Type(ClientType::Normal) => AuditSubject::fixed("type normal"),
        ClientCondition::Type(ClientType::Subscriber) => AuditSubject::fixed("type pubsub"),
        ClientCondition::Type(ClientType::Replication) => AuditSubject::fixed("type primary or replica"),
        ClientCondition::User(user) => AuditSubject::named("user", user),
        ClientCondition::Address(address) => AuditSubject::named("address", address),
        ClientCondition::LocalAddress(address) => AuditSubject::named("local address", address),
        ClientCondition::Ip(address) => AuditSubject::named("IP address", address),
        ClientCondition::Name(name) => AuditSubject::named("name", name),
        ClientCondition::LibName(name) => AuditSubject::named("library name", name),
        ClientCondition::LibVersion(version) => AuditSubject::named("library version", version),
        ClientCondition::Database(database) => AuditSubject::databases((*database).into()),
        ClientCondition::Flags(flags) => AuditSubject::named("flags", flags),
        ClientCondition::Age(age) => AuditSubject::numbered("an age in seconds of at least", age.as_secs()),
        ClientCondition::Idle(idle) => AuditSubject::numbered("an idle time in seconds of at least", idle.as_secs()),
    }
}

fn greet(session: &mut Session<'_>, hello: &Hello<'_>) -> Result<(), RespError> {
    match hello.credentials {
        Some(credentials) => session.authenticate(credentials)?,
        None if session.login.is_unauthenticated() => return Err(error::HELLO_WITHOUT_AUTH.into()),
        None => {}
    }

    if let Some(name) = hello.name {
        session.client.info().name = text(name);
    }
    if let Some(protocol) = hello.protocol {
        session.output.set_protocol(protocol);
        session.client.info().protocol = protocol;
    }

    let id = session.client.id as i64;
    let output = &mut session.output;
    output.map(7);
    for (name, value) in [("server", "redis"), ("version", info::REDIS_VERSION)] {
        output.bulk(name.as_bytes());
        output.bulk(value.as_bytes());
    }
    output.bulk(b"proto");
    output.integer(output.protocol().number());
    output.bulk(b"id");
    output.integer(id);
    for (name, value) in [("mode", info::mode(session.server)), ("role", "master")] {
        output.bulk(name.as_bytes());
        output.bulk(value.as_bytes());
    }
    output.bulk(b"modules");
    output.array(0);
    Ok(())
}

/// Requests a snapshot of the store, or of each of the node's replicas.
pub(crate) fn request_snapshots<'s>(session: &Session<'s>) -> Result<(&'s Backend, RequestedSnapshots), RespError> {
    session.authorize(&Access::Control("snapshot", &AuditSubject::SERVER))?;
    let requested = session.server.backend().and_then(|backend| Ok((backend, backend.request_snapshots()?)));
    requested.map_err(|error| session.error(error))
}

/// Converts an argument that has already been validated as printable.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
