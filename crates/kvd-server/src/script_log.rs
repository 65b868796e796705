//! Writes the messages of `redis.log` to the server's log.

use tracing::{debug, info, warn};

/// The maximum length of a message, in bytes.
const LINE_BYTES_MAX: usize = 1 << 10;

/// The maximum number of lines that one run may log.
const LINES_MAX: usize = 100;

/// The log of one run.
#[derive(Default)]
pub(crate) struct ScriptLog {
    lines: usize,
}

impl ScriptLog {
    pub(crate) fn write(&mut self, level: u8, text: &[u8]) {
        let text = text[..text.len().min(LINE_BYTES_MAX)].escape_ascii();
        self.lines += 1;
        match level {
            _ if self.lines > LINES_MAX => {}
            0 | 1 => debug!(%text, "script log message"),
            2 => info!(%text, "script log message"),
            _ => warn!(%text, "script log message"),
        }
    }
}
