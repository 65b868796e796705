//! An immutable set of function libraries, its changes and its stored form.

use std::cmp::Ordering;
use std::collections::HashSet;

use anyhow::{Context as _, ensure};
use kvd_rest::functions::LIBRARIES_BYTES_MAX;
use minicbor::{Decode, Encode};

/// The start of the stored form, whose last byte is the version of the format.
const MAGIC: &[u8; 8] = b"kvdfunc\x01";

/// A library, with the results of running its code.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Library {
    #[n(0)]
    pub name: String,
    #[cbor(n(1), with = "minicbor::bytes")]
    pub source: Vec<u8>,
    /// The SHA-1 of the source.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub digest: [u8; 20],
    /// The functions in the order of their registration.
    #[n(3)]
    pub functions: Vec<Function>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Function {
    #[n(0)]
    pub name: String,
    #[cbor(n(1), with = "minicbor::bytes")]
    pub description: Option<Vec<u8>>,
    #[n(2)]
    pub flags: Vec<String>,
}

/// The treatment of the existing libraries when others are added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LibraryPolicy {
    /// All stay, and a name that is taken is an error.
    Append,
    /// Those with the name of a new library are replaced.
    Replace,
    /// All are removed.
    Flush,
}

#[derive(Debug)]
pub enum LibraryChange {
    Add(Vec<Library>, LibraryPolicy),
    /// Removes the library with this name.
    Delete(Vec<u8>),
}

/// The libraries of a store.
#[derive(Debug, Default)]
pub struct Catalog {
    /// Sorted by name.
    libraries: Vec<Library>,
    /// The index of each function's library and its index there, sorted by the function's name in lower case.
    functions: Vec<(usize, usize)>,
    /// A random number that distinguishes this catalog from an earlier one with the same libraries.
    id: u64,
}

fn compare_ignoring_case(first: &[u8], second: &[u8]) -> Ordering {
    first.iter().map(u8::to_ascii_lowercase).cmp(second.iter().map(u8::to_ascii_lowercase))
}

impl Catalog {
    /// Fails if two libraries or two functions have the same name. The error names the later of them.
    fn new(mut libraries: Vec<Library>) -> Result<Catalog, String> {
        let mut names = HashSet::new();
        if let Some(library) = libraries.iter().find(|library| !names.insert(library.name.clone())) {
            return Err(format!("Library '{}' already exists", library.name));
        }

        names.clear();
        let mut all_functions = libraries.iter().flat_map(|library| &library.functions);
        if let Some(function) = all_functions.find(|function| !names.insert(function.name.to_ascii_lowercase())) {
            return Err(format!("Function {} already exists", function.name));
        }

        libraries.sort_by(|first, second| first.name.cmp(&second.name));
        let mut functions = Vec::new();
        for (position, library) in libraries.iter().enumerate() {
            functions.extend((0..library.functions.len()).map(|index| (position, index)));
        }
        functions
            .sort_by_cached_key(|(library, index)| libraries[*library].functions[*index].name.to_ascii_lowercase());
        Ok(Catalog { libraries, functions, id: fastrand::u64(..) })
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn libraries(&self) -> &[Library] {
        &self.libraries
    }

    pub fn function_count(&self) -> usize {
        self.functions.len()
    }

    /// Returns the library that has the function with this name in any case, and the function's index there.
    pub fn find(&self, name: &[u8]) -> Option<(&Library, usize)> {
        let found = self.functions.binary_search_by(|(library, index)| {
            compare_ignoring_case(self.libraries[*library].functions[*index].name.as_bytes(), name)
        });
        let (library, index) = self.functions[found.ok()?];
        Some((&self.libraries[library], index))
    }

    /// Returns the catalog after a change, or `None` if nothing changes.
    pub(crate) fn apply(&self, change: &LibraryChange) -> Result<Option<Catalog>, String> {
        let mut libraries = self.libraries.clone();
        match change {
            LibraryChange::Add(added, policy) => {
                libraries.retain(|library| match policy {
                    LibraryPolicy::Append => true,
                    LibraryPolicy::Replace => added.iter().all(|new| new.name != library.name),
                    LibraryPolicy::Flush => false,
                });
                libraries.extend_from_slice(added);
            }
            LibraryChange::Delete(name) => {
                let position = libraries.iter().position(|library| library.name.as_bytes() == name);
                libraries.remove(position.ok_or("Library not found")?);
            }
        }

        let next = Catalog::new(libraries)?;
        let bytes = next.encode().len();
        if bytes > LIBRARIES_BYTES_MAX {
            return Err(format!(
                "all libraries together can have at most {LIBRARIES_BYTES_MAX} bytes, but they would have {bytes}; remove \
                 unused ones with FUNCTION DELETE, and pass data as arguments"
            ));
        }
        Ok((next.libraries != self.libraries).then_some(next))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut stored = MAGIC.to_vec();
        minicbor::encode(&self.libraries, &mut stored).expect("encoding into a Vec cannot fail");
        stored.extend(crc32c::crc32c(&stored).to_le_bytes());
        stored
    }

    pub(super) fn decode(stored: &[u8]) -> anyhow::Result<Catalog> {
        let (checked, checksum) = stored.split_last_chunk().context("the data is truncated")?;
        ensure!(crc32c::crc32c(checked) == u32::from_le_bytes(*checksum), "the data does not match its checksum");

        let encoded = checked.strip_prefix(MAGIC).context("the format needs a newer kvd")?;
        Catalog::new(minicbor::decode(encoded)?).map_err(anyhow::Error::msg)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let function =
            Function { name: "Count".into(), description: Some(vec![0xff]), flags: vec!["no-writes".into()] };
        let library = Library { name: "l".into(), source: b"code".into(), digest: [7; 20], functions: vec![function] };
        let change = LibraryChange::Add(vec![library.clone()], LibraryPolicy::Append);
        let stored = Catalog::default().apply(&change).unwrap().unwrap().encode();

        assert_eq!(Catalog::decode(&stored).unwrap().find(b"cOUNT"), Some((&library, 0)));
        for bit in 0..8 * stored.len() {
            let mut damaged = stored.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(Catalog::decode(&damaged).is_err(), "bit {bit}");
            assert!(Catalog::decode(&stored[..bit / 8]).is_err(), "{} bytes", bit / 8);
        }
    }
}
