//! The state of a Sentinel client, and the dispatch of its commands. `kvd-redis` parses the commands that the Redis port has too.
//!
//! Lettuce and Redisson ask only the first Sentinel whose handshake succeeds. A member that cannot name a leader therefore fails
//! the handshake, in the one way that all clients take for an unreachable Sentinel:
//!
//! - The connection is closed, because Redisson repeats a handshake that has failed with LOADING for as long as it can.
//! - HELLO and PING first get a LOADING error, because redis-py gives up after an error that it does not know.
//! - AUTH gets no reply, because redis-rb 4 gives up after any error.

use std::future::pending;
use std::io;
use std::rc::Rc;

use kvd_redis::{Action, CommandSpec, Credentials, Flags, Hello, Messages, Naming, Plan};
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::{self, RespError};
use kvd_resp::parse::Request;
use kvd_store::{ClientOrigin, Discovery, Located, Principal};

use super::reports::Reports;
use super::subscriptions::Subscriptions;
use crate::net::connection_info::ConnectionInfo;
use crate::net::timeouts::ConnectionTimer;
use crate::resp::{Login, REDIS_VERSION, client_credentials};
use crate::state::{State, WorkerState};

/// The commands that the Sentinel port shares with the Redis port.
const SHARED_COMMANDS: [&str; 12] = [
    "auth",
    "client|setinfo",
    "client|setname",
    "hello",
    "info",
    "ping",
    "psubscribe",
    "punsubscribe",
    "quit",
    "role",
    "subscribe",
    "unsubscribe",
];

const ONLY_SUBSCRIPTIONS: &str = "ERR only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT are allowed in this context";

