//! Estimates the size of a response before its request runs, so that a write can wait for its memory.

use kvd_redis::reply::{self, ReplyFormat};
use kvd_redis::{Action, Plan};
use kvd_resp::parse::Request;
use kvd_store::{Access, Store};
use kvd_types::{Database, Key};

use crate::resp::access::access_of;
use crate::resp::jobs;
use crate::resp::session::Session;

/// Estimates the response sizes of one client's requests, in order.
pub(crate) struct Sizes<'s> {
    store: &'s Store,
    /// The database of the next request.
    database: Database,
}

impl<'s> Sizes<'s> {
    /// Returns an estimator for a session's next requests, or `None` if the client cannot read any value.
    pub(crate) fn new(session: &Session<'s>) -> Option<Sizes<'s>> {
        session.login.principal.check_permission(&Access::Transaction).ok()?;
        Some(Sizes { store: session.store?, database: session.database })
    }

    /// Returns the current size of the values that a request returns. Scripts reserve their own memory and count as zero.
    pub(crate) fn of(&mut self, request: &Request<'_>, plan: Option<&Plan<'_>>) -> usize {
        let Some(plan) = plan else {
            return jobs::plan(&request.in_database(self.database))
                .map_or(0, |(_, plan)| self.of(request, Some(&plan)));
        };
        let format = match plan {
            Plan::Get(_) => ReplyFormat::Value,
            Plan::Data(_, format) => *format,
            Plan::Action(Action::Select(selected)) => {
                self.database = *selected;
                return 0;
            }
            Plan::Action(_) => return 0,
        };

        let mut sizes = Vec::new();
        if matches!(
            format,
            ReplyFormat::Value | ReplyFormat::Values | ReplyFormat::Range { .. } | ReplyFormat::Previous
        ) {
            access_of(plan, self.database).each_key(&mut |database, key, _| {
                let bytes = Key::new(key).map_or(0, |key| self.store.value_bytes(&key.in_database(database)));
                sizes.push(match format {
                    ReplyFormat::Range { start, end } => reply::range(bytes, start, end).len(),
                    _ => bytes,
                });
            });
        }

        // Only MGET returns more than one value. Another command may name its key several times.
        if format == ReplyFormat::Values { sizes.into_iter().sum() } else { sizes.into_iter().max().unwrap_or(0) }
    }
}
