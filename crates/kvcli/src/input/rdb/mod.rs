//! Reads Redis and Valkey snapshots (RDB files) in one pass. Strings and collections are imported. Types that kvd does not
//! support are parsed only far enough to skip them, and are counted. A mirror also reads single values, as DUMP returns them.

mod file;
mod lines;

use std::ops::RangeInclusive;
use std::{io, iter};

use kvd_client::{Bytes, Key, Set};
use kvd_rdb::{Encoding, Input as _, damaged, is_valkey_version, split_payload};
use kvd_rest::collections::Line;
use kvd_types::{Database, Ttl};

use self::file::FileInput;
use self::lines::Collection;
use super::item::{Record, Records, Text, bad};
use super::omitted::{Partial, SkippedCounts};
use crate::escape::escape;
use crate::exit::Failure;

/// The hint that explains how to export a Redis server's data in a format that kvcli can import.
pub(crate) const TAKE_REDIS_SNAPSHOT: &str =
    "take a snapshot of the running Redis server with `redis-cli --rdb dump.rdb`, then run `kvcli import dump.rdb`";

/// Returns whether `head` is the start of an RDB file.
pub(super) fn is_rdb(head: &[u8]) -> bool {
    // In an RDB file, the 9-byte header is followed by a non-ASCII opcode. Checking that byte rules out text files
    // whose first key is, for example, REDIS001_HOST.
    [b"REDIS00".as_slice(), b"VALKEY0"].iter().any(|magic| head.starts_with(magic))
        && head.get(9).is_none_or(|byte| !byte.is_ascii())
}

/// Returns the keys of a Redis snapshot, and counts skipped entries in `left_out`. If `database` is given,
/// returns only the keys of that database, and does not tag them with its number.
pub(super) fn records(
    file: String,
    text: Text,
    database: Option<u64>,
    left_out: SkippedCounts,
    partial: Partial,
) -> Records {
    Snapshot { wanted: database, left_out, partial, ..Snapshot::new(file, text) }.into_records()
}

/// Returns the keys of the snapshot that a mirror receives. A key that kvd cannot store is an error.
pub(crate) fn replicated_records(text: Text) -> Records {
    Snapshot { may_skip_keys: false, ..Snapshot::new("the source's snapshot".to_owned(), text) }.into_records()
}

/// Returns the records of a DUMP payload.
pub(crate) fn dumped_records(database: u8, key: Vec<u8>, payload: Bytes, ttl: Ttl) -> Records {
    let file = format!("the source's DUMP of `{}`", escape(&key));
    let Some((value, version)) = split_payload(&payload) else {
        return Box::new(iter::once(Err(bad(&file, "checksum mismatch: the value is damaged"))));
    };

    let mut snapshot = Snapshot {
        version: version.into(),
        is_valkey: is_valkey_version(version),
        current: database.into(),
        may_skip_keys: false,
        ..Snapshot::new(file, Box::new(io::Cursor::new(payload.slice_ref(value))))
    };

    let mut unread_key = Some(key);
    until_error(move || {
        let mut read = || {
            if let Some(key) = unread_key.take() {
                let kind = snapshot.input.byte()?;
                if let Some(set) = snapshot.read_value(kind, key, ttl)? {
                    return Ok(Some(Record::String(set)));
                }
            }
            Ok(snapshot.next_line()?.map(Record::Line))
        };
        read().map_err(|stop| snapshot.failure(stop))
    })
}

/// Calls `next` until it returns `None` or an error.
fn until_error(mut next: impl FnMut() -> Result<Option<Record>, Failure> + Send + 'static) -> Records {
    let mut has_ended = false;
    Box::new(iter::from_fn(move || {
        if has_ended {
            return None;
        }
        let record = next().transpose();
        has_ended = !matches!(record, Some(Ok(_)));
        record
    }))
}

