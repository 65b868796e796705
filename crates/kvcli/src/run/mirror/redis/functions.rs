//! Reads and compares the function libraries of either kind of store, and loads them into Redis.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvd_client::{Libraries, RedisReply};

use super::address::Role;
use super::compare::Pair;
use super::connection::{Connection, accepted, is_refusal, unexpected};
use super::primaries::Primaries;
use super::store::Store;
use crate::run::mirror::comparison::DifferenceKind;
use crate::run::mirror::{Stopped, libraries};

const LIST: &str = "FUNCTION LIST";

impl Store<'_> {
    /// Returns the libraries, or `None` if the store refuses to list them. Each primary of a cluster has libraries of its own. If
    /// they differ, a source has each name's library from the first primary that has the name. A target has only the libraries
    /// that all its primaries have.
    pub(in crate::run::mirror) async fn libraries(self) -> Result<Option<Libraries>, Stopped> {
        let primaries = match self {
            Store::Kvd(kvd) => return Box::pin(libraries::read(&kvd.client)).await,
            Store::Redis(primaries) => primaries,
        };

        let mut sources = BTreeMap::new();
        for node in &primaries.nodes {
            let reply = Box::pin(node.try_call(&["FUNCTION", "LIST", "WITHCODE"])).await?;
            if is_refusal(&reply) {
                return Ok(None);
            }

            let RedisReply::Array(entries) = accepted(self.role(), LIST, reply)? else { return Err(unexpected(LIST)) };
            for entry in &entries {
                let library = field(entry, "library_name").zip(field(entry, "library_code"));
                let (name, source) = library.ok_or_else(|| unexpected(LIST))?;
                let (first, copies) = sources.entry(name.clone()).or_insert_with(|| (source.to_vec(), 0));
                *copies += usize::from(first[..] == source[..]);
            }
        }

        let counts = |copies: usize| matches!(self.role(), Role::Source) || copies == primaries.nodes.len();
        Ok(Some(sources.into_values().filter(|(_, copies)| counts(*copies)).map(|(source, _)| source).collect()))
    }

    /// Returns a warning if the store may have libraries, but refuses to list them.
    pub(in crate::run::mirror) async fn unlisted_libraries_warning(self) -> Result<Option<String>, Stopped> {
        let has_functions = !matches!(self, Store::Redis(primaries) if primaries.is_older_than_redis_7());
        Ok((has_functions && self.libraries().await?.is_none())
            .then(|| format!("{} refuses {LIST}, so function libraries are neither copied nor compared", self.role())))
    }
}

/// Returns a string in a map, which RESP2 represents as a flat array.
fn field<'a>(map: &'a RedisReply, name: &str) -> Option<&'a Bytes> {
    let RedisReply::Array(items) = map else { return None };
    items.as_chunks().0.iter().find_map(|pair| match pair {
        [RedisReply::Bytes(found), RedisReply::Bytes(value)] if found == name => Some(value),
        _ => None,
    })
}

impl Pair<'_> {
    /// Returns how the target's libraries differ, and the source's libraries. Returns `None` if they are equal or not listed.
    pub(in crate::run::mirror) async fn library_difference(
        self,
    ) -> Result<Option<(DifferenceKind, Libraries)>, Stopped> {
        let listed = self.source.libraries().await?.zip(self.target.libraries().await?);
        Ok(listed.filter(|(expected, found)| expected != found).map(|(expected, found)| {
            let is_subset = found.sources.is_subset(&expected.sources);
            (if is_subset { DifferenceKind::Missing } else { DifferenceKind::Different }, expected)
        }))
    }
}

/// Loads `libraries` into each primary atomically, and deletes all other libraries unless some are only missing.
pub(in crate::run::mirror) async fn repair_libraries(
    target: &Primaries,
    kind: DifferenceKind,
    libraries: &Libraries,
) -> Result<(), Stopped> {
    let payload = kvd_rdb::dump_libraries(libraries.sources.iter().map(Vec::as_slice));
    let policy: &[u8] = if kind == DifferenceKind::Missing { b"REPLACE" } else { b"FLUSH" };
    for node in &target.nodes {
        Connection::open(&node.address).await?.call(&[&b"FUNCTION"[..], b"RESTORE", &payload, policy]).await?;
    }
    Ok(())
}
