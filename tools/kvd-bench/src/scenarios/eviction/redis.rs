//! Runs Valkey or Redis as a cache with a memory limit and an eviction policy. Persistence is off, because kvd's engine
//! has no journal in this benchmark.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, bail, ensure};

use super::caches::{Cache, ValueBytes};
use crate::keys::{KEY_BYTES, key};

pub(super) struct Redis<'a> {
    child: Child,
    stream: BufReader<TcpStream>,
    value_bytes: ValueBytes<'a>,
    /// A buffer that all values are sliced from.
    value: Vec<u8>,
    /// Pipelined commands waiting to be sent.
    out: Vec<u8>,
}

impl<'a> Redis<'a> {
    /// Starts the server and waits until it is ready.
    pub(super) fn start(
        binary: &Path,
        policy: &str,
        memory_bytes: u64,
        value_bytes: ValueBytes<'a>,
        longest: usize,
    ) -> anyhow::Result<Redis<'a>> {
        // Redis cannot bind to an ephemeral port, so find a free port for it.
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let mut command = Command::new(binary);
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", "", "--appendonly", "no"]);
        command.args(["--maxmemory", &memory_bytes.to_string(), "--maxmemory-policy", policy]);

        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let mut child = child.with_context(|| format!("cannot start {command:?}"))?;
        let connected = connect(&mut child, port);
        if connected.is_err() {
            kill(&mut child);
        }
        let stream = BufReader::new(connected?);
        Ok(Redis { child, stream, value_bytes, value: vec![0; longest], out: Vec::new() })
    }

    pub(super) fn keys(&mut self) -> anyhow::Result<u64> {
        self.stream.get_mut().write_all(b"DBSIZE\r\n")?;
        let reply = self.line()?;
        reply
            .strip_prefix(':')
            .and_then(|keys| keys.parse().ok())
            .with_context(|| format!("unexpected response to DBSIZE: {reply}"))
    }

    fn line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        ensure!(self.stream.read_line(&mut line)? > 0, "the server closed the connection");
        Ok(line.trim_end().to_owned())
    }

    fn send(&mut self) -> anyhow::Result<()> {
        self.stream.get_mut().write_all(&self.out)?;
        self.out.clear();
        Ok(())
    }
}

impl Cache for Redis<'_> {
    fn lookup(&mut self, keys: &[u32]) -> anyhow::Result<Vec<bool>> {
        for index in keys {
            self.out.extend_from_slice(format!("*2\r\n$3\r\nGET\r\n${KEY_BYTES}\r\n").as_bytes());
            self.out.extend_from_slice(&key(*index));
            self.out.extend_from_slice(b"\r\n");
        }
        self.send()?;

        let mut is_cached = Vec::with_capacity(keys.len());
        for _ in keys {
            let line = self.line()?;
            let length: i64 = match line.strip_prefix('$') {
                Some(length) => length.parse()?,
                None => bail!("unexpected response to GET: {line}"),
            };
            if length >= 0 {
                let mut value = vec![0; length as usize + 2];
                self.stream.read_exact(&mut value)?;
            }
            is_cached.push(length >= 0);
        }
        Ok(is_cached)
    }

    fn insert(&mut self, missed: &[u32]) -> anyhow::Result<()> {
        for index in missed {
            let length = (self.value_bytes)(*index);
            self.out.extend_from_slice(format!("*3\r\n$3\r\nSET\r\n${KEY_BYTES}\r\n").as_bytes());
            self.out.extend_from_slice(&key(*index));
            self.out.extend_from_slice(format!("\r\n${length}\r\n").as_bytes());
            self.out.extend_from_slice(&self.value[..length]);
            self.out.extend_from_slice(b"\r\n");
        }
        self.send()?;

        for _ in missed {
            let line = self.line()?;
            ensure!(line == "+OK", "unexpected response to SET: {line}");
        }
        Ok(())
    }
}

impl Drop for Redis<'_> {
    fn drop(&mut self) {
        kill(&mut self.child);
    }
}

/// Connects after Redis logs that it is ready.
fn connect(child: &mut Child, port: u16) -> anyhow::Result<TcpStream> {
    let mut output = BufReader::new(child.stdout.take().context("stdout is piped")?);
    let mut log = String::new();
    while !log.contains("Ready to accept connections") {
        ensure!(output.read_line(&mut log)? > 0, "the server exited before it was ready: {log}");
    }

    // Discard further output so that the pipe does not fill up.
    std::thread::spawn(move || std::io::copy(&mut output, &mut std::io::sink()));
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn kill(child: &mut Child) {
    // Ignore errors, because the process may already have exited.
    let _ = child.kill();
    let _ = child.wait();
}
