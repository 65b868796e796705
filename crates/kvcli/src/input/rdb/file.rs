//! Reads the bytes of an RDB file, and checks how the file ends.

use std::io::{self, Read as _};

use crc_fast::{CrcAlgorithm, Digest};
use kvd_rdb::{Input, Result, damaged};

use crate::input::item::Text;

const CUT_OFF: &str = "unexpected end of file";

/// A reader that tracks the position and checksum of an RDB file.
pub(super) struct FileInput {
    text: Text,
    /// The number of bytes read so far.
    pub(super) position: u64,
    /// The CRC-64 of the bytes read so far.
    sum: Digest,
}

impl Input for FileInput {
    /// The buffer grows as data arrives, so a corrupt length cannot cause a huge allocation.
    fn bytes(&mut self, length: u64) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.text.by_ref().take(length).read_to_end(&mut bytes)?;
        self.count(&bytes);
        if bytes.len() as u64 == length { Ok(bytes) } else { Err(damaged(CUT_OFF)) }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.text.read_exact(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged(CUT_OFF),
            _ => error.into(),
        })?;
        self.count(&bytes);
        Ok(bytes)
    }
}

impl FileInput {
    pub(super) fn new(text: Text) -> FileInput {
        FileInput { text, position: 0, sum: Digest::new(CrcAlgorithm::Crc64Redis) }
    }

    fn count(&mut self, bytes: &[u8]) {
        self.position += bytes.len() as u64;
        self.sum.update(bytes);
    }

    /// Verifies the trailing checksum. A value of 0 means that the server had checksums disabled.
    pub(super) fn check_sum(&mut self) -> Result<()> {
        let sum = self.sum.finalize();
        let written = u64::from_le_bytes(self.array()?);
        if written != 0 && written != sum {
            return Err(damaged("checksum mismatch: the file is damaged"));
        }
        Ok(())
    }

    /// Checks that nothing follows the snapshot, except for the replication end mark that `redis-cli --rdb -` leaves.
    pub(super) fn check_end(&mut self) -> Result<()> {
        const MARK_BYTES: usize = 40;
        let mut rest = Vec::new();
        self.text.by_ref().take(MARK_BYTES as u64 + 1).read_to_end(&mut rest)?;
        if rest.is_empty() || (rest.len() == MARK_BYTES && rest.iter().all(u8::is_ascii_hexdigit)) {
            return Ok(());
        }
        Err(damaged("expected the end of the file after the snapshot, found more data"))
    }
}
