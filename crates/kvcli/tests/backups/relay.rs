//! A TCP relay that gives a restarting server a stable address, and that can delay requests or kill its client at a chosen one.

use std::io::{Read as _, Write as _, copy};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Child;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// A process, and the number of writing requests after which the relays kill it.
pub(crate) type Victim = Arc<Mutex<Option<(Child, usize)>>>;

pub(crate) struct Relay {
    pub(crate) url: String,
    server: Arc<Mutex<SocketAddr>>,
}

impl Relay {
    pub(crate) fn to(server: SocketAddr, victim: &Victim) -> Relay {
        Relay::delaying(server, victim, Duration::ZERO)
    }

    /// Starts a relay that holds each writing request for `delay`.
    pub(crate) fn delaying(server: SocketAddr, victim: &Victim, delay: Duration) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay =
            Relay { url: format!("http://{}", listener.local_addr().unwrap()), server: Arc::new(server.into()) };

        let server = Arc::clone(&relay.server);
        let victim = Arc::clone(victim);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(*server.lock().unwrap()) else { continue };
                let victim = Arc::clone(&victim);
                thread::spawn(move || forward(&client, &server, &victim, delay));
            }
        });
        relay
    }

    pub(crate) fn redirect(&self, server: SocketAddr) {
        *self.server.lock().unwrap() = server;
    }
}

/// Either side may disappear at any time, so errors only end the connection.
fn forward(mut client: &TcpStream, mut server: &TcpStream, victim: &Victim, delay: Duration) {
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);

    thread::scope(|scope| {
        scope.spawn(move || {
            let _ = copy(&mut server, &mut client);
            let _ = client.shutdown(Shutdown::Both);
        });

        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            let is_write = [&b"PUT /"[..], b"POST /v1/import", b"DELETE /"]
                .iter()
                .any(|start| buffer[..length].starts_with(start));
            if is_write {
                thread::sleep(delay);
            }

            // The client dies before the response, but the server still gets whatever the client has sent.
            if is_write && let Some((child, remaining)) = &mut *victim.lock().unwrap() {
                *remaining = remaining.saturating_sub(1);
                if *remaining == 0 {
                    child.kill().unwrap();
                }
            }
            if server.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = server.shutdown(Shutdown::Write);
    });
}
