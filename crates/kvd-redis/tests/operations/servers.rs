//! Starts Redis and kvd, and sends requests to them.

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use kvd_redis::Flags;
use tempfile::TempDir;

use crate::reply::{Protocol, Reply};
use crate::store::definition;
use crate::{Request, Target, words};

/// The time after which a silent server is considered to hang.
const REPLY_TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

/// How each request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wrapper {
    /// The request is sent alone. A blocking command is sent inside MULTI, so that it does not wait.
    Plain,
    Multi,
    Script,
}

struct Connection {
    reader: Box<dyn BufRead>,
    writer: Box<dyn Write>,
}

impl Connection {
    fn over_tcp(address: &str) -> io::Result<Connection> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(REPLY_TIMEOUT)?;
        stream.set_nodelay(true)?;
        Ok(Connection { reader: Box::new(BufReader::new(stream.try_clone()?)), writer: Box::new(stream) })
    }

    /// Sends the requests in one pipeline, and returns their replies.
    fn exchange<const N: usize>(&mut self, requests: [&Request; N]) -> [Reply; N] {
        let mut bytes = Vec::new();
        for request in requests {
            bytes.extend(format!("*{}\r\n", request.len()).bytes());
            for argument in request {
                bytes.extend([format!("${}\r\n", argument.len()).as_bytes(), argument, b"\r\n"].concat());
            }
        }

        self.writer.write_all(&bytes).expect("the server accepts the request");
        requests.map(|_| Reply::read(&mut self.reader))
    }

    fn prepare(&mut self, line: &str) {
        let [reply] = self.exchange([&words(line)]);
        assert!(!reply.is_error(), "{line} fails with {reply}");
    }
}

/// A server's process, which is killed when this is dropped.
struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
    dir: TempDir,
}

impl Process {
    /// Starts the program that an environment variable names, in a temporary directory.
    fn start(variable: &str, arguments: &str) -> Process {
        let program = std::env::var(variable).unwrap_or_else(|_| panic!("set {variable}, or run make test-commands"));
        let dir = tempfile::tempdir().expect("a temporary directory can be created");

        let mut command = Command::new(&program);
        command.args(arguments.split(' ')).env_clear().env("KVD_CONFIG", "/dev/null").current_dir(dir.path());
        command
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(dir.path().join("log")).expect("a log can be created"));

        let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot start {program}: {error}"));
        let output = BufReader::new(child.stdout.take().expect("the output is piped"));
        Process { child, output, dir }
    }

    fn connect_to_socket(&self) -> io::Result<Connection> {
        let stream = UnixStream::connect(self.dir.path().join("socket"))?;
        stream.set_read_timeout(REPLY_TIMEOUT)?;
        Ok(Connection { reader: Box::new(BufReader::new(stream.try_clone()?)), writer: Box::new(stream) })
    }

    /// Waits for a line of output that contains `marker`, and returns the rest of the line.
    fn wait_for(&mut self, marker: &str) -> String {
        let mut lines = (&mut self.output).lines().map_while(Result::ok);
        let rest = lines.find_map(|line| Some(line.split_once(marker)?.1.to_owned()));
        rest.unwrap_or_else(|| {
            panic!("the server did not start: {:?}", std::fs::read_to_string(self.dir.path().join("log")))
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore errors, because the server may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

pub(crate) struct Server {
    connection: Connection,
    /// A connection that is subscribed to all keyspace notifications.
    subscriber: Option<Connection>,
    protocol: Protocol,
    wrapper: Wrapper,
    process: Process,
}

impl Server {
    pub(crate) fn redis(protocol: Protocol, wrapper: Wrapper) -> Server {
        Server::peer("REDIS_SERVER", protocol, wrapper)
    }

    /// Starts the Redis or Valkey server that an environment variable names.
    pub(crate) fn peer(variable: &str, protocol: Protocol, wrapper: Wrapper) -> Server {
        let mut process = Process::start(variable, "--port 0 --unixsocket socket --save  --locale-collate C");
        process.wait_for("Ready to accept connections");
        Server::new(process.connect_to_socket().expect("Redis accepts connections"), process, protocol, wrapper)
    }

    pub(crate) fn kvd(protocol: Protocol, wrapper: Wrapper) -> Server {
        let mut process =
            Process::start("KVD", "serve --data-dir data --listen 127.0.0.1:0 --set resp.listen=127.0.0.1:0");
        let line = process.wait_for(" is ready: ");
        let address =
            line.split([' ', ',']).find_map(|word| word.strip_prefix("redis://")).expect("kvd prints its address");
        Server::new(Connection::over_tcp(address).expect("kvd accepts connections"), process, protocol, wrapper)
    }

    fn new(mut connection: Connection, process: Process, protocol: Protocol, wrapper: Wrapper) -> Server {
        connection.prepare(&format!("HELLO {}", protocol as u8));
        Server { connection, subscriber: None, protocol, wrapper, process }
    }

    /// Makes a Redis server report its keyspace notifications.
    pub(crate) fn with_events(self) -> Server {
        let mut subscriber = self.process.connect_to_socket().expect("Redis accepts connections");
        subscriber.prepare("CONFIG SET notify-keyspace-events KA");
        subscriber.prepare("PSUBSCRIBE __keyspace@0__:*");
        Server { subscriber: Some(subscriber), ..self }
    }
}

impl Target for Server {
    fn call(&mut self, request: &Request) -> Reply {
        let is_blocking = definition(request).map(|spec| spec.flags.has(Flags::BLOCKING));

        match (is_blocking, self.wrapper) {
            (None, _) | (Some(false), Wrapper::Plain) => {
                let [reply] = self.connection.exchange([request]);
                reply
            }
            (_, Wrapper::Plain | Wrapper::Multi) => {
                match self.connection.exchange([&words("MULTI"), request, &words("EXEC")]) {
                    [_, _, Reply::Array(mut replies)] => replies.remove(0),
                    // An error at this point makes EXEC discard the transaction, which differs from a failed command.
                    [_, Reply::Error(message), _] => Reply::Error(format!(
                        "{message}{}",
                        if message.contains("number of arguments") { "" } else { " (when queued)" }
                    )),
                    [_, _, reply] => reply,
                }
            }
            (_, Wrapper::Script) => {
                let script = format!("redis.setresp({}) return redis.call(unpack(ARGV))", self.protocol as u8);
                let call = [&[b"EVAL".to_vec(), script.into_bytes(), b"0".to_vec()], &request[..]].concat();
                let [mut reply] = self.connection.exchange([&call]);

                // Lua's tables do not keep the order of maps and sets.
                reply.walk(&mut |reply| match reply {
                    Reply::Map(_) => reply.sort(2),
                    Reply::Set(_) => reply.sort(1),
                    _ => {}
                });
                reply
            }
        }
    }

    fn take_events(&mut self) -> Vec<String> {
        let Some(subscriber) = &mut self.subscriber else { return Vec::new() };

        // Redis publishes a command's notifications before it executes the next command, so PONG follows them.
        let [mut message] = subscriber.exchange([&words("PING")]);
        let mut events = Vec::new();
        while let [_, _, channel, event] = &message.strings()[..] {
            events.push(format!("{} {}", channel["__keyspace@0__:".len()..].escape_ascii(), event.escape_ascii()));
            message = Reply::read(&mut subscriber.reader);
        }
        events
    }
}