/// The opcodes of records that are not key-value pairs.
mod opcode {
    /// The lowest byte value that is treated as an opcode. Value types count up from 0 and opcodes count down from 255,
    /// so this threshold distinguishes an unknown opcode from an unknown value type.
    pub(super) const LOWEST: u8 = 224;
    pub(super) const HASH_TEMPLATES: u8 = 242;
    /// The opcode for key metadata in Redis. Valkey uses the same number for slot migrations instead.
    pub(super) const KEY_METADATA: u8 = 243;
    pub(super) const SLOT: u8 = 244;
    pub(super) const FUNCTIONS: u8 = 245;
    pub(super) const OF_MODULE: u8 = 247;
    pub(super) const IDLE_TIME: u8 = 248;
    pub(super) const FREQUENCY: u8 = 249;
    pub(super) const FIELD: u8 = 250;
    pub(super) const SIZES: u8 = 251;
    pub(super) const EXPIRES_MS: u8 = 252;
    pub(super) const EXPIRES_S: u8 = 253;
    pub(super) const DATABASE: u8 = 254;
    pub(super) const END: u8 = 255;
}

const HASH_TEMPLATE_TYPES: RangeInclusive<u8> = 29..=32;

/// Why reading stopped before the end of the snapshot.
enum Stop {
    Damaged(kvd_rdb::Error),
    /// The file is intact, but partial or in a newer format.
    Rejected(Failure),
}

impl From<kvd_rdb::Error> for Stop {
    fn from(error: kvd_rdb::Error) -> Stop {
        Stop::Damaged(error)
    }
}

struct Snapshot {
    file: String,
    input: FileInput,
    version: u32,
    /// Whether the snapshot is the start of an append-only file, so that commands may follow it.
    is_aof: bool,
    partial: Partial,
    is_valkey: bool,
    /// The database of the keys that follow.
    current: u64,
    /// The database to import, or `None` for all databases.
    wanted: Option<u64>,
    left_out: SkippedCounts,
    /// Whether a key that kvd cannot store is counted in `left_out`, instead of being an error.
    may_skip_keys: bool,
    /// The collection whose lines are being read.
    collection: Option<Collection>,
}

impl Snapshot {
    fn new(file: String, text: Text) -> Snapshot {
        Snapshot {
            file,
            input: FileInput::new(text),
            version: 0,
            is_aof: false,
            partial: Partial::default(),
            is_valkey: false,
            current: 0,
            wanted: None,
            left_out: SkippedCounts::default(),
            may_skip_keys: true,
            collection: None,
        }
    }

    fn into_records(mut self) -> Records {
        until_error(move || self.next().map_err(|stop| self.failure(stop)))
    }

    fn failure(&self, stop: Stop) -> Failure {
        match stop {
            Stop::Damaged(error) => bad(&format!("{}, byte {}", self.file, self.input.position), error),
            Stop::Rejected(failure) => failure,
        }
    }

    /// Returns the next line of the current collection, or `None` if no collection is being read.
    fn next_line(&mut self) -> kvd_rdb::Result<Option<Line>> {
        let Some(collection) = &mut self.collection else { return Ok(None) };
        let line = collection.next_line(&mut self.input)?;
        if line.is_none() {
            self.collection = None;
        }
        Ok(line)
    }

