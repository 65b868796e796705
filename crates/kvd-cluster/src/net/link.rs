//! Opens encrypted, mutually authenticated connections between members.
//!
//! Each member uses a self-signed TLS certificate that carries no identity. Both sides instead prove knowledge of the
//! cluster secret with an HMAC over the connection's exported keying material (channel binding, RFC 9266). A man in the
//! middle has two TLS sessions, so a proof from one is invalid in the other.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use futures_util::future::BoxFuture;
use kvd_types::Epoch;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs::default_provider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, ConnectionCommon, DigitallySignedStruct, ServerConfig, SignatureScheme};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tracing::warn;

use crate::net::frame::{receive, send};
use crate::protocol::control::{from_bytes, to_bytes};

/// The version of the peer protocol.
const VERSION: u32 = 1;

/// The size limit of a handshake message, which comes from an unauthenticated peer.
pub(crate) const GREETING_BYTES_MAX: u32 = 16 << 10;

/// How long name resolution and the TCP handshake may take.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the TLS handshake and the greeting may take. A busy member needs time, and a retry would only add to its load.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long sent data may remain unacknowledged by the remote host before a pooled connection is closed.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(5);

/// The TCP keepalive of a connection that carries no Raft messages. It closes the connection 18 seconds after the last response
/// of the remote host, so that a forwarded request ends in time.
pub const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(8)).with_interval(Duration::from_secs(2)).with_retries(5);

/// The ALPN protocol by which a member shows that it supports [`Sessions`](crate::Sessions). Members of 0.6 ignore it.
const SESSIONS_PROTOCOL: &[u8] = b"kvd-sessions";

/// The most Raft connections that are being opened to one member at a time.
const HANDSHAKES_MAX: usize = 32;

/// The minimum interval between warnings about a wrong secret. Incoming and outgoing connections are limited
/// separately.
const WARNING_PERIOD: Duration = Duration::from_secs(10);

/// The TLS exporter label from which the proofs are derived.
const LABEL: &[u8] = b"EXPORTER-kvd-member";

const WRONG_SECRET: &str = "the cluster secrets differ; all members need a copy of the same secret file";

