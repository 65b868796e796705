//! A RESP client that classifies each command as executed, rejected, or of unknown outcome.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::{Client, Failure};
use crate::clients::TIMEOUT;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The error prefixes which guarantee that the command had no effect.
const NOTHING_DONE: [&str; 7] =
    ["CLUSTERDOWN", "READONLY", "LOADING", "OOM", "MASTERDOWN", "NOREPLICAS", "MISCONF the disk is full"];

/// A client of one server.
pub(crate) struct Resp {
    address: SocketAddr,
    database: u8,
    connection: Option<BufReader<TcpStream>>,
}

/// A script that returns a number.
pub(crate) struct Script {
    pub(crate) text: &'static str,
    /// The SHA-1 digest of `text`.
    pub(crate) sha1: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// A simple string, such as OK.
    Done,
    Number(i64),
    /// A bulk string or null. EXEC returns null if a watched key has changed.
    Value(Option<String>),
    List(Vec<Reply>),
    Error(String),
}

impl Resp {
    pub(crate) fn new(address: SocketAddr) -> Resp {
        Resp { address, database: 0, connection: None }
    }

    pub(crate) fn in_database(self, database: u8) -> Resp {
        Resp { database, connection: None, ..self }
    }

    /// Runs a script with EVALSHA, and falls back to EVAL if the server does not have it cached.
    pub(crate) fn eval(&mut self, script: &Script, keys: &[&str], arguments: &[&str]) -> Result<i64, Failure> {
        let count = keys.len().to_string();
        let mut ask = |name, script| self.ask(&[[&[name, script, count.as_str()], keys, arguments].concat()]).remove(0);
        let reply = match ask("EVALSHA", script.sha1)? {
            Reply::Error(text) if text.starts_with("NOSCRIPT") => ask("EVAL", script.text)?,
            reply => reply,
        };

        match reply {
            Reply::Number(number) => Ok(number),
            Reply::Error(text) => Err(failure(text)),
            other => panic!("expected a number from the script, found {other:?}"),
        }
    }

    /// Sends one command, and converts an error reply to a `Failure`.
    pub(crate) fn command(&mut self, words: Vec<&str>) -> Result<Reply, Failure> {
        accepted(self.ask(&[words]).remove(0)?)
    }

