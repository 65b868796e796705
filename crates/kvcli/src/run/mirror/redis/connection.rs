//! An authenticated connection to a Redis server, and the meaning of its error replies.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use kvd_client::RedisReply;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::address::{Address, Role};
use super::reader::{Reader, TIMEOUT};
use super::{damaged, disconnected};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::run::backup::advised;
use crate::run::mirror::Stopped;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of bytes that must be written within one timeout.
const WRITE_BYTES: usize = 256 << 10;

/// The codes of the errors that can end without an operator's help.
const TEMPORARY_ERRORS: [&str; 7] = ["LOADING", "BUSY", "MASTERDOWN", "NOMASTERLINK", "TRYAGAIN", "OOM", "CLUSTERDOWN"];

/// The time between the first two keep-alive commands.
const KEEP_ALIVE_PERIOD_MIN: Duration = Duration::from_millis(10);

const SET_PASSWORD: &str =
    "set REDISCLI_AUTH to the password, or name a user and a password as in redis://USER:PASSWORD@HOST";

pub(super) type Incoming = Reader<Box<dyn AsyncRead + Unpin>>;

pub(super) struct Connection {
    pub(super) incoming: Incoming,
    pub(super) outgoing: Outgoing,
}

/// The sending half of a connection. Commands are pipelined until the next flush.
pub(super) struct Outgoing {
    role: Role,
    stream: Box<dyn AsyncWrite + Unpin>,
    buffer: Vec<u8>,
}

impl Outgoing {
    pub(super) fn push(&mut self, command: &[impl AsRef<[u8]>]) {
        self.buffer.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
        for argument in command {
            let argument = argument.as_ref();
            self.buffer.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
            self.buffer.extend_from_slice(argument);
            self.buffer.extend_from_slice(b"\r\n");
        }
    }

    pub(super) async fn flush(&mut self) -> Result<(), Stopped> {
        let bytes = std::mem::take(&mut self.buffer);
        for piece in bytes.chunks(WRITE_BYTES) {
            let writing = async {
                self.stream.write_all(piece).await?;
                self.stream.flush().await
            };
            let written = timeout(TIMEOUT, writing).await.map_err(|_| disconnected(self.role, "it accepts no data"))?;
            written.map_err(|error| disconnected(self.role, error))?;
        }
        Ok(())
    }
}

/// Repeats a command until this value is dropped.
pub(super) struct KeepAlive(JoinHandle<()>);

impl KeepAlive {
    /// Starts to send `command`, with a period that doubles up to `period_max`.
    pub(super) fn start(mut outgoing: Outgoing, command: &'static [&'static str], period_max: Duration) -> KeepAlive {
        KeepAlive(tokio::task::spawn_local(async move {
            let mut period = KEEP_ALIVE_PERIOD_MIN;
            loop {
                outgoing.push(command);
                // The reader of the connection reports that it is broken.
                if outgoing.flush().await.is_err() {
                    return;
                }

                tokio::time::sleep(period).await;
                period = period_max.min(2 * period);
            }
        }))
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Connection {
    pub(super) async fn open(address: &Address) -> Result<Connection, Stopped> {
        let connected = timeout(CONNECT_TIMEOUT, connect(address)).await;
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let mut connection = connected.map_err(|error| unreachable_source(address, &error))?;

        connection.authenticate(address).await.map_err(|stopped| match stopped {
            // A server closes the connection at the first command if it expects TLS or a client certificate.
            Stopped::Temporarily(failure) => Stopped::Temporarily(advised(
                failure,
                "a TLS port needs rediss://, and may need a client certificate in --source-cert and --source-key",
            )),
            stopped => stopped,
        })?;
        Ok(connection)
    }

    fn over(role: Role, stream: impl AsyncRead + AsyncWrite + 'static) -> Connection {
        let (reading, writing) = tokio::io::split(stream);
        let outgoing = Outgoing { role, stream: Box::new(writing), buffer: Vec::new() };
        Connection { incoming: Reader::new(role, Box::new(reading)), outgoing }
    }

    async fn authenticate(&mut self, address: &Address) -> Result<(), Stopped> {
        if address.user.is_none() && address.password.is_none() {
            // A server that cannot save its data refuses PING and writes, but serves reads.
            return match self.try_call(&["PING"]).await? {
                RedisReply::Error(message) if message.starts_with("MISCONF") => Ok(()),
                reply => accepted(address.role, "PING", reply).map(drop),
            };
        }

        let mut command = vec![&b"AUTH"[..]];
        command.extend(address.user.as_deref());
        command.push(address.password.as_deref().unwrap_or_default());
        let RedisReply::Error(message) = self.try_call(&command).await? else { return Ok(()) };

        // Other errors can quote the command's arguments, so only known texts are reported.
        let (reason, advice) = if message.starts_with("ERR max number of clients") {
            return Err(disconnected(address.role, "it has reached `maxclients`"));
        } else if message.contains("without any password configured") {
            ("has no password", "unset REDISCLI_AUTH, and remove any password from the URL")
        } else {
            ("has refused the user name or the password", SET_PASSWORD)
        };
        Err(Stopped::Permanently(Failure::new(Exit::NotAuthorised, anyhow!("{} {reason}", address.role)).hint(advice)))
    }

    /// Sends a command, and returns its reply, which can be an error.
    pub(super) async fn try_call(&mut self, command: &[impl AsRef<[u8]>]) -> Result<RedisReply, Stopped> {
        self.outgoing.push(command);
        self.outgoing.flush().await?;
        self.incoming.reply().await
    }

    /// Sends a command, and fails if the reply is an error.
    pub(super) async fn call(&mut self, command: &[impl AsRef<[u8]>]) -> Result<RedisReply, Stopped> {
        let reply = self.try_call(command).await?;
        accepted(self.outgoing.role, &escape(command[0].as_ref()), reply)
    }
}

/// Connects to `address`, and tries a TLS handshake with each of its names until one succeeds.
async fn connect(address: &Address) -> io::Result<Connection> {
    let names = address.tls_names.iter().enumerate().cycle().skip(address.tls_name_index.get());

    let mut errors = Vec::new();
    for (index, name) in names.take(address.tls_names.len()) {
        let stream = TcpStream::connect((&*address.host, address.port)).await?;
        stream.set_nodelay(true)?;
        let Some(config) = &address.tls else { return Ok(Connection::over(address.role, stream)) };

        let handshake = async {
            let name = ServerName::try_from(name.clone()).map_err(io::Error::other)?;
            TlsConnector::from(Arc::clone(config)).connect(name, stream).await
        };
        match handshake.await {
            Ok(stream) => {
                address.tls_name_index.set(index);
                return Ok(Connection::over(address.role, stream));
            }
            Err(error) => errors.push(error),
        }
    }

    // A rejected certificate stops the mirror, so it must not hide a temporary failure with another name.
    Err(errors.into_iter().min_by_key(is_invalid_certificate).expect("an address has at least one name"))
}

fn is_invalid_certificate(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|cause| cause.downcast_ref()), Some(rustls::Error::InvalidCertificate(_)))
}

