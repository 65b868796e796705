//! The server commands that both connections and jobs execute.

use std::time::Duration;

use kvd_redis::{Action, docs};
use kvd_resp::encode::Output;
use kvd_resp::error::RespError;
use kvd_rest::body::StatsAnswer;
use kvd_store::{Access, Backend, Published};
use kvd_types::Database;

use super::access::publishing;
use super::info;
use super::shared::Shared;

/// A connection or a job. A job can be abandoned and run again, so it defers its side effects until it commits.
pub(crate) trait Caller {
    type Error: From<RespError>;

    fn output(&mut self) -> &mut Output;

    fn authorize(&self, access: &Access<'_>) -> Result<(), RespError>;

    /// Returns the time since the Unix epoch.
    fn time(&mut self) -> Duration;

    async fn stats(&self) -> Option<StatsAnswer>;

    fn select(&mut self, database: Database);

    /// Returns the number of keys in the selected database.
    fn count_keys(&mut self) -> Result<u64, RespError>;

    /// Publishes a message of `bytes` bytes once the caller's writes are visible.
    fn publish(&mut self, message: Published, bytes: usize) -> Result<(), Self::Error>;

    fn has_script(&self, digest: &[u8]) -> bool;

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
                let exists = caller.has_script(digest);
                caller.output().integer(exists.into());
            }
        }
        Action::ScriptFlush => {
            caller.flush_scripts().await?;
            caller.output().ok();
        }
        Action::CommandList(filter) => docs::list(caller.output(), *filter),
        Action::Wait(_) => caller.output().count(shared.server.backend.get().map_or(0, Backend::guaranteed_followers)),
        _ => return Ok(false),
    }
    Ok(true)
}
