//! The MONITOR command, which streams the requests of all clients. Credentials are never shown.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use kvd_redis::Flags;
use kvd_resp::parse::Request;
use kvd_store::locked;

use crate::net::inquiries::shown;
use crate::pubsub::channels::Channels;
use crate::pubsub::mailbox::{Content, Mailbox};

/// The length in bytes after which a MONITOR line is truncated.
const SHOWN_BYTES_MAX: usize = 4 << 10;

/// The connections that are running MONITOR.
#[derive(Default)]
pub(crate) struct Monitors {
    /// The mailboxes of the monitors, by client ID.
    mailboxes: Mutex<BTreeMap<u64, Arc<Mailbox>>>,
    /// Whether any connection is running MONITOR. If none is, connections skip the lock on `mailboxes`.
    any: AtomicBool,
}

/// A connection's registration as a monitor. Dropping it unregisters the connection.
pub(crate) struct Monitor<'s>(&'s Monitors, u64);

impl Monitors {
    pub(crate) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed) // Relaxed: the lock guards the list
    }

    /// Registers the connection `id` as a monitor.
    pub(crate) fn add(&self, id: u64, mailbox: Arc<Mailbox>) -> Monitor<'_> {
        self.change(|mailboxes| drop(mailboxes.insert(id, mailbox)));
        Monitor(self, id)
    }

    /// Sends a request to the monitors. Unknown commands are omitted, because they may be a misspelled AUTH.
    #[cold]
    pub(crate) fn show(&self, channels: &Channels, request: &Request<'_>, address: Option<SocketAddr>) {
        let Some(spec) = kvd_redis::find(request).ok().filter(|spec| !spec.flags.has(Flags::ADMIN)) else {
            return;
        };

        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut line =
            format!("{}.{:06} [{} {}]", now.as_secs(), now.subsec_micros(), request.database(), shown(address));
        for (index, argument) in request.from(0).enumerate() {
            let argument = if index > 0 && spec.flags.has(Flags::NO_AUTH) { b"(redacted)" } else { argument };
            let len = argument.len().min(SHOWN_BYTES_MAX.saturating_sub(line.len()));
            // Redis does not escape apostrophes.
            line += &format!(" \"{}\"", argument[..len].escape_ascii()).replace("\\'", "'");
            if line.len() > SHOWN_BYTES_MAX {
                line += " \"(truncated)\"";
                break;
            }
        }

        let mut sender = channels.sender();
        let mailboxes = locked(&self.mailboxes);
        let message = sender.message(Content::Line(line), mailboxes.len());
        for mailbox in mailboxes.values() {
            sender.put(mailbox, Arc::clone(&message));
        }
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