    /// Returns the next record, or `None` at the end of the snapshot.
    fn next(&mut self) -> Result<Option<Record>, Stop> {
        if self.input.position == 0 {
            let header = self.input.array::<9>()?;
            self.is_valkey = header.starts_with(b"V");
            let version = std::str::from_utf8(&header[6..]).ok().and_then(|digits| digits.parse().ok());
            self.version = version.ok_or_else(|| damaged("expected a version number in the header"))?;
        }

        let mut expires_at_ms = None;
        loop {
            if let Some(line) = self.next_line()? {
                return Ok(Some(Record::Line(line)));
            }

            match self.input.byte()? {
                opcode::END => {
                    // Version 5 added the checksum.
                    if self.version >= 5 {
                        self.input.check_sum()?;
                    }
                    if !self.is_aof {
                        self.input.check_end()?;
                    }
                    return Ok(None);
                }
                opcode::DATABASE => self.current = self.input.number()?,
                opcode::EXPIRES_S => expires_at_ms = Some(u64::from(u32::from_le_bytes(self.input.array()?)) * 1000),
                opcode::EXPIRES_MS => expires_at_ms = Some(u64::from_le_bytes(self.input.array()?)),
                opcode::SIZES => self.skip(&[Part::Number, Part::Number])?,
                opcode::SLOT => {
                    self.report_cluster_node()?;
                    self.skip(&[Part::Number; 3])?;
                }
                opcode::KEY_METADATA if !self.is_valkey => self.skip_each(&[Part::Bytes(4), Part::OfModule])?,
                opcode::HASH_TEMPLATES if !self.is_valkey => return Err(self.hash_templates()),
                opcode::FIELD => self.read_field()?,
                opcode::IDLE_TIME => self.skip(&[Part::Number])?,
                opcode::FREQUENCY => self.skip(&[Part::Bytes(1)])?,
                opcode::FUNCTIONS => self.left_out.add_library(self.input.text()?),
                opcode::OF_MODULE => self.skip(&[Part::Number, Part::OfModule])?,
                unknown @ opcode::LOWEST.. => {
                    let reason = format!("found a record of unknown type {unknown} (RDB version {})", self.version);
                    let hint =
                        "the file is damaged or needs a newer kvcli; `redis-check-rdb` shows whether it is damaged";
                    return Err(Stop::Rejected(bad(&self.file, reason).hint(hint)));
                }
                kind => {
                    let name = self.input.text()?;
                    if let Some(set) = self.read_value(kind, name, expires_at_ms.take().map_or(Ttl::None, Ttl::At))? {
                        return Ok(Some(Record::String(set)));
                    }
                }
            }
        }
    }

    /// Reads the value of the key `name`, which has this RDB type. Returns a string, starts reading a collection, or skips the
    /// value.
    fn read_value(&mut self, kind: u8, name: Vec<u8>, ttl: Ttl) -> Result<Option<Set<'static>>, Stop> {
        if HASH_TEMPLATE_TYPES.contains(&kind) && !self.is_valkey {
            return Err(self.hash_templates());
        }

        let encoding = Encoding::of(kind, self.is_valkey);
        if kind != 0 && encoding.is_none() {
            if !self.may_skip_keys {
                return Err(self.unsupported_type(kind, &name));
            }
            let skipped = self.skip_value(kind)?.ok_or_else(|| self.unknown_type(kind, &name))?;
            self.left_out.add(skipped.to_owned());
            return Ok(None);
        }

        let database = match self.wanted {
            Some(wanted) => (self.current == wanted).then_some(Database::ZERO),
            None => u8::try_from(self.current).ok().and_then(Database::new),
        };
        if database.is_none() && !self.may_skip_keys {
            let reason =
                format!("the key `{}` is in database {}, but kvd has only 0 to 15", escape(&name), self.current);
            let advice = "move the keys of that database with MOVE or SWAPDB, and start the mirror again";
            return Err(Stop::Rejected(bad(&self.file, reason).hint(advice)));
        }

        let key = database.map(|database| super::key(name).map(|key| key.in_database(database))).transpose();
        let key = key.map_err(|failure| Stop::Rejected(failure.at(&self.file)))?;
        if key.is_none() {
            let name = encoding.map_or("string", |encoding| encoding.kind.name());
            self.left_out.add(format!("{name} in database {}", self.current));
        }

