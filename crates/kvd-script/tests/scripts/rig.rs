//! A test harness: an interpreter with a mock host that supports a few commands and stores no data.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kvd_script::{Callee, Digest, Failure, Halt, Host, Interpreter, Pool, Run, Script};

pub(crate) const SMALL: usize = 1 << 20;
pub(crate) const LARGE: usize = 16 << 20;
pub(crate) const POOL_BYTES: usize = 8 << 20;

#[derive(Default)]
pub(crate) struct Recorder {
    /// The commands and log lines that the script has produced.
    pub(crate) seen: Vec<String>,
    /// The extra time that the host grants once.
    pub(crate) extra_time: Cell<Duration>,
    stop: Arc<AtomicBool>,
}

impl Host for Recorder {
    fn call(&mut self, arguments: &[&[u8]], is_resp3: bool, reply: &mut Vec<u8>) -> Result<(), Halt> {
        self.seen.push(format!("RESP{} {}", if is_resp3 { 3 } else { 2 }, arguments.join(&b' ').escape_ascii()));
        match arguments {
            [b"halt"] => return Err(Halt),
            [b"panic"] => panic!("the host has a bug"),
            [b"ping"] => reply.extend(b"+PONG\r\n"),
            [b"echo", text] => reply.extend(bulk(text)),
            [b"raw", resp] => reply.extend(*resp),
            _ => reply.extend(b"-ERR Unknown Redis command called from script\r\n"),
        }
        Ok(())
    }

    fn allows(&mut self, arguments: &[&[u8]]) -> Result<bool, String> {
        match arguments[0] {
            b"ping" => Ok(true),
            b"stop" => {
                // Relaxed: the same thread reads the flag.
                self.stop.store(true, Ordering::Relaxed);
                Ok(false)
            }
            _ => Err("ERR Invalid command passed to redis.acl_check_cmd()".to_owned()),
        }
    }

    fn log(&mut self, level: u8, text: &[u8]) {
        self.seen.push(format!("log {level} {}", text.escape_ascii()));
    }

    fn extra_time(&self) -> Duration {
        self.extra_time.take()
    }
}

pub(crate) struct Harness {
    pub(crate) interpreter: Interpreter,
    pub(crate) pool: Arc<Pool>,
    pub(crate) host: Rc<RefCell<Recorder>>,
    pub(crate) time: Duration,
    pub(crate) is_resp3: bool,
    pub(crate) seed: u64,
    pub(crate) reply_bytes_max: usize,
}

impl Harness {
    pub(crate) fn new(memory_bytes_max: usize) -> Harness {
        Harness::with_pool(memory_bytes_max, &Pool::new(|| POOL_BYTES))
    }

    pub(crate) fn with_pool(memory_bytes_max: usize, pool: &Arc<Pool>) -> Harness {
        let host = Rc::new(RefCell::new(Recorder::default()));
        let interpreter = Interpreter::new(host.clone(), memory_bytes_max, pool);
        Harness {
            interpreter,
            pool: Arc::clone(pool),
            host,
            time: Duration::from_secs(600),
            is_resp3: false,
            seed: 0,
            reply_bytes_max: usize::MAX,
        }
    }

    pub(crate) fn run(&mut self, text: impl AsRef<[u8]>, arguments: &[&[u8]]) -> Result<Vec<u8>, Failure> {
        self.run_script(&Script::new(text.as_ref()).map_err(Failure::Error)?, arguments)
    }

    pub(crate) fn run_script(&mut self, script: &Script, arguments: &[&[u8]]) -> Result<Vec<u8>, Failure> {
        self.execute(arguments, |interpreter, run, reply| interpreter.run(script, run, reply))
    }

    /// Calls the first function that a library registers.
    pub(crate) fn call(&mut self, source: &str, arguments: &[&[u8]]) -> Result<Vec<u8>, Failure> {
        let callee = Callee {
            catalog_id: 1,
            source: source.as_bytes(),
            digest: Digest::of(source.as_bytes()),
            index: 0,
            name: "f",
        };
        self.execute(arguments, |interpreter, run, reply| interpreter.call(&callee, run, reply))
    }

    fn execute(
        &mut self,
        arguments: &[&[u8]],
        start: impl FnOnce(&mut Interpreter, &Run<'_>, &mut Vec<u8>) -> Result<(), Failure>,
    ) -> Result<Vec<u8>, Failure> {
        let extra_time = self.host.take().extra_time;
        self.host.borrow_mut().extra_time = extra_time;
        let run = Run {
            keys: &[b"key"],
            arguments,
            is_resp3: self.is_resp3,
            seed: self.seed,
            deadline: Instant::now() + self.time,
            stop: Some(Arc::clone(&self.host.borrow().stop)),
            reply_bytes_max: self.reply_bytes_max,
        };

        let mut reply = b"earlier".to_vec();
        let result = start(&mut self.interpreter, &run, &mut reply);

        let added = reply.strip_prefix(b"earlier").expect("earlier replies are preserved");
        assert_eq!(added.is_empty(), result.is_err());
        result.map(|()| added.to_vec())
    }

    /// Runs a script and returns its reply or failure as one line, with each CRLF replaced by a space.
    pub(crate) fn show(&mut self, text: &str) -> String {
        match self.run(text, &[]) {
            Ok(reply) => String::from_utf8_lossy(&reply).replace("\r\n", " ").trim_end().to_owned(),
            Err(Failure::Error(error)) => format!("-{error}"),
            Err(other) => format!("{other:?}"),
        }
    }
}

pub(crate) fn bulk(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}
