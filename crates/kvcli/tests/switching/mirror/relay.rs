//! A TCP relay in front of a source, which lets a test act at a chosen request, or damage a response.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

/// Gets each packet in either direction, and can change or empty it.
type Filter = dyn Fn(&mut Vec<u8>) + Send + Sync;

/// Starts a relay, and returns its URL.
pub(super) fn start_relay(server: SocketAddr, filter: impl Fn(&mut Vec<u8>) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let filter: Arc<Filter> = Arc::new(filter);

    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(server) else { continue };
            for (from, to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                let filter = Arc::clone(&filter);
                thread::spawn(move || forward(from, to, &*filter));
            }
        }
    });
    url
}

/// Either side may disappear at any time, so errors only end the connection.
fn forward(mut from: TcpStream, mut to: TcpStream, filter: &Filter) {
    let _ = to.set_nodelay(true);
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        let mut packet = buffer[..length].to_vec();
        filter(&mut packet);
        if to.write_all(&packet).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

pub(super) fn find(packet: &[u8], text: &str) -> Option<usize> {
    packet.windows(text.len()).position(|window| window == text.as_bytes())
}

/// Replaces the first occurrence of `text`.
pub(super) fn replace(packet: &mut Vec<u8>, text: &str, replacement: &str) {
    if let Some(start) = find(packet, text) {
        packet.splice(start..start + text.len(), replacement.bytes());
    }
}