        match (key, encoding) {
            (Some(key), None) => return Ok(Some(Set { ttl, ..Set::new(key, self.input.text()?) })),
            (Some(key), Some(encoding)) => {
                self.collection = Some(Collection::begin(&mut self.input, encoding, key, ttl)?)
            }
            (None, None) => self.skip(&[Part::Text])?,
            (None, Some(encoding)) => {
                let mut skipped = Collection::begin(&mut self.input, encoding, Key::empty(), ttl)?;
                while skipped.next_line(&mut self.input)?.is_some() {}
            }
        }
        Ok(None)
    }

    /// Reads an auxiliary metadata field, and reports the snapshot as partial if the field shows that it comes from an
    /// append-only file or a Redis Cluster node. Those fields precede the first key.
    fn read_field(&mut self) -> Result<(), Stop> {
        let name = self.input.text()?;
        let value = self.input.text()?;
        match &name[..] {
            b"aof-base" | b"aof-preamble" if value != b"0" => {
                self.is_aof = true;
                let missing = "this is the base of a Redis append-only file (AOF), so it is missing every write since the \
                     last rewrite";
                self.partial.report(&self.file, missing, TAKE_REDIS_SNAPSHOT).map_err(Stop::Rejected)
            }
            b"slot-info" | b"cluster-asm-task" => self.report_cluster_node(),
            _ => Ok(()),
        }
    }

    fn report_cluster_node(&self) -> Result<(), Stop> {
        let missing = "this is the snapshot of one Redis Cluster node, so it does not contain the keys of other \
             shards";
        let advice = "to get all keys, import a snapshot of every primary that `redis-cli CLUSTER NODES` lists";
        self.partial.report(&self.file, missing, advice).map_err(Stop::Rejected)
    }

    /// Builds the error for a value of an unknown type. RDB values have no length prefix, so the value cannot be
    /// skipped and the rest of the file cannot be read.
    fn unknown_type(&self, kind: u8, key: &[u8]) -> Stop {
        let reason = format!(
            "the key `{}` in database {} has the unknown type {kind} (RDB version {}), so the keys after it cannot be read",
            escape(key),
            self.current,
            self.version
        );
        Stop::Rejected(bad(&self.file, reason).hint(
            "load a copy of the file into a temporary Redis server and delete this key and all other keys of the \
             same type. Then run SAVE and import the new snapshot",
        ))
    }

    fn hash_templates(&self) -> Stop {
        let advice = "start `kvcli mirror run`, which reads such hashes from a running server with ordinary commands; Redis \
            creates no templates if hash-min-template-entries and hash-rdb-load-min-template-entries are 0, and no client \
            uses HIMPORT";
        Stop::Rejected(
            bad(&self.file, "found the hash templates of Redis 8.10, which kvcli cannot decode").hint(advice),
        )
    }

    /// Builds the error with which a mirror stops at a value that kvd cannot store.
    fn unsupported_type(&self, kind: u8, key: &[u8]) -> Stop {
        let description = match kind {
            7 => "a module value".to_owned(),
            28 if !self.is_valkey => "an array".to_owned(),
            _ => format!("a value of the unknown type {kind} (RDB version {})", self.version),
        };
        let reason =
            format!("the key `{}` in database {} has {description}, which kvd cannot store", escape(key), self.current);
        let advice = "delete the keys of this type from the source, and start the mirror again";
        Stop::Rejected(bad(&self.file, reason).hint(advice))
    }

    /// Skips a value that kvd cannot store. Returns the name of its type, or `None` if the type is unknown.
    fn skip_value(&mut self, kind: u8) -> kvd_rdb::Result<Option<&'static str>> {
        match kind {
            7 => self.skip(&[Part::Number, Part::OfModule]).map(|()| Some("module value")),
            28 if !self.is_valkey => self.skip_array().map(|()| Some("array")),
            _ => Ok(None),
        }
    }

    fn skip_array(&mut self) -> kvd_rdb::Result<()> {
        let elements = self.input.number()?;
        let has_insert_position = self.input.number()? != 0;
        self.skip(if has_insert_position { &[Part::Number] } else { &[] })?;
        for _element in 0..elements {
            let _index = self.input.number()?;
            let tag = self.input.number()?;
            self.skip(&[match tag {
                0 | 3 => Part::Text,
                // An integer or a double.
                1 | 2 => Part::Bytes(8),
                _ => return Err(damaged(format!("found an array element of unknown type {tag}"))),
            }])?;
        }
        Ok(())
    }

    /// Reads a count, then skips that many repetitions of `parts`.
    fn skip_each(&mut self, parts: &[Part]) -> kvd_rdb::Result<()> {
        (0..self.input.number()?).try_for_each(|_| self.skip(parts))
    }

    fn skip(&mut self, parts: &[Part]) -> kvd_rdb::Result<()> {
        for part in parts {
            match part {
                Part::Number => drop(self.input.number()?),
                Part::Text => drop(self.input.text()?),
                Part::Bytes(length) => drop(self.input.bytes(*length)?),
                Part::OfModule => loop {
                    match self.input.number()? {
                        0 => break,
                        1 | 2 => drop(self.input.number()?),
                        3 => drop(self.input.bytes(4)?),
                        4 => drop(self.input.bytes(8)?),
                        5 => drop(self.input.text()?),
                        _ => return Err(damaged("unknown opcode in a module value")),
                    }
                },
            }
        }
        Ok(())
    }
}

