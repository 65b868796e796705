//! Relays in front of a source, which let a test act at a chosen request, or change a response.

use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use kvd_testkit::{RespConnection, RespReply};

/// Gets each packet in either direction, and can change or empty it.
type Filter = dyn Fn(&mut Vec<u8>) + Send + Sync;

/// Starts a relay, and returns its URL.
pub(crate) fn start_relay(server: SocketAddr, filter: impl Fn(&mut Vec<u8>) + Send + Sync + 'static) -> String {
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
pub(crate) fn replace(packet: &mut Vec<u8>, text: &str, replacement: &str) {
    if let Some(start) = find(packet, text) {
        packet.splice(start..start + text.len(), replacement.bytes());
    }
}

/// Starts a relay that imitates a hosted service, and returns its URL. It refuses replication and subscriptions. `edit` gets each
/// other command as a line, and can change its reply.
pub(super) fn start_service(server: SocketAddr, edit: impl Fn(&str, &mut RespReply) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let edit = Arc::new(edit);

    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let edit = Arc::clone(&edit);
            thread::spawn(move || serve(&client, RespConnection::open(server), &*edit));
        }
    });
    url
}

/// Relays one command at a time, until either side disappears.
fn serve(mut client: &TcpStream, mut server: RespConnection, edit: &dyn Fn(&str, &mut RespReply)) -> Option<()> {
    client.set_nodelay(true).ok()?;
    let mut requests = BufReader::new(client);
    loop {
        let command = read_command(&mut requests)?;
        let mut reply = RespReply::Error("ERR unknown command".to_owned());
        if !matches!(&command[0][..], b"PSYNC" | b"REPLCONF" | b"PSUBSCRIBE") {
            server.try_send(&kvd_testkit::resp_request(&command)).ok()?;
            reply = server.try_read()?;
            edit(&String::from_utf8_lossy(&command.join(&b' ')), &mut reply);
        }
        client.write_all(&encode(&reply)).ok()?;
    }
}

fn read_command(requests: &mut impl BufRead) -> Option<Vec<Vec<u8>>> {
    let mut command = Vec::new();
    for _ in 0..read_length(requests)? {
        let length = read_length(requests)?;
        let mut argument = vec![0; length + 2];
        requests.read_exact(&mut argument).ok()?;
        argument.truncate(length);
        command.push(argument);
    }
    Some(command)
}

fn read_length(requests: &mut impl BufRead) -> Option<usize> {
    requests.lines().next()?.ok()?.get(1..)?.parse().ok()
}

fn encode(reply: &RespReply) -> Vec<u8> {
    match reply {
        RespReply::Simple(text) => format!("+{text}\r\n").into(),
        RespReply::Error(text) => format!("-{text}\r\n").into(),
        RespReply::Integer(number) => format!(":{number}\r\n").into(),
        RespReply::Null => "$-1\r\n".into(),
        RespReply::Bulk(bytes) => [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat(),
        RespReply::Array(items) => {
            format!("*{}\r\n", items.len()).bytes().chain(items.iter().flat_map(encode)).collect()
        }
        _ => panic!("expected RESP2, found {reply}"),
    }
}

/// Reduces a reply to INFO to the fields in `kept`, followed by the text `added`.
pub(super) fn shorten_info(command: &str, reply: &mut RespReply, kept: &[&str], added: &str) {
    if let RespReply::Bulk(text) = reply
        && command.starts_with("INFO")
    {
        let is_kept = |line: &&str| line.split_once(':').is_some_and(|(name, _)| kept.contains(&name));
        let lines = str::from_utf8(text).unwrap().split_inclusive('\n').filter(is_kept);
        *text = lines.chain([added]).collect::<String>().into();
    }
}
