//! The state of a store that refuses the writes of its clients.

use crate::Error;

const WRITER_BYTES_MAX: usize = 128;
const REASON_BYTES_MAX: usize = 1_024;

/// The read-only access mode, with its reason and the one writer that is exempt from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadOnly {
    writer: Option<String>,
    reason: Option<String>,
}

impl ReadOnly {
    /// Validates a writer name and a reason. An empty reason counts as none.
    pub fn new(writer: Option<String>, reason: Option<String>) -> Result<ReadOnly, String> {
        writer.as_deref().map_or(Ok(()), ReadOnly::check_writer)?;
        if reason.as_ref().is_some_and(|reason| reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control)) {
            return Err(format!("a reason must have at most {REASON_BYTES_MAX} bytes, and no control characters"));
        }
        Ok(ReadOnly { writer, reason: reason.filter(|reason| !reason.is_empty()) })
    }

    /// Validates a writer name.
    pub fn check_writer(name: &str) -> Result<(), String> {
        if (1..=WRITER_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Ok(());
        }
        Err(format!("a writer name must have 1 to {WRITER_BYTES_MAX} printable ASCII characters, and no spaces"))
    }

    /// Returns the name under which a client may still write.
    pub fn writer(&self) -> Option<&str> {
        self.writer.as_deref()
    }

    /// Returns the reason that the operator gave.
    pub fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }

    /// Returns the stored form: the writer, a space and the reason. Either may be empty.
    pub fn encode(&self) -> String {
        format!("{} {}", self.writer().unwrap_or_default(), self.reason().unwrap_or_default())
    }

    /// Parses the stored form. Every text yields a read-only mode, so damage never makes a store writable.
    pub fn decode(text: &str) -> ReadOnly {
        let (writer, reason) = text.split_once(' ').unwrap_or(("", text));
        let present = |part: &str| (!part.is_empty()).then(|| part.replace(char::is_control, " "));
        ReadOnly { writer: present(writer), reason: present(reason) }
    }

    /// Returns whether a client may write under the name `writer`. A `mode` of `None` means read-write.
    #[inline]
    pub fn admits(mode: Option<&ReadOnly>, writer: Option<&str>) -> bool {
        match (mode, writer) {
            (None, None) => true,
            (Some(mode), Some(_)) => mode.writer() == writer,
            _ => false,
        }
    }

    /// Returns the error for a write that `mode` does not admit.
    #[cold]
    pub fn refusal(mode: Option<&ReadOnly>) -> Error {
        let Some(mode) = mode else {
            return Error::ReadOnly(
                "the store is read-write and has no writer, so a write must not send Kvd-Writer".into(),
            );
        };

        // Reopening is bad advice if a restore or a mirror has closed the store, and both give a reason.
        Error::ReadOnly(match mode.reason() {
            Some(reason) => format!("the store is read-only ({reason})").into(),
            None => "the store is read-only; to reopen it, run `kvcli access read-write`".into(),
        })
    }
}