fn unreachable_source(address: &Address, error: &io::Error) -> Stopped {
    let failure = Failure::new(Exit::NotReachable, anyhow!("cannot connect to {address}: {error}"));
    if is_invalid_certificate(error) {
        let advice = "name a private certificate authority with --source-cacert FILE, and use a host that the certificate \
            lists as a subject alternative name";
        return Stopped::Permanently(failure.hint(advice));
    }
    Stopped::Temporarily(
        failure.hint(format!(
            "check {}; a TLS port needs rediss://, and any other port needs redis://",
            address.role.flag()
        )),
    )
}

fn is_temporary(message: &str) -> bool {
    let code = message.split(' ').next().unwrap_or_default();
    TEMPORARY_ERRORS.contains(&code) || message.starts_with("ERR max number of clients")
}

/// Returns whether the reply is an error that a later attempt would get too.
pub(super) fn is_refusal(reply: &RedisReply) -> bool {
    matches!(reply, RedisReply::Error(message) if !is_temporary(message))
}

/// Returns whether the reply is an error with this code.
pub(super) fn has_code(reply: &RedisReply, code: &str) -> bool {
    matches!(reply, RedisReply::Error(message) if message.split(' ').next() == Some(code))
}

/// Fails if the reply to the command `name` is an error.
pub(super) fn accepted(role: Role, name: &str, reply: RedisReply) -> Result<RedisReply, Stopped> {
    let RedisReply::Error(message) = reply else { return Ok(reply) };
    let code = message.split(' ').next().unwrap_or_default();
    let failure = |exit| Failure::new(exit, anyhow!("{role} has refused {name}: {}", escape(message.as_bytes())));

    if is_temporary(&message) {
        return Err(Stopped::Temporarily(failure(Exit::NotReachable)));
    }
    Err(Stopped::Permanently(match code {
        "NOAUTH" => failure(Exit::NotAuthorised).hint(SET_PASSWORD),
        "NOPERM" => failure(Exit::NotAuthorised).hint("grant the permissions that docs/migration.md lists"),
        "NOREPLICAS" => failure(Exit::Server)
            .hint("if a cut-over has fenced it, run `CONFIG SET min-replicas-to-write 0` on each primary"),
        _ => failure(Exit::Server),
    }))
}

/// Returns the error for a reply that has the wrong type.
pub(super) fn unexpected(name: &str) -> Stopped {
    damaged(format_args!("the reply to {name} has an unexpected form"))
}
