//! Sends single blocking HTTP or RESP requests, for example to read a server's statistics.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, bail, ensure};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request without a body and returns the response body. Fails unless the status is 2xx.
pub(super) fn http(address: SocketAddr, method: &str, path: &str) -> anyhow::Result<String> {
    let request = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n");
    ask(address, &request, http_body)
}

/// Returns the sorted, lower-case header names of the response to a GET.
pub(super) fn header_names(address: SocketAddr, path: &str) -> anyhow::Result<Vec<String>> {
    let head = ask(address, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n"), http_head)?;
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    response.parse(head.as_bytes())?;
    let mut names: Vec<String> = response.headers.iter().map(|header| header.name.to_lowercase()).collect();
    names.sort();
    Ok(names)
}

/// Sends a command and returns its string or integer reply.
pub(super) fn resp(address: SocketAddr, command: &str) -> anyhow::Result<String> {
    ask(address, &format!("{command}\r\n"), resp_body)
}

/// A parser that returns the response body, or `None` if the response is incomplete.
type Decode = fn(&[u8]) -> anyhow::Result<Option<&[u8]>>;

fn ask(address: SocketAddr, request: &str, decode: Decode) -> anyhow::Result<String> {
    let asked = request.lines().next().unwrap_or_default();
    let mut stream = TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let (mut answer, mut part) = (Vec::new(), vec![0; 1 << 16]);
    loop {
        let read = stream.read(&mut part).with_context(|| format!("no response to {asked}"))?;
        ensure!(read > 0, "the connection closed before the response to {asked}");
        answer.extend_from_slice(&part[..read]);
        if let Some(body) = decode(&answer).with_context(|| asked.to_owned())? {
            return Ok(String::from_utf8_lossy(body).into_owned());
        }
    }
}

fn http_head(bytes: &[u8]) -> anyhow::Result<Option<&[u8]>> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    match httparse::Response::new(&mut headers).parse(bytes)? {
        httparse::Status::Complete(length) => Ok(Some(&bytes[..length])),
        httparse::Status::Partial => Ok(None),
    }
}

fn http_body(bytes: &[u8]) -> anyhow::Result<Option<&[u8]>> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head_bytes) = response.parse(bytes)? else { return Ok(None) };
    let length = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let length: usize = match length {
        Some(header) => std::str::from_utf8(header.value)?.parse().context("invalid Content-Length")?,
        None => 0,
    };
    let Some(body) = bytes.get(head_bytes..head_bytes + length) else { return Ok(None) };
    let status = response.code.unwrap_or(0);
    ensure!((200..300).contains(&status), "the server returned {status}: {}", String::from_utf8_lossy(body));
    Ok(Some(body))
}

fn resp_body(bytes: &[u8]) -> anyhow::Result<Option<&[u8]>> {
    let Some(end) = bytes.windows(2).position(|pair| pair == b"\r\n") else { return Ok(None) };
    let line = std::str::from_utf8(&bytes[..end])?;
    let rest = &bytes[end + 2..];
    match line.split_at_checked(1) {
        Some(("+" | ":", _)) => Ok(Some(&bytes[1..end])),
        Some(("$", length)) => {
            let length: usize = length.parse().with_context(|| format!("expected a value, found {line}"))?;
            Ok(rest.get(..length + 2).map(|_| &rest[..length]))
        }
        _ => bail!("unexpected response: {line}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_responses_are_decoded() {
        let answers: [(Decode, &[u8], &[u8]); 4] = [
            (http_body, b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi", b"hi"),
            (http_body, b"HTTP/1.1 204 No Content\r\n\r\n", b""),
            (resp_body, b"$2\r\nhi\r\n", b"hi"),
            (resp_body, b"+OK\r\n", b"OK"),
        ];
        for (decode, answer, body) in answers {
            for length in 0..answer.len() {
                assert_eq!(decode(&answer[..length]).unwrap(), None, "{body:?}, {length} bytes");
            }
            assert_eq!(decode(answer).unwrap(), Some(body));
        }
    }

    #[test]
    fn error_responses_fail() {
        let refusals: [(Decode, &str); 3] = [
            (http_body, "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n"),
            (resp_body, "-LOADING wait\r\n"),
            (resp_body, "$-1\r\n"),
        ];
        for (decode, answer) in refusals {
            assert!(decode(answer.as_bytes()).is_err(), "{answer}");
        }
    }
}
