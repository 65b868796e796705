//! The state of a connection that moves between members.

use std::io;

use kvd_redis::{Credentials, ReplyMode};
use kvd_resp::encode::Protocol;
use kvd_resp::parse::Requests;
use kvd_rest::reads::Reads;
use kvd_store::WatchedKey;
use kvd_types::Database;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use crate::resp::commands::transaction::restore_queue;
use crate::resp::session::Session;
use crate::resp::session::login::client_credentials;

/// Appends a request to `to` as a RESP array.
pub(super) fn encode_request<'a>(to: &mut Vec<u8>, arguments: impl ExactSizeIterator<Item = &'a [u8]>) {
    to.extend(format!("*{}\r\n", arguments.len()).into_bytes());
    for argument in arguments {
        to.extend(format!("${}\r\n", argument.len()).into_bytes());
        to.reserve(argument.len() + 2);
        to.extend_from_slice(argument);
        to.extend_from_slice(b"\r\n");
    }
}

/// The settings and the transaction of a client's connection. Subscriptions and tracked keys cannot move.
#[derive(Encode, Decode)]
pub(crate) struct ConnectionState {
    #[n(0)]
    user: Option<ByteVec>,
    #[n(1)]
    password: Option<ByteVec>,
    #[n(2)]
    is_resp3: bool,
    #[n(3)]
    database: u8,
    #[n(4)]
    name: String,
    #[n(5)]
    library_name: String,
    #[n(6)]
    library_version: String,
    #[n(7)]
    mutes_replies: bool,
    #[n(8)]
    skips_reply: bool,
    #[n(9)]
    transaction: Option<Transaction>,
    /// `Some(true)` if CLIENT NO-TOUCH is on. Otherwise it is absent.
    #[n(10)]
    is_no_touch: Option<bool>,
    /// Whether reads use a lease, or are linearizable. It is absent if they are `local`.
    #[n(11)]
    uses_lease: Option<bool>,
}

/// The state of WATCH and MULTI. A revision means the same on all members.
#[derive(Encode, Decode)]
struct Transaction {
    #[n(0)]
    watched: Vec<WatchedKey>,
    /// The arguments of each queued request, or `None` before MULTI.
    #[n(1)]
    queued: Option<Vec<Vec<ByteVec>>>,
    #[n(2)]
    has_failed: bool,
    /// The sources of the queued EVALSHAs. Without them, the rest of the transaction would commit alone.
    #[n(3)]
    scripts: Vec<ByteVec>,
}

impl Transaction {
    fn of(session: &Session<'_>) -> Transaction {
        let queue = session.queue.as_ref();
        let copy = |argument: &[u8]| ByteVec::from(argument.to_vec());
        let scripts = queue.into_iter().flat_map(|queue| session.service.shared.scripts.texts(&queue.requests));

        Transaction {
            watched: session.watched.checks().map(WatchedKey::of).collect(),
            queued: queue
                .map(|queue| queue.requests.iter().map(|request| request.from(0).map(copy).collect()).collect()),
            has_failed: queue.is_some_and(|queue| queue.has_failed),
            scripts: scripts.map(ByteVec::from).collect(),
        }
    }

    fn restore(self, session: &mut Session<'_>) -> Result<(), &'static str> {
        for key in &self.watched {
            let added = session.watched.add(key.check(), &session.server.config.resp_limits);
            added.map_err(|_| "ERR the watched keys exceed the limits of another member")?;
        }

        if let Some(queued) = self.queued {
            let mut arguments = Vec::new();
            let mut ends = Vec::new();
            for request in &queued {
                arguments.extend(request.iter().map(|argument| argument.as_slice()));
                ends.push(arguments.len());
            }

            let mut requests = Requests::default();
            requests.copy(&arguments, &ends);
            restore_queue(session, &requests);
        }

        let adopted = session.service.shared.scripts.adopt(self.scripts.iter().map(|text| text.as_slice()));
        if self.has_failed || adopted.is_err() {
            session.fail_queue();
        }
        Ok(())
    }
}

impl ConnectionState {
    /// Returns whether another member can take over everything that a session holds.
    pub(crate) fn can_move(session: &Session<'_>) -> bool {
        session.listener.is_none() && ConnectionState::can_move_transaction(session)
    }