    pub(crate) fn get_many(&mut self, keys: &[String]) -> Result<Vec<Option<String>>, Failure> {
        let value = |reply| match reply {
            Reply::Value(value) => value,
            other => panic!("unexpected element in the MGET reply: {other:?}"),
        };
        match self.command(["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect())? {
            Reply::List(values) if values.len() == keys.len() => Ok(values.into_iter().map(value).collect()),
            other => panic!("unexpected reply to MGET of {} keys: {other:?}", keys.len()),
        }
    }

    /// Sets all keys to the same value with MSET.
    pub(crate) fn set_many(&mut self, keys: &[String], value: &str) -> Result<(), Failure> {
        self.command(["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key, value])).collect()).map(drop)
    }

    /// Runs commands between MULTI and EXEC. Returns false if a watched key has changed.
    pub(crate) fn exec(&mut self, mut commands: Vec<Vec<&str>>) -> Result<bool, Failure> {
        // Do not pipeline MULTI: if it were rejected, the commands would run outside a transaction.
        self.command(vec!["MULTI"])?;
        commands.push(vec!["EXEC"]);
        match accepted(self.ask(&commands).pop().expect("EXEC is among them")?)? {
            Reply::List(replies) if replies.iter().all(|reply| !matches!(reply, Reply::Error(_))) => Ok(true),
            Reply::Value(None) => Ok(false),
            other => Err(Failure::Unknown(format!("unexpected reply to EXEC: {other:?}"))),
        }
    }

    fn open(&mut self) -> io::Result<&mut BufReader<TcpStream>> {
        if self.connection.is_none() {
            let stream = TcpStream::connect_timeout(&self.address, CONNECT_TIMEOUT)?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_write_timeout(Some(TIMEOUT))?;
            let mut connection = BufReader::new(stream);
            if self.database != 0 {
                connection.get_mut().write_all(format!("SELECT {}\r\n", self.database).as_bytes())?;
                if let Reply::Error(text) = read(&mut connection)? {
                    return Err(io::Error::other(text));
                }
            }
            self.connection = Some(connection);
        }
        Ok(self.connection.as_mut().expect("it was just opened"))
    }

    /// Pipelines the commands and returns their replies. Drops the connection after an I/O error.
    pub(crate) fn ask(&mut self, commands: &[Vec<&str>]) -> Vec<Result<Reply, Failure>> {
        let count = commands.len();
        let connection = match self.open() {
            Ok(connection) => connection,
            Err(error) => return vec![Err(Failure::Refused(error.to_string())); count],
        };

        let mut request = String::new();
        for command in commands {
            request += &format!("*{}\r\n", command.len());
            for word in command {
                request += &format!("${}\r\n{word}\r\n", word.len());
            }
        }

        let mut replies = Vec::with_capacity(count);
        let mut outcome = connection.get_mut().write_all(request.as_bytes());
        while outcome.is_ok() && replies.len() < count {
            outcome = read(connection).map(|reply| replies.push(Ok(reply)));
        }
        if let Err(error) = outcome {
            self.connection = None;
            replies.resize(count, Err(Failure::Unknown(error.to_string())));
        }
        replies
    }
}

fn read(connection: &mut BufReader<TcpStream>) -> io::Result<Reply> {
    let mut line = String::new();
    if connection.read_line(&mut line)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    let rest = line.trim_end().get(1..).unwrap_or_default();
    match line.as_bytes()[0] {
        b'+' => Ok(Reply::Done),
        b':' => rest.parse().map(Reply::Number).map_err(io::Error::other),
        b'-' => Ok(Reply::Error(rest.to_owned())),
        b'$' | b'*' if rest == "-1" => Ok(Reply::Value(None)),
        b'*' => {
            let len: usize = rest.parse().map_err(io::Error::other)?;
            (0..len).map(|_| read(connection)).collect::<io::Result<_>>().map(Reply::List)
        }
        b'$' => {
            let len: usize = rest.parse().map_err(io::Error::other)?;
            let mut bytes = vec![0; len + 2];
            connection.read_exact(&mut bytes)?;
            bytes.truncate(len);
            Ok(Reply::Value(Some(String::from_utf8(bytes).map_err(io::Error::other)?)))
        }
        _ => Err(io::Error::other(format!("unexpected reply: {line}"))),
    }
}

fn accepted(reply: Reply) -> Result<Reply, Failure> {
    match reply {
        Reply::Error(text) => Err(failure(text)),
        reply => Ok(reply),
    }
}

fn failure(text: String) -> Failure {
    if NOTHING_DONE.iter().any(|prefix| text.starts_with(prefix)) {
        Failure::Refused(text)
    } else {
        Failure::Unknown(text)
    }
}

impl Client for Resp {
    fn set(&mut self, items: &[(String, String)]) -> Vec<Result<(), Failure>> {
        let commands: Vec<_> = items.iter().map(|(key, value)| vec!["SET", key, value]).collect();
        let replies = self.ask(&commands);
        let done = |reply| match reply? {
            Reply::Done => Ok(()),
            Reply::Error(text) => Err(failure(text)),
            Reply::Value(_) | Reply::Number(_) | Reply::List(_) => {
                Err(Failure::Unknown("unexpected reply to SET".to_owned()))
            }
        };
        replies.into_iter().map(done).collect()
    }

    fn get(&mut self, key: &str) -> Result<Option<String>, Failure> {
        match self.ask(&[vec!["GET", key]]).remove(0)? {
            Reply::Value(value) => Ok(value),
            Reply::Error(text) => Err(Failure::Refused(text)),
            Reply::Done | Reply::Number(_) | Reply::List(_) => {
                Err(Failure::Refused("unexpected reply to GET".to_owned()))
            }
        }
    }
}