/// An element of an encoded value.
#[derive(Clone, Copy)]
enum Part {
    Number,
    Text,
    Bytes(u64),
    /// Module data: a sequence of tagged fields.
    OfModule,
}

#[cfg(test)]
mod tests {
    use kvd_client::Format;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::*;

    const SAMPLE: &[u8] = include_bytes!("../../../tests/samples/redis-7.0.rdb");
    const PIPED: &[u8] = include_bytes!("../../../tests/samples/redis-8.8-piped.rdb");

    /// Snapshots with every encoding that today's servers write. They are not compressed, so that damage reaches the decoders.
    const COLLECTIONS: [&[u8]; 4] = [
        include_bytes!("../../../tests/samples/collections-redis-7.0.rdb"),
        include_bytes!("../../../tests/samples/collections-redis-7.4.rdb"),
        include_bytes!("../../../tests/samples/collections-redis-8.8.rdb"),
        include_bytes!("../../../tests/samples/collections-valkey-9.1.rdb"),
    ];

    type Pairs = Vec<(Vec<u8>, Vec<u8>, Ttl)>;

    /// Returns the string keys and a summary of the skipped entries, or the error message.
    fn read(bytes: &[u8], database: Option<u64>) -> Result<(Pairs, String), String> {
        let left_out = SkippedCounts::default();
        let records = records(
            "f".into(),
            Box::new(io::Cursor::new(bytes.to_vec())),
            database,
            left_out.clone(),
            Partial::default(),
        );
        let pair = |record| match record {
            Record::String(set) => Some((set.key.as_bytes().to_vec(), set.value.to_vec(), set.ttl)),
            // Encode the line, so that the random tests also cover the encoder.
            Record::Line(line) => {
                assert!(line.encode(Format::Json).ends_with(b"]}"));
                None
            }
        };
        let pairs: Result<Pairs, Failure> = records.filter_map(|record| record.map(pair).transpose()).collect();
        pairs.map(|pairs| (pairs, left_out.to_string())).map_err(|failure| failure.error.unwrap().to_string())
    }

    #[test]
    fn reads_a_redis_snapshot() {
        let (mut pairs, left_out) = read(SAMPLE, Some(0)).unwrap();
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
        let pair = |key: &[u8], value: &[u8]| (key.to_vec(), value.to_vec(), Ttl::None);
        let expected = [
            pair(b"", b"empty"),
            pair(b"bytes\0\xff", b"\0\x01\xfe"),
            pair(b"greeting", b"hello"),
            pair(b"grown", b"x"),
            pair(b"large", b"2000000000"),
            pair(b"larger", b"9000000000"),
            pair(b"middle", b"-30000"),
            // Redis saves expired keys that it has not removed yet. The kvd server drops them on import.
            (b"over".to_vec(), b"gone".to_vec(), Ttl::At(1000)),
            pair(b"packed", "abcabcabd".repeat(10).as_bytes()),
            (b"session".to_vec(), b"abc".to_vec(), Ttl::At(4_102_444_800_000)),
            pair(b"small", b"12"),
        ];
        assert_eq!(pairs, expected);
        assert_eq!(left_out, "1 function library, 1 string in database 3");

        let (pairs, left_out) = read(SAMPLE, Some(3)).unwrap();
        assert_eq!(pairs, [pair(b"elsewhere", b"1")]);
        let counts = "2 hash, 2 list, 2 set, 1 stream, 11 string, 2 zset,".replace(',', " in database 0,");
        assert_eq!(format!("{left_out},"), format!("1 function library, {counts}"));
    }

