//! The encoding of snapshots with history: each key with its older versions, and metadata about the revisions. See
//! "Snapshots with history" in `docs/internals/format.md`.

use bytes::{Buf, BufMut, Bytes};
use kvd_types::{ContentType, Database, Key, Reason, Revision};

use super::Entry;
use crate::batch::take;
use crate::gather::GatherBuffer;
use crate::report::Jump;

const PUT: u8 = 1;
const GONE: u8 = 2;

/// The size limit of one key's versions, which must fit in a record with a 32-bit length. Older versions are omitted,
/// and the history is marked as truncated.
const HISTORY_BYTES_MAX: usize = 1 << 30;

/// The flag bit of a key whose older versions were dropped.
const IS_CUT: u8 = 1;

/// The flag bits of a version that has an expiry time or a timestamp.
const HAS_EXPIRY: u8 = 1;
const HAS_TIME: u8 = 2;

/// A key with its retained versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History<'a> {
    pub key: Key<'a>,
    /// At least one version, newest first. The newest may be a deletion.
    pub versions: Vec<Version>,
    /// Whether older versions existed and were dropped.
    pub is_cut: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The revision of the commit that wrote this version.
    pub revision: Revision,
    /// The commit's wall-clock time in ms since the Unix epoch, if it was recorded.
    pub time_ms: Option<u64>,
    pub content: Content,
}

/// The state of a key in one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    Put {
        value: Bytes,
        content_type: Option<ContentType>,
        /// The expiry time in ms since the Unix epoch, if any.
        expires_at_ms: Option<u64>,
    },
    /// The key was deleted for this reason.
    Deleted(Reason),
}

/// The revision metadata of a snapshot with history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryMetadata {
    /// The revision at which the history starts. A key's earlier state is unknown unless it has a version at or before
    /// this revision.
    pub begins: Revision,
    pub jumps: Vec<Jump>,
}

impl History<'static> {
    /// Converts the newest version to an entry, or returns `None` if it is a deletion.
    pub(super) fn into_entry(self) -> Option<Entry<'static>> {
        let Version { revision, content, .. } = self.versions.into_iter().next()?;
        match content {
            Content::Put { value, content_type, expires_at_ms } => {
                Some(Entry { key: self.key, value, content_type, expires_at_ms, revision })
            }
            Content::Deleted(_) => None,
        }
    }
}

impl History<'_> {
    pub(super) fn encode(&self, to: &mut GatherBuffer) {
        self.encode_up_to(HISTORY_BYTES_MAX, to);
    }

    /// Encodes the newest version, and as many older ones as fit in `bytes_max`.
    fn encode_up_to(&self, bytes_max: usize, buffer: &mut GatherBuffer) {
        let mut bytes = 0;
        let fits = |version: &&Version| {
            let is_newest = bytes == 0;
            bytes += version.bytes_max();
            is_newest || bytes <= bytes_max
        };
        let count = self.versions.iter().take_while(fits).count();
        let is_cut = self.is_cut || count < self.versions.len();

        let to = buffer.tail();
        to.put_slice(&[if is_cut { IS_CUT } else { 0 }, self.key.database().number(), 0, 0]);
        to.put_u32_le(u32::try_from(self.key.len()).expect("a key's length fits in 32 bits"));
        to.put_u32_le(u32::try_from(count).expect("the size limit bounds the number of versions"));
        to.put_slice(self.key.as_bytes());
        for version in &self.versions[..count] {
            version.encode(buffer);
        }
    }

    fn decode(from: &mut &[u8]) -> Result<History<'static>, &'static str> {
        let (is_cut, database) = match *take(from, 4)? {
            [0, database, 0, 0] => (false, database),
            [IS_CUT, database, 0, 0] => (true, database),
            _ => return Err("a history has an unknown flag"),
        };
        let database =
            Database::new(database).ok_or("a history is in a database above 15, which requires a newer kvd")?;

        let mut lengths = take(from, 8)?;
        let key_len = lengths.get_u32_le() as usize;
        let count = lengths.get_u32_le();
        let key = Key::new(take(from, key_len)?.to_vec()).map_err(|_| "a key is too long")?.in_database(database);

        let mut versions: Vec<Version> = Vec::new();
        for _ in 0..count {
            let version = Version::decode(from)?;
            if versions.last().is_some_and(|newer| newer.revision <= version.revision) {
                return Err("the versions of a key are out of order");
            }
            versions.push(version);
        }

        if versions.is_empty() { Err("a history has no version") } else { Ok(History { key, versions, is_cut }) }
    }
}

