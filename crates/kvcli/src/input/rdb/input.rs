//! Decodes the primitives of an RDB file: lengths, strings, LZF compression and the trailing checksum.

use std::io::{self, Read as _};

use crc_fast::{CrcAlgorithm, Digest};

use crate::input::item::Text;

/// A reader that tracks the position and checksum of an RDB file.
pub(super) struct Input {
    text: Text,
    /// The number of bytes read so far.
    pub(super) position: u64,
    /// The CRC-64 of the bytes read so far.
    sum: Digest,
}

impl Input {
    pub(super) fn new(text: Text) -> Input {
        Input { text, position: 0, sum: Digest::new(CrcAlgorithm::Crc64Redis) }
    }

    /// Reads `length` bytes. The buffer grows as data arrives, so a corrupt length cannot cause a huge allocation.
    pub(super) fn bytes(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.text.by_ref().take(length).read_to_end(&mut bytes)?;
        self.count(&bytes);
        if bytes.len() as u64 == length { Ok(bytes) } else { Err(damaged(CUT_OFF)) }
    }

    pub(super) fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.text.read_exact(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged(CUT_OFF),
            _ => error,
        })?;
        self.count(&bytes);
        Ok(bytes)
    }

    fn count(&mut self, bytes: &[u8]) {
        self.position += bytes.len() as u64;
        self.sum.update(bytes);
    }

    pub(super) fn byte(&mut self) -> io::Result<u8> {
        self.array().map(|[byte]| byte)
    }

    pub(super) fn number(&mut self) -> io::Result<u64> {
        match self.length()? {
            Length::Of(number) => Ok(number),
            Length::Coded(_) => Err(damaged("expected a number, found an encoded string")),
        }
    }

    fn length(&mut self) -> io::Result<Length> {
        let first = self.byte()?;
        let low = first & 0x3f;
        Ok(match first >> 6 {
            0 => Length::Of(low.into()),
            1 => Length::Of(u16::from_be_bytes([low, self.byte()?]).into()),
            2 if low == 0 => Length::Of(u32::from_be_bytes(self.array()?).into()),
            2 if low == 1 => Length::Of(u64::from_be_bytes(self.array()?)),
            3 => Length::Coded(low),
            _ => return Err(damaged("invalid length encoding")),
        })
    }

    pub(super) fn text(&mut self) -> io::Result<Vec<u8>> {
        let number = match self.length()? {
            Length::Of(length) => return self.bytes(length),
            Length::Coded(0) => i8::from_le_bytes(self.array()?).into(),
            Length::Coded(1) => i16::from_le_bytes(self.array()?).into(),
            Length::Coded(2) => i32::from_le_bytes(self.array()?),
            Length::Coded(3) => {
                let compressed_length = self.number()?;
                let length = self.number()?;
                return decompress_lzf(&self.bytes(compressed_length)?, length)
                    .ok_or_else(|| damaged("corrupt compressed string"));
            }
            Length::Coded(_) => return Err(damaged("unknown string encoding")),
        };
        Ok(number.to_string().into_bytes())
    }

    /// Verifies the trailing checksum. A value of 0 means that the server had checksums disabled.
    pub(super) fn check_sum(&mut self) -> io::Result<()> {
        let sum = self.sum.finalize();
        let written = u64::from_le_bytes(self.array()?);
        if written != 0 && written != sum {
            return Err(damaged("checksum mismatch: the file is damaged"));
        }
        Ok(())
    }

    /// Checks that nothing follows the snapshot, except for the replication end mark that `redis-cli --rdb -` leaves.
    pub(super) fn check_end(&mut self) -> io::Result<()> {
        const MARK_BYTES: usize = 40;
        let mut rest = Vec::new();
        self.text.by_ref().take(MARK_BYTES as u64 + 1).read_to_end(&mut rest)?;
        if rest.is_empty() || (rest.len() == MARK_BYTES && rest.iter().all(u8::is_ascii_hexdigit)) {
            return Ok(());
        }
        Err(damaged("expected the end of the file after the snapshot, found more data"))
    }
}

enum Length {
    Of(u64),
    /// The ID of the special encoding (integer or LZF) of the string that follows.
    Coded(u8),
}

const CUT_OFF: &str = "unexpected end of file";

pub(super) fn damaged(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

/// Decompresses LZF data. Returns `None` if it is invalid or does not expand to `length` bytes.
fn decompress_lzf(mut packed: &[u8], length: u64) -> Option<Vec<u8>> {
    let mut bytes: Vec<u8> = Vec::with_capacity(length.min(2 * packed.len() as u64) as usize);

    while let Some(control) = packed.split_off_first().copied().map(usize::from) {
        if control < 32 {
            bytes.extend_from_slice(packed.split_off(..=control)?);
        } else {
            let mut take = || packed.split_off_first().copied().map(usize::from);
            let run = match control >> 5 {
                7 => 7 + take()?,
                run => run,
            };
            let begin = bytes.len().checked_sub(((control & 0x1f) << 8 | take()?) + 1)?;
            // A back-reference may overlap its own output, so copy one byte at a time.
            for at in begin..begin + run + 2 {
                bytes.push(bytes[at]);
            }
        }

        if bytes.len() as u64 > length {
            return None;
        }
    }
    (bytes.len() as u64 == length).then_some(bytes)
}

/// Returns the checksum with which a DUMP payload ends.
pub(super) fn crc64(bytes: &[u8]) -> u64 {
    crc_fast::checksum(CrcAlgorithm::Crc64Redis, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lzf_back_references_may_overlap() {
        let packed = b"\x02abc\x20\x02\xe0\x01\x02";
        assert_eq!(decompress_lzf(packed, 16).as_deref(), Some(&b"abcabcabcabcabca"[..]));
        for (packed, length) in [(&packed[..], 15), (&packed[..], 17), (b"\x20\x00", 3), (b"\x05ab", 6), (b"\xe0", 9)] {
            assert_eq!(decompress_lzf(packed, length), None, "{packed:?}");
        }
    }
}
