//! Estimates the size of a response before its request runs, so that a write can wait for the response budget.

use kvd_engine::Engine;
use kvd_resp::commands::{self, Action, Plan};
use kvd_resp::parse::Request;
use kvd_types::{Database, Key};

use super::connection::Connection;
use crate::server::authorize;
use crate::server::execute::{Executor, stored_bytes};

/// Estimates the response sizes of one client's requests, in order.
pub(super) struct Sizes<'s> {
    executor: &'s Executor,
    /// The store in which value sizes are looked up. `None` if the client has no read permission.
    engine: Option<&'s Engine>,
    /// The database of the next request.
    database: Database,
    /// Values of this size or more are not counted, because the response shares them with the store.
    shared_bytes: usize,
}

impl<'s> Connection<'s> {
    /// Returns an estimator for this client's next requests. It ignores values of `shared_bytes` or more.
    pub(super) fn sizes(&self, shared_bytes: usize) -> Sizes<'s> {
        // Check the permission without audit logging first, so that estimating sizes does not log a denial for a
        // write-only client.
        let request = authorize::Permission::Transaction;
        let inside = self.login.principal.check_permission(&request).ok().and_then(|()| self.authorize(&request).ok());
        let engine = inside.map(|inside| &inside.opened().engine);
        Sizes { executor: &self.session.executor, engine, database: self.database, shared_bytes }
    }
}

impl Sizes<'_> {
    /// Returns the current size of the values that a request returns. Scripts reserve their own memory and count as zero.
    pub(super) fn of(&mut self, request: &Request<'_>) -> usize {
        let (Some(engine), Ok(record)) = (self.engine, commands::find(request)) else { return 0 };
        match record.name {
            "get" | "getdel" | "getex" | "getrange" | "getset" | "mget" | "substr" => {}
            "set" if request.from(3).any(|option| option.eq_ignore_ascii_case(b"get")) => {}
            "select" => {
                if let Ok(Plan::Action(Action::Select(selected))) = record.plan(request) {
                    self.database = selected;
                }
                return 0;
            }
            _ => return 0,
        }
        let keys = record.keys.of(request).filter_map(|key| Key::new(key).ok());
        self.executor.with_worker(engine, |worker| {
            let sizes = keys.map(|key| stored_bytes(engine, worker, &key.in_database(self.database)));
            sizes.filter(|bytes| *bytes < self.shared_bytes).sum()
        })
    }
}