    #[test]
    fn out_of_range_database_is_skipped_unless_selected() {
        let file = b"REDIS0010\xfe\x10\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0";
        assert_eq!(read(file, None).unwrap(), (vec![], "1 string in database 16".to_owned()));
        assert_eq!(read(file, Some(16)).unwrap().0.len(), 1);
    }

    #[test]
    fn the_checksum_is_required_from_version_5() {
        assert_eq!(read(b"REDIS0004\xfe\x00\x00\x01k\x01v\xff", None).unwrap().0.len(), 1);
        assert!(read(b"REDIS0005\xfe\x00\x00\x01k\x01v\xff", None).is_err());
    }

    #[test]
    fn only_a_replication_mark_may_follow_the_checksum() {
        assert!(read(PIPED, None).is_ok() && read(&PIPED[..PIPED.len() - 40], None).is_ok());
        assert!(read(&PIPED[..PIPED.len() - 1], None).is_err());
        assert!(read(&[PIPED, SAMPLE].concat(), None).is_err());
    }

    /// Appends a version and a valid checksum to a type and a value, and decodes the result.
    fn read_dumped(value: &[u8], damage: u8) -> Result<Vec<Record>, String> {
        let mut payload = kvd_rdb::seal_payload(value.to_vec(), 12);
        payload[0] ^= damage;

        let records = dumped_records(3, b"k".to_vec(), payload.into(), Ttl::None);
        records.collect::<Result<_, _>>().map_err(|failure| failure.error.unwrap().to_string())
    }

    #[test]
    fn dump_payloads_are_checked() {
        assert!(matches!(&read_dumped(b"\0\x01v", 0).unwrap()[..], [Record::String(set)] if set.value == "v"));
        assert!(read_dumped(b"\0\x01v", 1).unwrap_err().contains("checksum mismatch"));
        assert!(read_dumped(b"\x63\x01v", 0).unwrap_err().contains("database 3 has a value of the unknown type 99"));
    }

    #[test]
    fn hash_templates_name_the_setting_that_avoids_them() {
        for record in [opcode::HASH_TEMPLATES, 30, 32] {
            let file = [&b"REDIS0015\xfe\x00"[..], &[record], b"\x01k"].concat();
            let failure = replicated_records(Box::new(io::Cursor::new(file))).find_map(Result::err).unwrap();
            assert!(failure.hint.unwrap().contains("hash-min-template-entries"));
        }
    }

    proptest! {
        #[test]
        fn corrupt_dump_payloads_never_panic(kind in 0..30_u8, value in vec(any::<u8>(), 0..60)) {
            let error = read_dumped(&[&[kind], &value[..]].concat(), 0).err();
            prop_assert!(error.is_none_or(|error| error.starts_with("the source's DUMP of `k`")));
        }

        #[test]
        fn damage_to_streams_and_arrays_is_found(at in 9..PIPED.len() - 40, with in 1..=255_u8) {
            let mut bytes = PIPED.to_vec();
            bytes[at] ^= with;
            prop_assert!(read(&bytes, None).is_err());
        }

        #[test]
        fn any_damage_is_found(at in any::<Index>(), with in 1..=255_u8) {
            let at = at.index(SAMPLE.len());
            let mut bytes = SAMPLE.to_vec();
            bytes[at] ^= with;
            // A file with a damaged magic number is not detected as a snapshot.
            prop_assert!(at < 7 || read(&bytes, None).is_err());
            prop_assert!(read(&SAMPLE[..at], None).is_err(), "truncation is detected");
        }

        #[test]
        fn corrupt_files_never_panic(
            sample in select([&COLLECTIONS[..], &[SAMPLE]].concat()),
            changes in vec((any::<Index>(), any::<u8>()), 1..6),
            tail in vec(any::<u8>(), 0..40),
        ) {
            // Disable the checksum, so that only the parser can detect the corruption.
            let mut bytes = sample[..sample.len() - 8].to_vec();
            let length = bytes.len();
            for (at, byte) in &changes {
                bytes[at.index(length)] = *byte;
            }
            bytes.extend([0; 8]);
            bytes.extend(tail);
            let named = read(&bytes, None).err().is_none_or(|error| error.starts_with("f"));
            prop_assert!(named, "an error names the file");
        }
    }
}
