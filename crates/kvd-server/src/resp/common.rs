//! The server commands that both connections and jobs execute.

use std::sync::Arc;
use std::time::Duration;

use kvd_redis::{Action, Diagnostics, Messages, Naming, docs, glob};
use kvd_resp::encode::Output;
use kvd_resp::error::{CLUSTER_DISABLED, RespError};
use kvd_rest::body::StatsAnswer;
use kvd_script::Script;
use kvd_store::{Access, AuditSubject, Backend, Principal, Published, StoreError};
use kvd_types::Database;

use super::access::publishing;
use super::shared::Shared;
use super::{info, slow_log};
use crate::pubsub::channels::{Channels, check_pattern};

/// A connection or a job. A job can be abandoned and run again, so it defers its side effects until it commits.
pub(crate) trait Caller {
    type Error: From<RespError>;

    fn output(&mut self) -> &mut Output;

    fn principal_and_output(&mut self) -> (&Principal, &mut Output);

    fn authorize(&self, access: &Access<'_>) -> Result<(), RespError>;

    /// Returns the time since the Unix epoch.
    fn time(&mut self) -> Duration;

    async fn stats(&self) -> Option<StatsAnswer>;

    fn select(&mut self, database: Database);

    /// Returns the number of keys in the selected database.
    fn count_keys(&mut self) -> Result<u64, Self::Error>;

    /// Publishes a message of `bytes` bytes once the caller's writes are visible.
    fn publish(&mut self, message: Published, bytes: usize) -> Result<(), Self::Error>;

    /// Returns the cached script with this hexadecimal SHA-1.
    fn script(&self, digest: &[u8]) -> Option<Arc<Script>>;

    async fn flush_scripts(&mut self) -> Result<(), RespError>;
}

/// Executes a command and writes its reply. Returns `false` if it is not one of the common commands.
pub(crate) async fn answer<C: Caller>(caller: &mut C, shared: &Shared, action: &Action<'_>) -> Result<bool, C::Error> {
    match action {
        Action::Ping(None) => caller.output().simple("PONG"),
        Action::Ping(Some(text)) | Action::Echo(text) => caller.output().bulk(text),
        Action::Time => {
            let time = caller.time();
            info::write_time(caller.output(), time);
        }
        Action::Info(sections) => {
            caller.authorize(&Access::Stats)?;
            let stats = caller.stats().await;
            caller.output().verbatim(&info::text(shared, sections, stats));
        }
        Action::Select(database) => {
            caller.select(*database);
            caller.output().ok();
        }
        Action::DbSize => {
            let keys = caller.count_keys()?;
            caller.output().integer(keys as i64);
        }
        Action::Publish { naming, channel, message } => {
            caller.authorize(&publishing(channel))?;
            // Queue the message even without receivers: a client may subscribe and read the old value before this client's
            // writes are visible.
            caller.publish(Published::new(*naming, channel, message.clone()), channel.len() + message.len())?;
            caller.output().count(shared.server.channels.receivers(*naming, channel));
        }
        Action::ScriptExists(digests) => {
            caller.authorize(&Access::Transaction)?;
            caller.output().array(digests.len());
            for digest in digests {
                let exists = caller.script(digest).is_some();
                caller.output().integer(exists.into());
            }
        }
        Action::ScriptShow(digest) => {
            caller.authorize(&Access::Settings)?;
            let script = caller.script(digest).ok_or(RespError::Borrowed("NOSCRIPT No matching script."))?;
            caller.output().value(script.shared_text());
        }
        Action::ScriptFlush => {
            caller.flush_scripts().await?;
            caller.output().ok();
        }
        Action::CommandList(filter) => docs::list(caller.output(), *filter),
        Action::CommandInfo(names) => docs::info(caller.output(), names.as_deref()),
        Action::CommandCount => docs::count(caller.output()),
        Action::CommandDocs(names) => docs::docs(caller.output(), names.as_deref()),
        Action::CommandKeys(keys) => {
            caller.output().array(keys.len());
            for key in keys {
                caller.output().bulk(key);
            }
        }
        Action::Help(container) => docs::help(caller.output(), container),
        Action::LastSave => {
            caller.authorize(&Access::Stats)?;
            let (last, _) = info::last_snapshot(&shared.server);
            caller.output().integer((last.made_ms / 1_000) as i64);
        }
        Action::Messages(command) => {
            caller.authorize(&Access::Stats)?;
            let (principal, output) = caller.principal_and_output();
            write_pubsub(output, &shared.server.channels, principal, command)?;
        }
        Action::Diagnostics(Diagnostics::SlowLogGet(count)) => {
            caller.authorize(&Access::Stats)?;
            let (principal, output) = caller.principal_and_output();
            slow_log::write_entries(output, &shared.server, principal, *count);
        }
        Action::Diagnostics(Diagnostics::SlowLogLen) => {
            caller.authorize(&Access::Stats)?;
            caller.output().count(shared.server.activity.slow_log.len());
        }
        Action::Diagnostics(Diagnostics::SlowLogReset) => {
            // `Caller::authorize` would not audit a job, but even a run that is abandoned clears the log.
            let (principal, output) = caller.principal_and_output();
            let access = Access::Control("reset slow log", &AuditSubject::SERVER);
            principal.authorize(&access).map_err(|denied| StoreError::from(denied).to_resp("slowlog|reset"))?;

            shared.server.activity.slow_log.clear();
            output.ok();
        }
        Action::Wait(_) => caller.output().count(shared.server.backend.get().map_or(0, Backend::guaranteed_followers)),
        Action::Cluster(_) if !info::is_partitioned(&shared.server) => {
            return Err(RespError::Borrowed(CLUSTER_DISABLED).into());
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Executes PUBSUB.
fn write_pubsub(
    output: &mut Output,
    channels: &Channels,
    principal: &Principal,
    command: &Messages<'_>,
) -> Result<(), RespError> {
    match command {
        Messages::Channels(naming, pattern) => {
            check_pattern(pattern)?;
            let names = channels.names(*naming, |name| principal.sees_channel(name) && glob::matches(pattern, name));
            output.array(names.len());
            for name in &names {
                output.bulk(name);
            }
        }
        Messages::CountSubscribers(naming, names) => {
            output.array(2 * names.len());
            for name in names {
                output.bulk(name);
                output.count(if principal.sees_channel(name) { channels.subscribers(*naming, name) } else { 0 });
            }
        }
        Messages::CountPatterns => output.count(channels.count(Naming::Pattern)),
        Messages::Subscribe(..) | Messages::Unsubscribe(..) => {
            unreachable!("only a connection subscribes, and never inside MULTI")
        }
    }
    Ok(())
}
