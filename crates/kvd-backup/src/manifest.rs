//! The manifest, which describes a complete backup and has the checksums of its parts.

use aws_lc_rs::digest::{SHA256, digest};
use kvd_rest::functions::Libraries;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{Error, Id};

/// The manifest's file name.
pub(crate) const MANIFEST: &str = "manifest.json";

/// The size of each part except the last, before compression. The server aborts an export if the client pauses for 30 s, so a
/// part must be small enough to upload in that time.
pub(crate) const PART_BYTES: usize = 4 << 20;

const VERSION: u32 = 1;

/// The version of a backup that has function libraries. An older kvcli refuses it, instead of restoring only the keys.
const VERSION_WITH_LIBRARIES: u32 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub id: Id,
    pub origin: Origin,
    /// The number of keys in all databases.
    pub keys: u64,
    pub parts: Vec<Part>,
}

/// The state of the store from which a backup was taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The store's epoch, which distinguishes it from a store that was created in its place.
    pub store: String,
    /// The revision of the export. With partitions, it is the highest of their revisions.
    pub revision: u64,
    /// The tokens in the format of tokens.toml, which has only the hashes of their secrets. `None` if they were omitted, or if
    /// the store has none.
    pub tokens: Option<String>,
    #[serde(default, skip_serializing_if = "Libraries::is_empty")]
    pub libraries: Libraries,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The size of the file.
    pub bytes: u64,
    /// The checksum of the file.
    pub sha256: String,
}

/// The manifest's file, whose checksum covers the exact text of `backup`.
#[derive(Serialize, Deserialize)]
struct File<'a> {
    kvd_backup: u32,
    sha256: &'a str,
    #[serde(borrow)]
    backup: &'a RawValue,
}

#[derive(Deserialize)]
struct Version {
    kvd_backup: u32,
}

impl Manifest {
    /// Returns the total size of the parts' files.
    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let backup = serde_json::value::to_raw_value(self).expect("a manifest has only strings and numbers");
        let version = if self.origin.libraries.is_empty() { VERSION } else { VERSION_WITH_LIBRARIES };
        let file = File { kvd_backup: version, sha256: &sha256(backup.get().as_bytes()), backup: &backup };
        serde_json::to_vec(&file).expect("a manifest has only strings and numbers")
    }

    /// Decodes the manifest that was found under the name `id`.
    pub(crate) fn decode(id: &Id, bytes: &[u8]) -> Result<Manifest, Error> {
        // The parser's own message could quote a token's hash.
        let invalid = |error: serde_json::Error| {
            Error::damaged(id, format!("{MANIFEST} is invalid at line {}, column {}", error.line(), error.column()))
        };

        match serde_json::from_slice::<Version>(bytes).map_err(invalid)?.kvd_backup {
            VERSION | VERSION_WITH_LIBRARIES => {}
            0 => return Err(Error::damaged(id, format!("{MANIFEST} has an invalid format version"))),
            version => return Err(Error::NewerFormat { id: id.clone(), version }),
        }

        let file: File<'_> = serde_json::from_slice(bytes).map_err(invalid)?;
        if sha256(file.backup.get().as_bytes()) != file.sha256 {
            return Err(Error::damaged(id, format!("{MANIFEST} does not match its checksum")));
        }

        let manifest: Manifest = serde_json::from_str(file.backup.get()).map_err(invalid)?;
        if manifest.id != *id {
            return Err(Error::damaged(id, format!("it was renamed; its original name is {}", manifest.id)));
        }
        Ok(manifest)
    }
}

pub(crate) fn part_name(number: usize) -> String {
    format!("{number:06}.zst")
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let libraries = Libraries::from_iter([b"#!lua name=a\n\xff".to_vec()]);
        let origin = Origin { store: "0badcafe".into(), revision: 7, tokens: Some("[token.ops]\n".into()), libraries };
        let parts = vec![Part { bytes: 3, sha256: sha256(b"abc") }];
        let manifest = Manifest { id: Id::new(SystemTime::UNIX_EPOCH), origin, keys: 2, parts };
        let file = manifest.encode();

        assert_eq!(Manifest::decode(&manifest.id, &file).unwrap(), manifest);
        for bit in 0..8 * file.len() {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(Manifest::decode(&manifest.id, &damaged).is_err(), "bit {bit}");
            assert!(Manifest::decode(&manifest.id, &file[..bit / 8]).is_err(), "{} bytes", bit / 8);
        }
    }
}
