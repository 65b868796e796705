//! A script's source, digest and shebang flags. This module does not depend on Lua.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

/// The SHA-1 hash of a script's source, which clients use to identify the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub [u8; 20]);

impl Digest {
    pub fn of(text: &[u8]) -> Digest {
        Digest(sha1_smol::Sha1::from(text).digest().bytes())
    }

    /// Parses 40 hexadecimal digits in upper or lower case.
    pub fn parse(hex: &[u8]) -> Option<Digest> {
        let hex: &[u8; 40] = hex.try_into().ok()?;
        // Separate passes without early exits let the compiler use vector instructions.
        if !hex.iter().fold(true, |is_valid, digit| is_valid & digit.is_ascii_hexdigit()) {
            return None;
        }

        // Letters of both cases have bit 6 set, and their low four bits count from 1.
        let value = |digit: u8| (digit & 0xF) + 9 * (digit >> 6);
        let bytes = std::array::from_fn(|index| value(hex[2 * index]) << 4 | value(hex[2 * index + 1]));
        Some(Digest(bytes))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}

/// A script that can be shared between threads. Each Lua state compiles it separately.
#[derive(Debug)]
pub struct Script {
    digest: Digest,
    text: Bytes,
    /// The offset of the Lua code. After a `#!` line it points at the newline, so that line numbers stay correct.
    code_start: usize,
    is_read_only: bool,
    is_reused: AtomicBool,
}

impl Script {
    /// Creates a script from its source, which may begin with a line like `#!lua flags=no-writes`. Returns a Redis
    /// error message if that line is invalid.
    pub fn new(text: &[u8]) -> Result<Script, String> {
        let mut code_start = 0;
        let mut is_read_only = false;
        if text.starts_with(b"#!") {
            code_start = memchr::memchr(b'\n', text).ok_or("ERR Invalid script shebang")?;
            is_read_only = forbids_writes(&String::from_utf8_lossy(&text[..code_start]))?;
        }
        Ok(Script {
            digest: Digest::of(text),
            text: Bytes::copy_from_slice(text),
            code_start,
            is_read_only,
            is_reused: AtomicBool::new(false),
        })
    }

    pub fn digest(&self) -> Digest {
        self.digest
    }

    pub fn text(&self) -> &[u8] {
        &self.text
    }

    /// Returns the text in a form that a reply can share instead of copying it.
    pub fn shared_text(&self) -> &Bytes {
        &self.text
    }

    /// Returns whether the script has the `no-writes` flag, which the host must enforce.
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// Records that the script is likely to run again, so that its compiled code is kept. A finished run has the same effect.
    pub fn expect_reuse(&self) {
        if !self.is_reused() {
            self.is_reused.store(true, Ordering::Relaxed); // Relaxed: see `is_reused`
        }
    }

    pub(crate) fn is_reused(&self) -> bool {
        self.is_reused.load(Ordering::Relaxed) // Relaxed: the flag publishes no other data
    }

    pub(crate) fn code(&self) -> &[u8] {
        &self.text[self.code_start..]
    }
}

fn forbids_writes(shebang: &str) -> Result<bool, String> {
    let mut words = shebang.split_ascii_whitespace();
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
    }

    let mut forbids = false;
    for word in words {
        let flags = word.strip_prefix("flags=").ok_or_else(|| format!("ERR Unknown lua shebang option: {word}"))?;
        for flag in flags.split_terminator(',') {
            match flag {
                "no-writes" => forbids = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" | "allow-key-locking" => {}
                _ => return Err(format!("ERR Unexpected flag in script shebang: {flag}")),
            }
        }
    }
    Ok(forbids)
}