/// The protocol that a peer connection carries after the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Purpose {
    /// Requests and responses between members.
    #[n(0)]
    Members,
    /// REST requests that another member proxies for a client.
    #[n(1)]
    Rest(#[n(0)] Client),
    /// Redis commands that another member proxies for a client.
    #[n(2)]
    Resp(#[n(0)] Client),
    /// Requests to the replica of the given partition, from a node that copies it.
    #[n(3)]
    Replicas(#[n(0)] u16),
    /// RPCs between the nodes of a partitioned cluster.
    #[n(4)]
    Calls,
    /// One [`NodeRequest`](crate::NodeRequest).
    #[n(5)]
    Node,
    /// Requests between the replicas of all partitions. See [`Host`](crate::Host).
    #[n(6)]
    Groups,
    /// Another connection, which the receiver passes on to the member at this address. See [`relay`](crate::relay).
    #[n(7)]
    Relay(#[n(0)] String),
}

/// The identity of a proxied client, as seen by the member that it is connected to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Client {
    /// Empty for a client on a Unix socket.
    #[n(0)]
    pub address: String,
    /// The names in the client's TLS certificate.
    #[n(1)]
    pub names: Vec<String>,
    /// Whether the client's TCP connection uses TLS. `None` for a Unix socket.
    #[n(2)]
    pub is_tls: Option<bool>,
    /// The text with which a former leader can hand a Redis connection back. `None` for REST.
    #[n(3)]
    pub marker: Option<String>,
    /// The sender's term. The client's writes must not start in a later one. `None` if the requests concern only the
    /// receiving member, or if a member of 0.6 has not applied its feature level yet.
    #[n(4)]
    pub term: Option<u64>,
    /// `Some(true)` if the connection carries [`Sessions`](crate::Sessions), provided that the receiving member supports them.
    #[n(5)]
    pub has_sessions: Option<bool>,
}

impl Client {
    /// Returns the client's address, or `None` for a Unix socket.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        self.address.parse().ok()
    }
}

#[derive(Encode, Decode)]
struct Greeting {
    #[n(0)]
    version: u32,
    /// The store's epoch. `None` for a member that is still joining.
    #[n(1)]
    epoch: Option<u32>,
    #[n(2)]
    purpose: Purpose,
    #[cbor(n(3), with = "minicbor::bytes")]
    proof: Vec<u8>,
    /// The proof for the alternate form of the secret.
    #[n(4)]
    alternate_proof: Option<ByteVec>,
    /// The proofs for further secrets, during a rotation.
    #[n(5)]
    further_proofs: Option<Vec<ByteVec>>,
}

#[derive(Encode, Decode)]
struct Welcome {
    #[cbor(n(0), with = "minicbor::bytes")]
    proof: Vec<u8>,
    /// The reason for rejecting the connection, if it is rejected.
    #[n(1)]
    refused: Option<String>,
}

/// The credentials and TLS configuration for connections between members.
#[derive(Clone)]
pub struct Links {
    /// The store's epoch, or `None` for a member that is still joining.
    epoch: Option<Epoch>,
    /// The secrets, which all clones share. Two members accept each other if they have any secret in common.
    secrets: Arc<Mutex<Vec<hmac::Key>>>,
    connector: TlsConnector,
    acceptor: TlsAcceptor,
    /// Limits concurrent handshakes per peer address.
    handshakes: Arc<Mutex<HashMap<String, Arc<Semaphore>>>>,
    /// The addresses whose latest handshakes have not succeeded, each with the time from which that counts as a failure.
    unfinished: Arc<Mutex<HashMap<String, Instant>>>,
    /// When a wrong secret was last logged, by direction.
    warned: Arc<Mutex<HashMap<&'static str, Instant>>>,
}

/// A connection to another member.
pub type Outgoing = client::TlsStream<TcpStream>;

/// A connection from another member.
pub type Incoming = server::TlsStream<TcpStream>;

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

impl Links {
    /// Generates a certificate and derives the keys from `secret`, which all members share. Fails if the system
    /// provides no randomness.
    pub fn new(secret: &[u8]) -> io::Result<Links> {
        let certified = rcgen::generate_simple_self_signed(["kvd".to_owned()]).map_err(io::Error::other)?;
        let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).map_err(io::Error::other)?;

        let provider = Arc::new(default_provider());
        let versions = &[&rustls::version::TLS13];
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(versions)
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(vec![certified.cert.into()], key))
            .map_err(io::Error::other)?;
        server.alpn_protocols = vec![SESSIONS_PROTOCOL.to_vec()];

        let client = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions);
        let verifier = Arc::new(AcceptAnyCertificate(provider));
        let mut client = client
            .map(|builder| builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
            .map_err(io::Error::other)?;
        client.alpn_protocols = vec![SESSIONS_PROTOCOL.to_vec()];

        Ok(Links {
            epoch: None,
            secrets: Arc::new(Mutex::new(vec![hmac::Key::new(hmac::HMAC_SHA256, secret)])),
            connector: TlsConnector::from(Arc::new(client)),
            acceptor: TlsAcceptor::from(Arc::new(server)),
            handshakes: Arc::default(),
            unfinished: Arc::default(),
            warned: Arc::default(),
        })
    }

    /// Replaces the secrets for new connections. There must be at least one.
    pub fn set_secrets(&self, secrets: &[impl AsRef<[u8]>]) {
        assert!(!secrets.is_empty(), "a member needs a secret");
        let keys = secrets.iter().map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret.as_ref())).collect();
        *self.secrets.lock().unwrap_or_else(PoisonError::into_inner) = keys;
    }

    /// Restricts connections to members of the store with this `epoch`.
    #[must_use]
    pub fn of(self, epoch: Epoch) -> Links {
        Links { epoch: Some(epoch), ..self }
    }

    /// Waits until another connection to `address` may be opened.
    pub(crate) async fn handshake_permit(&self, address: &str) -> OwnedSemaphorePermit {
        let permits = {
            let mut handshakes = self.handshakes.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(handshakes.entry(address.to_owned()).or_insert_with(|| Semaphore::new(HANDSHAKES_MAX).into()))
        };
        permits.acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Connects to a member. Fails if it is unreachable, has a different secret, or belongs to another cluster.
    pub fn connect<'a>(&'a self, address: &'a str, purpose: &'a Purpose) -> BoxFuture<'a, io::Result<Outgoing>> {
        Box::pin(async move {
            let socket =
                timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.map_err(|_| ErrorKind::TimedOut)??;
            socket.set_nodelay(true)?;
            SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE)?;

            // The caller may give up a handshake that hangs.
            self.unfinished().entry(address.to_owned()).or_insert_with(|| Instant::now() + CONNECT_TIMEOUT);
            let greeted = timeout(HANDSHAKE_TIMEOUT, self.greet(socket, address, purpose)).await;
            if let Ok(Ok(_)) = greeted {
                self.unfinished().remove(address);
            } else {
                self.unfinished().insert(address.to_owned(), Instant::now());
            }
            greeted.map_err(|_| ErrorKind::TimedOut)?
        })
    }

    fn unfinished(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        self.unfinished.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a handshake with the member at `address` has failed or hung, and none has succeeded since.
    pub(crate) fn has_failing_handshakes(&self, address: &str) -> bool {
        self.unfinished().get(address).is_some_and(|since| *since <= Instant::now())
    }

    /// Opens a connection for a pool. It is closed within seconds if the remote host becomes unreachable.
    pub(crate) async fn connect_with_keepalive(&self, address: &str, purpose: &Purpose) -> io::Result<Outgoing> {
        let stream = self.connect(address, purpose).await?;
        detect_loss(stream.get_ref().0)?;
        Ok(stream)
    }

    /// Works like `connect_with_keepalive`, but connects through the member at `relay`.
    pub(crate) async fn connect_through(&self, relay: &str, address: &str, purpose: &Purpose) -> io::Result<Outgoing> {
        let stream = self.connect_with_keepalive(relay, &Purpose::Relay(address.to_owned())).await?;
        let (socket, _) = stream.into_inner();
        timeout(HANDSHAKE_TIMEOUT, self.greet(socket, address, purpose)).await.map_err(|_| ErrorKind::TimedOut)?
    }

    async fn greet(&self, socket: TcpStream, address: &str, purpose: &Purpose) -> io::Result<Outgoing> {
        let name = ServerName::try_from("kvd").expect("a valid server name");
        let connecting = self.connector.connect(name, socket);
        let no_member = |error| refuse(&format!("no cluster member is listening at that address ({error})"));
        let mut stream = connecting.await.map_err(no_member)?;

        let proofs = self.proofs(stream.get_ref().1)?;
        let epoch = self.epoch.map(|epoch| epoch.0);
        let mut offers = proofs[1..].iter().map(|proofs| ByteVec::from(proofs.connector_proof.clone()));
        let proof = proofs[0].connector_proof.clone();
        let alternate_proof = offers.next();
        let further_proofs = Some(offers.collect());
        let greeting =
            Greeting { version: VERSION, epoch, purpose: purpose.clone(), proof, alternate_proof, further_proofs };
        send(&mut stream, &to_bytes(&greeting)).await?;

        let welcome = receive(&mut stream, GREETING_BYTES_MAX).await;
        let welcome = welcome.map_err(|_| refuse("the member closed the connection, and may be shutting down"))?;
        let Welcome { proof, refused } = from_bytes(&welcome)?;
        if !proofs.iter().any(|proofs| is_equal(&proofs.acceptor_proof, &proof)) {
            self.warn_of_secret("to", address);
            return Err(refuse(WRONG_SECRET));
        }
        refused.map_or(Ok(stream), |reason| Err(refuse(&reason)))
    }

    /// Returns the TLS configuration of incoming connections.
    pub fn acceptor(&self) -> &TlsAcceptor {
        &self.acceptor
    }

    /// Authenticates an incoming connection, and fails unless it comes from a member. Only the handshake is read before
    /// that check.
    pub fn accept(&self, socket: TcpStream) -> BoxFuture<'_, io::Result<(Purpose, Incoming)>> {
        Box::pin(async move { timeout(HANDSHAKE_TIMEOUT, self.welcome(socket)).await? })
    }

    async fn welcome(&self, socket: TcpStream) -> io::Result<(Purpose, Incoming)> {
        // A connection may have waited in the backlog until its caller gave up. Its handshake would be wasted.
        if socket.ready(Interest::READABLE).await?.is_read_closed() {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        let address = socket.peer_addr()?.ip().to_string();
        let mut stream = self.acceptor.accept(socket).await?;
        let proofs = self.proofs(stream.get_ref().1)?;

        let greeting: Greeting = from_bytes(&receive(&mut stream, GREETING_BYTES_MAX).await?)?;
        let is_offered = |expected: &[u8]| {
            let mut other_proofs = greeting.alternate_proof.iter().chain(greeting.further_proofs.iter().flatten());
            is_equal(expected, &greeting.proof) || other_proofs.any(|proof| is_equal(expected, proof))
        };
        let Some(Proofs { acceptor_proof, .. }) = proofs.into_iter().find(|proofs| is_offered(&proofs.connector_proof))
        else {
            self.warn_of_secret("from", &address);
            // An empty proof shows the caller that the secrets differ, without revealing anything about this secret.
            send(&mut stream, &to_bytes(&Welcome { proof: Vec::new(), refused: None })).await?;
            return Err(refuse(WRONG_SECRET));
        };

        let refused = match greeting.epoch {
            _ if greeting.version != VERSION => Some("the two members run incompatible versions of kvd"),
            Some(epoch) if self.epoch.is_some_and(|local| local.0 != epoch) => {
                Some("this is a member of another cluster")
            }
            _ => None,
        };
        send(&mut stream, &to_bytes(&Welcome { proof: acceptor_proof, refused: refused.map(str::to_owned) })).await?;
        match refused {
            None => Ok((greeting.purpose, stream)),
            Some(reason) => Err(refuse(reason)),
        }
    }

    fn warn_of_secret(&self, direction: &'static str, address: &str) {
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        if warned.get(direction).is_none_or(|last| last.elapsed() >= WARNING_PERIOD) {
            warned.insert(direction, Instant::now());
            warn!("refused a connection {direction} {address}: {WRONG_SECRET}");
        }
    }

    fn proofs<Side>(&self, connection: &ConnectionCommon<Side>) -> io::Result<Vec<Proofs>> {
        let exported = connection.export_keying_material([0; 32], LABEL, None).map_err(io::Error::other)?;
        let proof = |secret: &hmac::Key, role: &[u8]| hmac::sign(secret, &[role, &exported].concat()).as_ref().to_vec();
        let proofs =
            |secret| Proofs { connector_proof: proof(secret, b"asks"), acceptor_proof: proof(secret, b"answers") };
        Ok(self.secrets.lock().unwrap_or_else(PoisonError::into_inner).iter().map(proofs).collect())
    }
}