/// A client's state and its buffered replies.
pub(super) struct Session<'a> {
    worker: &'a WorkerState,
    timer: &'a ConnectionTimer,
    origin: ClientOrigin,
    principal: Rc<Principal>,
    subscriptions: Subscriptions,
    /// The leader as of the first subscription or the latest message, if there was one.
    known_leader: Option<Located>,
    /// Whether the client has passed the handshake, sent SENTINEL or subscribed. Its PING then always succeeds, so that a
    /// subscriber that checks its connection during an election still learns the result.
    is_established: bool,
    pub(super) output: Output,
    pub(super) should_close: bool,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        worker: &'a WorkerState,
        info: &ConnectionInfo,
        timer: &'a ConnectionTimer,
    ) -> io::Result<Session<'a>> {
        let (client, listener) =
            info.address.zip(info.local).ok_or_else(|| io::Error::other("expected a TCP connection"))?;
        let origin = ClientOrigin { client, listener, is_tls: info.is_tls == Some(true) };

        let login = worker.auth.read(|authenticator| Login::new(authenticator, Some(info), timer.now()));
        if !login.is_unauthenticated() {
            timer.set_authenticated();
        } else if !worker.server.config.sentinel.auth {
            timer.allow_unauthenticated();
        }

        Ok(Session {
            worker,
            timer,
            origin,
            principal: login.principal,
            subscriptions: Subscriptions::default(),
            known_leader: None,
            is_established: false,
            output: Output::default(),
            should_close: false,
        })
    }

    /// Executes a request, and buffers its reply or error.
    pub(super) async fn execute(&mut self, request: &Request<'_>) {
        if let Err(error) = self.dispatch(request).await {
            self.output.error(&error);
        }
    }

    /// Waits until the client has subscribed and there is a leader to announce.
    pub(super) async fn wait_for_other_leader(&self) -> Located {
        if self.subscriptions.is_empty() {
            return pending().await;
        }

        let server = &self.worker.server;
        let discovery = Discovery::new(server.backend.wait().await, &server.client_addresses, self.origin);
        discovery.wait_for_other_leader(self.known_leader.as_ref()).await
    }

    /// Buffers the messages about a new leader. Closes the connection instead if its token is no longer valid.
    pub(super) fn announce(&mut self, leader: Located) {
        if !self.is_authorized() {
            self.should_close = true;
            return;
        }

        // A client that subscribed during an election has no former leader, but needs the message too.
        let former = self.known_leader.as_ref().unwrap_or(&leader);
        for name in &self.worker.server.config.sentinel.names {
            self.subscriptions.announce(&mut self.output, name, former, &leader);
        }
        self.known_leader = Some(leader);
    }

    async fn dispatch(&mut self, request: &Request<'_>) -> Result<(), RespError> {
        if request.get(0).eq_ignore_ascii_case(b"sentinel") {
            self.admit(Flags::NONE)?;
            self.is_established = true;
            return self.reports().sentinel(request, &mut self.output).await;
        }

        let spec = find_shared(request)?;
        self.admit(spec.flags)?;

        match spec.plan(request)? {
            Plan::Action(Action::Auth(credentials)) => {
                self.authenticate(credentials)?;
                if self.check_handshake().await.is_ok() {
                    self.output.ok();
                }
            }
            Plan::Action(Action::Hello(hello)) => self.greet(&hello).await?,
            Plan::Action(Action::Ping(message)) => {
                self.check_handshake().await?;
                self.pong(message);
            }
            // The attributes are not stored, because no command on this port shows them.
            Plan::Action(Action::ClientSetName(_) | Action::ClientSetInfo(..)) => self.output.ok(),
            Plan::Action(Action::Quit) => {
                self.output.ok();
                self.should_close = true;
            }
            Plan::Action(Action::Info(sections)) => self.reports().info(&sections, &mut self.output).await,
            Plan::Action(Action::Role) => self.reports().role(&mut self.output),
            Plan::Action(Action::Messages(Messages::Subscribe(naming, names))) => self.subscribe(naming, &names)?,
            Plan::Action(Action::Messages(Messages::Unsubscribe(naming, names))) => {
                self.subscriptions.remove(&mut self.output, naming, &names);
            }
            _ => return Err(unknown_command(request)),
        }
        Ok(())
    }

    /// Checks that the client may run a command with these flags now.
    fn admit(&self, flags: Flags) -> Result<(), RespError> {
        if !flags.has(Flags::NO_AUTH) && !self.is_authorized() {
            return Err(error::NO_AUTH.into());
        }
        if self.is_in_subscriber_mode() && !flags.has(Flags::WHILE_SUBSCRIBED) && !flags.has(Flags::SUBSCRIBES) {
            return Err(ONLY_SUBSCRIPTIONS.into());
        }
        Ok(())
    }

    /// Fails and closes a new connection if this member cannot name a leader.
    async fn check_handshake(&mut self) -> Result<(), RespError> {
        if !self.is_established {
            self.reports().check_leader().await.inspect_err(|_| self.should_close = true)?;
            self.is_established = true;
        }
        Ok(())
    }

    /// Returns whether the client needs no token, or has one that is still valid.
    fn is_authorized(&self) -> bool {
        !self.worker.server.config.sentinel.auth
            || matches!(self.worker.auth.refresh(&self.principal), Some(Principal::Authenticated(_)))
    }

    /// Returns whether replies could be confused with messages, which is the case for a subscriber in RESP2.
    fn is_in_subscriber_mode(&self) -> bool {
        !self.subscriptions.is_empty() && self.output.protocol() == Protocol::Resp2
    }

    fn reports(&self) -> Reports<'a> {
        let server = &*self.worker.server;
        let backend = server.backend.get().filter(|_| server.state() != State::Loading);
        let discovery = backend.map(|backend| Discovery::new(backend, &server.client_addresses, self.origin));
        Reports { names: &server.config.sentinel.names, port: self.origin.listener.port(), discovery }
    }

    /// Checks credentials if `sentinel.auth` is set. Otherwise it accepts any, such as the password of a former Redis Sentinel.
    fn authenticate(&mut self, credentials: Credentials<'_>) -> Result<(), RespError> {
        if !self.worker.server.config.sentinel.auth {
            // A valid token still exempts the connection from the limit on unauthenticated clients.
            let claim = client_credentials(credentials);
            let address = Some(self.origin.client);
            if self.worker.auth.read(|authenticator| authenticator.find(&claim, address, self.timer.now())).is_some() {
                self.timer.set_authenticated();
            }
            return Ok(());
        }

        if let Some(login) = Login::verify(self.worker, credentials, Some(self.origin.client), self.timer.now())? {
            self.principal = login.principal;
            self.timer.set_authenticated();
        }
        Ok(())
    }

    async fn greet(&mut self, hello: &Hello<'_>) -> Result<(), RespError> {
        match hello.credentials {
            Some(credentials) => self.authenticate(credentials)?,
            None if !self.is_authorized() => return Err(error::HELLO_WITHOUT_AUTH.into()),
            None => {}
        }
        self.check_handshake().await?;

        let output = &mut self.output;
        if let Some(protocol) = hello.protocol {
            output.set_protocol(protocol);
        }

        // The fields are those of Redis Sentinel. Connections on this port have no IDs.
        output.map(6);
        for (name, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
            output.bulk(name.as_bytes());
            output.bulk(value.as_bytes());
        }
        for (name, value) in [("proto", output.protocol().number()), ("id", 0)] {
            output.bulk(name.as_bytes());
            output.integer(value);
        }
        output.bulk(b"mode");
        output.bulk(b"sentinel");
        output.bulk(b"modules");
        output.array(0);
        Ok(())
    }

    fn pong(&mut self, message: Option<&[u8]>) {
        if self.is_in_subscriber_mode() {
            self.output.array(2);
            self.output.bulk(b"pong");
            self.output.bulk(message.unwrap_or_default());
            return;
        }

        match message {
            Some(message) => self.output.bulk(message),
            None => self.output.simple("PONG"),
        }
    }

    fn subscribe(&mut self, naming: Naming, names: &[&[u8]]) -> Result<(), RespError> {
        self.is_established = true;
        if self.subscriptions.is_empty() {
            self.known_leader = self.reports().discovery.and_then(|discovery| discovery.presumed_leader().ok());
        }
        self.subscriptions.add(&mut self.output, naming, names)
    }
}

/// Looks up a command in [`SHARED_COMMANDS`].
fn find_shared(request: &Request<'_>) -> Result<&'static CommandSpec, RespError> {
    let is_requested =
        |name: &&str| name.split('|').next().is_some_and(|name| request.get(0).eq_ignore_ascii_case(name.as_bytes()));
    if !SHARED_COMMANDS.iter().any(is_requested) {
        return Err(unknown_command(request));
    }

    let spec = kvd_redis::find(request)?;
    if SHARED_COMMANDS.contains(&spec.name) { Ok(spec) } else { Err(unknown_command(request)) }
}

fn unknown_command(request: &Request<'_>) -> RespError {
    let name = error::shown(request.get(0));
    format!("ERR unknown command '{name}' on the Sentinel port, which only reports the leader; use the Redis port")
        .into()
}
