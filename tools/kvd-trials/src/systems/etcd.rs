//! A minimal gRPC client for etcd. It uses HTTP/2 directly and encodes only the protobuf fields that it needs.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use h2::client::SendRequest;
use http::Request;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};

use super::{Client, Failure};

const TIMEOUT: Duration = Duration::from_secs(12);

/// A connection to one member.
pub(crate) struct Connection(SendRequest<Bytes>);

/// Appends a length-delimited protobuf field.
fn field(message: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    message.push(number << 3 | 2);
    let mut len = bytes.len();
    while len >= 0x80 {
        message.push(len as u8 | 0x80);
        len >>= 7;
    }
    message.push(len as u8);
    message.extend_from_slice(bytes);
}

fn number(message: &mut &[u8]) -> Option<u64> {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = message.try_get_u8().ok()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

/// Returns the first length-delimited protobuf field with this number.
fn find(mut message: &[u8], wanted: u64) -> Option<&[u8]> {
    while !message.is_empty() {
        let tag = number(&mut message)?;
        if tag & 7 == 0 {
            number(&mut message)?;
            continue;
        }
        let len = number(&mut message)? as usize;
        let (bytes, rest) = message.split_at_checked(len)?;
        if tag >> 3 == wanted {
            return Some(bytes);
        }
        message = rest;
    }
    None
}

fn put_request(key: &str, value: &str) -> Vec<u8> {
    let mut message = Vec::new();
    field(&mut message, 1, key.as_bytes());
    field(&mut message, 2, value.as_bytes());
    message
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = h2::client::handshake(stream).await.map_err(io::Error::other)?;
        // If the connection fails, the next request reports the error.
        tokio::spawn(async { drop(connection.await) });
        Ok(Connection(sender))
    }

    async fn call(&mut self, method: &str, message: &[u8]) -> io::Result<Vec<u8>> {
        let request = Request::post(format!("http://etcd/etcdserverpb.KV/{method}"));
        let request = request.header("content-type", "application/grpc").header("te", "trailers").body(());
        let request = request.expect("a URL and headers");

        let mut sender = self.0.clone().ready().await.map_err(io::Error::other)?;
        let (response, mut body) = sender.send_request(request, false).map_err(io::Error::other)?;
        let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        body.send_data(frame.into(), true).map_err(io::Error::other)?;

        let response = response.await.map_err(io::Error::other)?;
        let status = response.headers().get("grpc-status").cloned();
        let mut answer = Vec::new();
        let mut body = response.into_body();
        while let Some(data) = body.data().await {
            let data = data.map_err(io::Error::other)?;
            body.flow_control().release_capacity(data.len()).map_err(io::Error::other)?;
            answer.extend_from_slice(&data);
        }

        let trailers = body.trailers().await.map_err(io::Error::other)?;
        let status = status.or_else(|| trailers?.get("grpc-status").cloned());
        match status {
            Some(status) if status == "0" && answer.len() >= 5 => Ok(answer.split_off(5)),
            status => Err(io::Error::other(format!("etcd returned status {status:?}"))),
        }
    }

    pub(crate) async fn put(&mut self, key: &str, value: &str) -> io::Result<()> {
        self.call("Put", &put_request(key, value)).await.map(drop)
    }

    /// Writes the keys in one unconditional transaction.
    pub(crate) async fn put_many(&mut self, keys: &[String], value: &str) -> io::Result<()> {
        let mut message = Vec::new();
        for key in keys {
            let mut operation = Vec::new();
            field(&mut operation, 2, &put_request(key, value));
            field(&mut message, 2, &operation);
        }
        let answer = self.call("Txn", &message).await?;
        find(&answer, 3).map(drop).ok_or_else(|| io::Error::other("etcd executed no operation"))
    }

    /// Reads a key. With `is_local`, the member serves the read from its own copy.
    pub(crate) async fn get(&mut self, key: &str, is_local: bool) -> io::Result<Option<String>> {
        let mut message = Vec::new();
        field(&mut message, 1, key.as_bytes());
        if is_local {
            message.extend([7 << 3, 1]);
        }
        let answer = self.call("Range", &message).await?;
        let value = find(&answer, 2).map(|item| find(item, 5).unwrap_or_default().to_vec());
        value.map(String::from_utf8).transpose().map_err(io::Error::other)
    }
}

/// A blocking etcd client.
pub(crate) struct Etcd {
    address: SocketAddr,
    runtime: Runtime,
    connection: Option<Connection>,
}

impl Etcd {
    pub(crate) fn new(address: SocketAddr) -> Etcd {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime can be created");
        Etcd { address, runtime, connection: None }
    }

    fn request<T>(&mut self, request: impl AsyncFnOnce(&mut Connection) -> io::Result<T>) -> Result<T, Failure> {
        let Etcd { address, runtime, connection } = self;
        runtime.block_on(async {
            let mut open_connection = match connection.take() {
                Some(open_connection) => open_connection,
                None => match tokio::time::timeout(TIMEOUT, Connection::open(*address)).await {
                    Ok(Ok(open_connection)) => open_connection,
                    Ok(Err(error)) => return Err(Failure::Refused(error.to_string())),
                    Err(_) => return Err(Failure::Refused("no connection".to_owned())),
                },
            };

            match tokio::time::timeout(TIMEOUT, request(&mut open_connection)).await {
                Ok(Ok(answer)) => {
                    *connection = Some(open_connection);
                    Ok(answer)
                }
                Ok(Err(error)) => Err(Failure::Unknown(error.to_string())),
                Err(_) => Err(Failure::Unknown("no response".to_owned())),
            }
        })
    }
}

impl Client for Etcd {
    fn set(&mut self, items: &[(String, String)]) -> Vec<Result<(), Failure>> {
        items.iter().map(|(key, value)| self.request(async |connection| connection.put(key, value).await)).collect()
    }

    fn get(&mut self, key: &str) -> Result<Option<String>, Failure> {
        self.request(async |connection| connection.get(key, false).await)
    }
}