/// Returns whether the member at the other end of a connection supports [`Sessions`](crate::Sessions).
pub fn supports_sessions(stream: &Outgoing) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(SESSIONS_PROTOCOL)
}

/// Makes the kernel close a connection within seconds if the remote host becomes unreachable.
pub(crate) fn detect_loss(socket: &TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new().with_time(UNACKNOWLEDGED_TIMEOUT).with_interval(UNACKNOWLEDGED_TIMEOUT / 5);
    SockRef::from(socket).set_tcp_keepalive(&keepalive)?;
    kvd_platform::set_unacknowledged_timeout(socket, UNACKNOWLEDGED_TIMEOUT)
}

fn refuse(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, reason)
}

/// Compares in constant time.
fn is_equal(expected: &[u8], proof: &[u8]) -> bool {
    aws_lc_rs::constant_time::verify_slices_are_equal(expected, proof).is_ok()
}

/// The proofs of the secret that the connecting and the accepting side send on one connection.
struct Proofs {
    connector_proof: Vec<u8>,
    acceptor_proof: Vec<u8>,
}

/// Accepts any certificate. The peer is authenticated afterwards with the cluster secret.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("peer connections require TLS 1.3".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    async fn meet(connecting_side: &Links, accepting_side: &Links) -> (io::Result<()>, io::Result<Purpose>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let client = Client { address: "10.0.0.9:1234".to_owned(), names: vec!["app".to_owned()], ..Client::default() };
        let purpose = Purpose::Rest(client);
        let connecting = async { connecting_side.connect(&address, &purpose).await.map(drop) };
        let accepting = async { Ok::<_, io::Error>(accepting_side.accept(listener.accept().await?.0).await?.0) };
        tokio::join!(connecting, accepting)
    }

    #[tokio::test]
    async fn connections_require_the_same_secret_and_epoch() {
        let links = |secret: &str| Links::new(secret.as_bytes()).unwrap().of(Epoch(1));
        let right = links("secret");
        let same = links("secret");
        let wrong = links("other");

        let (connected, accepted) = meet(&right, &same).await;
        connected.unwrap();
        assert!(matches!(accepted.unwrap(), Purpose::Rest(client) if client.names == ["app"]));

        for (connecting_side, accepting_side) in [(&right, &wrong), (&wrong, &right)] {
            let (connected, accepted) = meet(connecting_side, accepting_side).await;
            assert_eq!(connected.unwrap_err().to_string(), WRONG_SECRET);
            assert_eq!(accepted.unwrap_err().to_string(), WRONG_SECRET);
        }

        wrong.set_secrets(&["other", "other form", "secret"]);
        for (connecting_side, accepting_side) in [(&right, &wrong), (&wrong, &right)] {
            meet(connecting_side, accepting_side).await.0.unwrap();
        }

        let (connected, _) = meet(&right, &links("secret").of(Epoch(2))).await;
        assert_eq!(connected.unwrap_err().to_string(), "this is a member of another cluster");
    }
}