impl Version {
    /// Returns an upper bound on the encoded size.
    fn bytes_max(&self) -> usize {
        const HEAD: usize = 32;
        match &self.content {
            Content::Put { value, content_type, .. } => {
                HEAD + content_type.as_ref().map_or(0, |text| text.as_bytes().len()) + value.len()
            }
            Content::Deleted(_) => HEAD,
        }
    }

    fn encode(&self, buffer: &mut GatherBuffer) {
        let to = buffer.tail();
        to.put_u64_le(self.revision.0);
        let time_flag = if self.time_ms.is_some() { HAS_TIME } else { 0 };

        match &self.content {
            Content::Put { value, content_type, expires_at_ms } => {
                let content_type = content_type.as_ref().map_or(&[][..], |content_type| content_type.as_bytes());
                let content_type_len = u8::try_from(content_type.len()).expect("ContentType has at most 255 bytes");
                let expiry_flag = if expires_at_ms.is_some() { HAS_EXPIRY } else { 0 };

                to.put_slice(&[PUT, time_flag | expiry_flag, content_type_len, 0]);
                to.put_u32_le(u32::try_from(value.len()).expect("a value is smaller than the batch size limit"));
                for time_ms in [self.time_ms, *expires_at_ms].into_iter().flatten() {
                    to.put_u64_le(time_ms);
                }
                to.put_slice(content_type);
                buffer.push(value);
            }
            Content::Deleted(reason) => {
                let reason = match reason {
                    Reason::Asked => 0,
                    Reason::Expired => 1,
                    Reason::Evicted => 2,
                };
                to.put_slice(&[GONE, time_flag, reason, 0]);
                if let Some(time_ms) = self.time_ms {
                    to.put_u64_le(time_ms);
                }
            }
        }
    }

    fn decode(from: &mut &[u8]) -> Result<Version, &'static str> {
        let revision = Revision(take(from, 8)?.get_u64_le());
        let [kind, flags, third, 0] = *take(from, 4)? else { return Err("a version has an unknown flag") };

        let optional = |flag: u8, from: &mut &[u8]| -> Result<Option<u64>, &'static str> {
            if flags & flag == 0 { Ok(None) } else { Ok(Some(take(from, 8)?.get_u64_le())) }
        };

        match kind {
            PUT if flags & !(HAS_EXPIRY | HAS_TIME) == 0 => {
                let value_len = take(from, 4)?.get_u32_le() as usize;
                let time_ms = optional(HAS_TIME, from)?;
                let expires_at_ms = optional(HAS_EXPIRY, from)?;
                let content_type = match take(from, usize::from(third))? {
                    [] => None,
                    text => Some(ContentType::new(text).map_err(|_| "a content type is invalid")?),
                };
                // Copy the value so that it does not pin the chunk's buffer.
                let value = Bytes::copy_from_slice(take(from, value_len)?);
                Ok(Version { revision, time_ms, content: Content::Put { value, content_type, expires_at_ms } })
            }
            GONE if flags & !HAS_TIME == 0 => {
                let reason = match third {
                    0 => Reason::Asked,
                    1 => Reason::Expired,
                    2 => Reason::Evicted,
                    _ => return Err("a deletion has an unknown reason"),
                };
                Ok(Version { revision, time_ms: optional(HAS_TIME, from)?, content: Content::Deleted(reason) })
            }
            _ => Err("a version has an unknown type"),
        }
    }
}

impl HistoryMetadata {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(8 + 16 * self.jumps.len());
        bytes.put_u64_le(self.begins.0);
        for Jump { from, to } in &self.jumps {
            bytes.put_u64_le(from.0);
            bytes.put_u64_le(to.0);
        }
        bytes
    }

    /// Decodes a record body with `count` jumps. Fails with a description if it is malformed.
    pub(crate) fn parse(mut from: &[u8], count: u32) -> Result<HistoryMetadata, &'static str> {
        if from.len() as u64 != 8 + 16 * u64::from(count) {
            return Err("the history metadata has the wrong length");
        }
        let begins = Revision(from.get_u64_le());
        let jumps = (0..count).map(|_| Jump { from: Revision(from.get_u64_le()), to: Revision(from.get_u64_le()) });
        Ok(HistoryMetadata { begins, jumps: jumps.collect() })
    }
}

