//! The MONITOR command, which streams the requests of all clients. Credentials are never shown.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use kvd_resp::commands::{self, Flags};
use kvd_resp::parse::Request;

use super::clients::{locked, shown};
use super::connection::Connection;
use super::mailbox::{Content, Mailbox, PushSender};
use crate::server::authorize;

/// The length in bytes after which a MONITOR line is truncated.
const SHOWN_BYTES_MAX: usize = 4 << 10;

/// The connections that are running MONITOR.
#[derive(Default)]
pub(super) struct Monitors {
    /// The mailboxes of the monitors, by client ID.
    mailboxes: Mutex<BTreeMap<u64, Arc<Mailbox>>>,
    /// Whether any connection is running MONITOR. If none is, connections skip the lock on `mailboxes`.
    any: AtomicBool,
}

/// A connection's registration as a monitor. Dropping it unregisters the connection.
pub(super) struct Monitor<'s>(&'s Monitors, u64);

impl Monitors {
    pub(super) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed) // Relaxed: the lock guards the list
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<u64, Arc<Mailbox>>)) {
        let mut mailboxes = locked(&self.mailboxes);
        change(&mut mailboxes);
        self.any.store(!mailboxes.is_empty(), Ordering::Relaxed); // Relaxed: the `mailboxes` lock orders writes to this flag
    }
}

impl Drop for Monitor<'_> {
    fn drop(&mut self) {
        self.0.change(|mailboxes| drop(mailboxes.remove(&self.1)));
    }
}

impl Connection<'_> {
    pub(super) fn monitor(&mut self) {
        if let Err(refusal) = self.authorize(&authorize::Permission::Control("monitor")) {
            return self.write_error(&refusal);
        }
        if self.session.shared.node().is_some() {
            return self.write_error(
                "ERR MONITOR is not available in a partitioned store, because no node sees all \
                 requests",
            );
        }
        let (monitors, id) = (&self.session.shared.clients.monitors, self.client.id);
        self.listen().monitor = Some(Monitor(monitors, id));
        monitors.change(|mailboxes| drop(mailboxes.insert(id, self.client.mailbox())));
        self.listener_changed();
        self.ok();
    }

    /// Sends a request to the monitors. Unknown commands are omitted, because they may be a misspelled AUTH.
    #[cold]
    pub(super) fn show_to_monitors(&self, request: &Request<'_>) {
        let Some(record) = commands::find(request).ok().filter(|record| !record.flags.has(Flags::ADMIN)) else {
            return;
        };
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut line = format!(
            "{}.{:06} [{} {}]",
            now.as_secs(),
            now.subsec_micros(),
            self.database,
            shown(self.client.address())
        );
        for (index, argument) in request.from(0).enumerate() {
            let argument = if index > 0 && record.flags.has(Flags::NO_AUTH) { b"(redacted)" } else { argument };
            let len = argument.len().min(SHOWN_BYTES_MAX.saturating_sub(line.len()));
            // Redis does not escape apostrophes.
            line += &format!(" \"{}\"", argument[..len].escape_ascii()).replace("\\'", "'");
            if line.len() > SHOWN_BYTES_MAX {
                line += " \"(truncated)\"";
                break;
            }
        }
        let mut post = PushSender::new(&self.session.shared);
        let mailboxes = locked(&self.session.shared.clients.monitors.mailboxes);
        let letter = post.message(Content::Line(line), mailboxes.len());
        mailboxes.values().for_each(|mailbox| post.put(mailbox, Arc::clone(&letter)));
    }
}
