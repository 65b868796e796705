//! Plans a large request on a blocking thread.

use std::sync::Arc;

use kvd_redis::reply::ReplyFormat;
use kvd_redis::{CommandSpec, Commands, Flags, Plan};
use kvd_resp::error::RespError;
use kvd_resp::parse::{Request, Requests};
use kvd_store::blocking::{self, LONG_WORK_BYTES, MANY_ITEMS};
use kvd_types::{Command, Database, KeyList, KeyNames};

/// The arguments of one request, without its command name.
struct Arguments {
    requests: Arc<Requests>,
    index: usize,
}

impl KeyNames for Arguments {
    fn count(&self) -> usize {
        self.requests.get(self.index).len() - 1
    }

    fn name(&self, index: usize) -> &[u8] {
        self.requests.get(self.index).get(index + 1)
    }
}

/// Returns whether a command deletes the keys that its arguments name.
pub(crate) fn is_delete(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"del") || name.eq_ignore_ascii_case(b"unlink")
}

/// Returns whether a request is a DEL or UNLINK of many keys.
pub(crate) fn is_long_delete(spec: &CommandSpec, request: &Request<'_>) -> bool {
    request.len() > MANY_ITEMS && is_delete(spec.name.as_bytes())
}

/// Works like [`plan_large`] for a [long delete](is_long_delete), but shares the keys with `requests` instead of copying them.
/// The command must run on its own, in a store that has the keys.
pub(crate) async fn plan_delete(
    spec: &'static CommandSpec,
    requests: &Arc<Requests>,
    index: usize,
    database: Database,
) -> Result<(Commands<'static>, ReplyFormat), RespError> {
    let arguments = Arc::new(Arguments { requests: Arc::clone(requests), index });
    let planning = blocking::run(move |_| KeyList::new(database, arguments));
    let keys = planning.await.map_err(|error| error.to_resp(spec.name))?.map_err(|error| format!("ERR {error}"))?;
    Ok((Commands::One(Command::DeleteList(keys)), ReplyFormat::Count))
}

/// Returns whether planning and copying a request would stall the worker. `large_bytes` is at least the size of the request's
/// large arguments.
#[inline]
pub(crate) fn is_large(spec: &CommandSpec, request: &Request<'_>, large_bytes: usize) -> bool {
    request.len() > MANY_ITEMS
        || large_bytes >= LONG_WORK_BYTES && !spec.flags.has(Flags::SHARES_VALUES) && request.bytes() >= LONG_WORK_BYTES
}

/// Returns the store commands of the request at `index`, or `None` if it is an action. An action borrows its arguments, so the
/// caller must plan it.
pub(crate) async fn plan_large(
    spec: &'static CommandSpec,
    requests: &Arc<Requests>,
    index: usize,
    database: Database,
) -> Result<Option<(Commands<'static>, ReplyFormat)>, RespError> {
    let requests = Arc::clone(requests);
    let planning = blocking::run(move |_| {
        let Plan::Data(commands, format) = spec.plan(&requests.get(index).in_database(database))? else {
            return Ok(None);
        };
        let commands = match commands {
            Commands::One(command) => Commands::One(command.into_owned()),
            Commands::Several(several) => Commands::Several(several.into_iter().map(Command::into_owned).collect()),
        };
        Ok(Some((commands, format)))
    });
    planning.await.map_err(|error| error.to_resp(spec.name))?
}
