//! The payloads of DUMP and FUNCTION DUMP. A payload consists of RDB data, 2 bytes of RDB version and 8 bytes of checksum.

use crc_fast::CrcAlgorithm;

use crate::output::put_text;
use crate::{Error, Input, Result, damaged};

/// The RDB version of Redis 8.8.
const REDIS_VERSION_MAX: u16 = 14;

/// The RDB version of Valkey 9, which is the first whose types differ from those of Redis.
const VALKEY_VERSION: u16 = 80;

/// The opcode of a function library, and the RDB version that introduced it.
const LIBRARY: u8 = 245;
const LIBRARY_VERSION: u16 = 10;

pub fn is_valkey_version(version: u16) -> bool {
    version >= VALKEY_VERSION
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    crc_fast::checksum(CrcAlgorithm::Crc64Redis, bytes).to_le_bytes()
}

/// Appends the version and the checksum to RDB data.
pub fn seal_payload(mut data: Vec<u8>, version: u16) -> Vec<u8> {
    data.extend(version.to_le_bytes());
    data.extend(checksum(&data));
    data
}

/// Returns the data and the RDB version of a payload, or `None` if its checksum is wrong.
pub fn split_payload(payload: &[u8]) -> Option<(&[u8], u16)> {
    let (body, _) = payload.split_last_chunk().filter(|(body, sum)| checksum(body) == **sum)?;
    let (data, version) = body.split_last_chunk()?;
    Some((data, u16::from_le_bytes(*version)))
}

/// The unread data of a payload from a client.
pub struct Payload<'p> {
    rest: &'p [u8],
    version: u16,
    expanded_bytes: usize,
    bytes_max: usize,
    reserve: &'p dyn Fn(usize) -> Result<(), kvd_types::Error>,
}

impl<'p> Payload<'p> {
    /// Checks the version and the checksum. The payload's compressed strings may expand to `bytes_max` in total, and `reserve`
    /// is called before each allocation whose size depends on the data.
    pub fn open(
        payload: &'p [u8],
        bytes_max: usize,
        reserve: &'p dyn Fn(usize) -> Result<(), kvd_types::Error>,
    ) -> Result<Payload<'p>> {
        match split_payload(payload) {
            Some((rest, version @ (..=REDIS_VERSION_MAX | VALKEY_VERSION))) => {
                Ok(Payload { rest, version, expanded_bytes: 0, bytes_max, reserve })
            }
            _ => Err(Error::Footer),
        }
    }

    pub fn is_valkey(&self) -> bool {
        is_valkey_version(self.version)
    }

    /// Returns whether all data has been read.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    fn take(&mut self, length: u64) -> Result<&'p [u8]> {
        let bytes = usize::try_from(length).ok().and_then(|length| self.rest.split_off(..length));
        bytes.ok_or_else(|| damaged("unexpected end of the payload"))
    }
}

impl Input for Payload<'_> {
    fn bytes(&mut self, length: u64) -> Result<Vec<u8>> {
        let bytes = self.take(length)?;
        self.reserve(bytes.len())?;
        Ok(bytes.to_vec())
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        Ok(self.take(N as u64)?.try_into().expect("the slice has the requested length"))
    }

    fn reserve(&mut self, bytes: usize) -> Result<()> {
        Ok((self.reserve)(bytes)?)
    }

    fn expand(&mut self, bytes: usize) -> Result<()> {
        self.expanded_bytes += bytes;
        if self.expanded_bytes > self.bytes_max {
            return Err(Error::TooLarge { bytes_max: self.bytes_max });
        }
        self.reserve(bytes)
    }
}

/// Returns the payload of FUNCTION DUMP for libraries with this source code.
pub fn dump_libraries<'a>(sources: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut data = Vec::new();
    for source in sources {
        data.push(LIBRARY);
        put_text(&mut data, source);
    }
    seal_payload(data, LIBRARY_VERSION)
}

/// Returns the source code of the libraries in a payload of FUNCTION DUMP. Fails if they need more than `bytes_max`.
pub fn read_libraries(payload: &[u8], bytes_max: usize) -> Result<Vec<Vec<u8>>, Error> {
    let mut input = Payload::open(payload, bytes_max, &|_| Ok(()))?;
    let mut sources = Vec::new();
    let mut total_bytes = 0;

    while !input.is_empty() {
        if input.byte()? != LIBRARY {
            return Err(damaged("given type is not a function"));
        }
        let source = input.text()?;

        // No valid library is this short. The minimum bounds the memory for a payload with millions of empty strings.
        total_bytes += source.len().max(size_of::<Vec<u8>>());
        if total_bytes > bytes_max {
            return Err(Error::TooLarge { bytes_max });
        }
        sources.push(source);
    }
    Ok(sources)
}