/// Decodes the `count` histories of a chunk. Fails with a description if it is malformed.
pub(crate) fn decode_histories(mut body: &[u8], count: u32) -> Result<Vec<History<'static>>, &'static str> {
    let mut histories = Vec::new();
    while !body.is_empty() {
        histories.push(History::decode(&mut body)?);
    }
    if histories.len() == count as usize { Ok(histories) } else { Err("a chunk's key count does not match its header") }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn version() -> impl Strategy<Value = Version> {
        let content_type = prop::option::of(Just(ContentType::new(b"text/plain").unwrap()));
        let put = (vec(any::<u8>(), 0..300), content_type, any::<Option<u64>>()).prop_map(
            |(value, content_type, expires_at_ms)| Content::Put { value: value.into(), content_type, expires_at_ms },
        );
        let reason = prop_oneof![Just(Reason::Asked), Just(Reason::Expired), Just(Reason::Evicted)];
        let content = prop_oneof![3 => put, 1 => reason.prop_map(Content::Deleted)];
        (any::<Option<u64>>(), content).prop_map(|(time_ms, content)| Version {
            revision: Revision(0),
            time_ms,
            content,
        })
    }

    fn history() -> impl Strategy<Value = History<'static>> {
        (vec(any::<u8>(), 0..40), vec(version(), 1..6), any::<bool>()).prop_map(|(key, mut versions, is_cut)| {
            for (revision, version) in (1..).zip(versions.iter_mut().rev()) {
                version.revision = Revision(revision);
            }
            History { key: Key::new(key).unwrap(), versions, is_cut }
        })
    }

    fn encoded(histories: &[History<'_>]) -> Bytes {
        let mut buffer = GatherBuffer::default();
        for history in histories {
            history.encode(&mut buffer);
        }
        buffer.into_bytes()
    }

    proptest! {
        #[test]
        fn histories_round_trip(histories in vec(history(), 0..4)) {
            let count = histories.len() as u32;
            prop_assert_eq!(decode_histories(&encoded(&histories), count), Ok(histories));
        }

        #[test]
        fn truncated_encoding_is_an_error(history in history(), cut in any::<prop::sample::Index>()) {
            let bytes = encoded(&[history]);
            prop_assert!(decode_histories(&bytes[..1 + cut.index(bytes.len() - 1)], 1).is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..100)) {
            let _ = decode_histories(&bytes, 1);
        }
    }

    #[test]
    fn versions_out_of_order_are_an_error() {
        let version = |revision| Version {
            revision: Revision(revision),
            time_ms: None,
            content: Content::Deleted(Reason::Asked),
        };
        let history = |versions| History { key: Key::empty(), versions, is_cut: false };
        assert!(decode_histories(&encoded(&[history(vec![version(2), version(1)])]), 1).is_ok());
        for wrong in [vec![version(1), version(2)], vec![version(1), version(1)], vec![]] {
            assert!(decode_histories(&encoded(&[history(wrong)]), 1).is_err());
        }
    }

    #[test]
    fn versions_over_the_size_limit_are_dropped() {
        let content = || Content::Put { value: vec![7; 100].into(), content_type: None, expires_at_ms: None };
        let version = |revision| Version { revision: Revision(revision), time_ms: None, content: content() };
        let history = History { key: Key::empty(), versions: vec![version(3), version(2), version(1)], is_cut: false };

        for (bytes_max, kept) in [(0, 1), (264, 2), (1_000, 3)] {
            let mut buffer = GatherBuffer::default();
            history.encode_up_to(bytes_max, &mut buffer);
            let versions = history.versions[..kept].to_vec();
            let expected = History { versions, is_cut: kept < 3, ..history.clone() };
            assert_eq!(decode_histories(&buffer.into_bytes(), 1), Ok(vec![expected]));
        }
    }

    #[test]
    fn history_metadata_round_trips() {
        let jump = |from, to| Jump { from: Revision(from), to: Revision(to) };
        let past = HistoryMetadata { begins: Revision(3), jumps: vec![jump(5, 9), jump(11, 20)] };
        let bytes = past.to_bytes();
        assert_eq!(HistoryMetadata::parse(&bytes, 2), Ok(past));
        assert!(HistoryMetadata::parse(&bytes, 1).is_err() && HistoryMetadata::parse(&bytes[..39], 2).is_err());
    }
}
