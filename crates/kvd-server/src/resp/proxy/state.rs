//! The state of a connection that moves between members.

use kvd_engine::Position;
use kvd_redis::{Credentials, ReplyMode};
use kvd_resp::encode::Protocol;
use kvd_rest::reads::Reads;
use kvd_types::Database;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use super::encode_request;
use crate::resp::session::Session;

/// The settings of a client's connection. Transactions, subscriptions and tracked keys cannot move.
#[derive(Encode, Decode)]
pub(super) struct ConnectionState {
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
}

impl ConnectionState {
    pub(super) fn of(session: &Session<'_>) -> ConnectionState {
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
        }
    }

    /// Returns the requests that create this state on a new connection to the leader, except for the reply mode.
    pub(super) fn requests(&self) -> Vec<u8> {
        let mut requests = Vec::new();
        let mut push = |arguments: &[&[u8]]| encode_request(&mut requests, arguments.iter().copied());

        match (&self.user, &self.password) {
            (Some(user), Some(password)) => push(&[b"AUTH", user, password]),
            (None, Some(password)) => push(&[b"AUTH", password]),
            (_, None) => {}
        }
        if self.is_resp3 {
            push(&[b"HELLO", b"3"]);
        }
        if !self.library_name.is_empty() {
            push(&[b"CLIENT", b"SETINFO", b"LIB-NAME", self.library_name.as_bytes()]);
        }
        if !self.library_version.is_empty() {
            push(&[b"CLIENT", b"SETINFO", b"LIB-VER", self.library_version.as_bytes()]);
        }
        if self.database != 0 {
            push(&[b"SELECT", self.database.to_string().as_bytes()]);
        }
        if !self.name.is_empty() {
            push(&[b"CLIENT", b"SETNAME", self.name.as_bytes()]);
        }
        if self.mutes_replies || self.skips_reply {
            // An older leader rejects this command. Without the check, it would send replies that the client has turned off.
            push(&[b"CLIENT", b"REPLY", b"ON"]);
        }
        requests
    }

    /// Gives a session this state. Fails if the credentials are no longer valid.
    pub(super) fn restore(self, session: &mut Session<'_>) -> Result<(), &'static str> {
        session.set_login(None);
        if let Some(password) = &self.password {
            let user = self.user.as_ref().map(|user| user.as_slice());
            session.authenticate(Credentials { user, password })?;
        }

        session.select(Database::new(self.database).ok_or("the database does not exist")?);
        session.replies.muted_from = None;
        session.replies.mode = match (self.mutes_replies, self.skips_reply) {
            (true, _) => ReplyMode::Off,
            (false, true) => ReplyMode::Skip,
            (false, false) => ReplyMode::On,
        };

        // The client has written through the leader, so it must not read older data here.
        session.receipt.reads = Reads::Linearizable;
        session.receipt.position = Position::NONE;

        let protocol = if self.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        session.output.set_protocol(protocol);
        let mut info = session.client.info();
        info.protocol = protocol;
        info.name = self.name;
        info.lib_name = self.library_name;
        info.lib_version = self.library_version;
        Ok(())
    }
}