    /// Returns `false` if the session has a transaction that is too large, or whose watched revisions may be stale.
    #[inline]
    pub(crate) fn can_move_transaction(session: &Session<'_>) -> bool {
        !session.is_in_transaction() || session.has_small_transaction() && !session.watched.is_unconfirmed()
    }

    pub(super) fn encode(session: &Session<'_>) -> Vec<u8> {
        minicbor::to_vec(ConnectionState::of(session)).expect("writing to memory cannot fail")
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<ConnectionState> {
        minicbor::decode(bytes).map_err(io::Error::other)
    }

    fn of(session: &Session<'_>) -> ConnectionState {
        let credentials = session.login.credentials.as_ref();
        let info = session.client.info();

        ConnectionState {
            user: credentials.and_then(|credentials| credentials.name.clone()).map(ByteVec::from),
            password: credentials.map(|credentials| credentials.secret.clone().into()),
            is_resp3: info.protocol == Protocol::Resp3,
            database: session.database.number(),
            name: info.name.clone(),
            library_name: info.lib_name.clone(),
            library_version: info.lib_version.clone(),
            mutes_replies: session.replies.mode == ReplyMode::Off,
            skips_reply: session.replies.mode == ReplyMode::Skip,
            transaction: session.is_in_transaction().then(|| Transaction::of(session)),
            is_no_touch: session.is_no_touch.then_some(true),
            uses_lease: Some(session.receipt.reads)
                .filter(|reads| !reads.is_local())
                .map(|reads| reads == Reads::Lease),
        }
    }

    fn credentials(&self) -> Option<Credentials<'_>> {
        Some(Credentials { user: self.user.as_ref().map(|user| user.as_slice()), password: self.password.as_ref()? })
    }

    fn has_login_of(&self, session: &Session<'_>) -> bool {
        self.credentials().map(client_credentials) == session.login.credentials
    }

    /// Returns whether a session's member would accept the credentials.
    pub(super) fn is_accepted_by(&self, session: &Session<'_>) -> bool {
        self.has_login_of(session) || self.credentials().is_none_or(|credentials| session.knows(credentials))
    }

    /// Gives a session this state. Returns the Redis error text if the credentials are no longer valid.
    pub(crate) fn restore(self, session: &mut Session<'_>) -> Result<(), &'static str> {
        if !self.has_login_of(session) {
            session.set_login(None);
            if let Some(credentials) = self.credentials() {
                session.authenticate(credentials)?;
            }
        }

        session.select(Database::new(self.database).ok_or("ERR DB index is out of range")?);
        session.set_no_touch(self.is_no_touch == Some(true));
        session.replies.muted_from = None;
        session.replies.mode = match (self.mutes_replies, self.skips_reply) {
            (true, _) => ReplyMode::Off,
            (false, true) => ReplyMode::Skip,
            (false, false) => ReplyMode::On,
        };

        let protocol = if self.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        session.output.set_protocol(protocol);
        let mut info = session.client.info();
        info.protocol = protocol;
        info.name = self.name;
        info.lib_name = self.library_name;
        info.lib_version = self.library_version;
        drop(info);

        session.end_transaction();
        let reads = self.uses_lease.map(|uses_lease| if uses_lease { Reads::Lease } else { Reads::Linearizable });
        if let Some(reads) = reads.filter(|reads| *reads != session.receipt.reads) {
            session.receipt.reads = reads;
            session.refresh_store();
        }

        self.transaction.map_or(Ok(()), |transaction| transaction.restore(session))
    }
}
