//! Snapshots of Redis and Valkey (RDB files), read in one pass. Strings become pairs. Values of other kinds are passed over and
//! counted, since kvd has none. Knows the layout of each kind as far as it takes to find its end.

use std::io::{self, BufRead, Read as _};
use std::iter;

use kvd_client::Set;
use kvd_types::{Database, Ttl};

use super::file::{Item, Items, Text, bad};
use super::import::LeftOut;
use super::key;
use crate::exit::Failure;

/// Whether a file is one of these.
pub(super) fn is_one(head: &[u8]) -> bool {
    [b"REDIS00".as_slice(), b"VALKEY0"].iter().any(|magic| head.starts_with(magic))
}

/// The strings of a snapshot, each in its database; or those of one `database`, which then name none.
/// What else the file has is counted.
pub(super) fn items(file: String, text: Text, database: Option<u64>, left_out: LeftOut) -> Items {
    let mut snapshot = Snapshot {
        input: Input { text, position: 0, sum: 0 },
        is_valkey: false,
        current: 0,
        wanted: database,
        left_out,
    };
    let mut has_ended = false;
    Box::new(iter::from_fn(move || {
        if has_ended {
            return None;
        }
        let next = snapshot.next().transpose().map(|read| {
            let read = read.map_err(|error| bad(&format!("{file}, byte {}", snapshot.input.position), error));
            read.and_then(|found| found.into_item().map_err(|failure| failure.at(&file)))
        });
        has_ended = !matches!(next, Some(Ok(_)));
        next
    }))
}

/// What stands before a key, or in its place.
mod opcode {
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

/// A key with its string.
struct Found {
    database: Database,
    key: Vec<u8>,
    value: Vec<u8>,
    expires_at_ms: Option<u64>,
}

impl Found {
    fn into_item(self) -> Result<Item, Failure> {
        let ttl = self.expires_at_ms.map_or(Ttl::None, Ttl::At);
        let key = key(self.key)?.in_database(self.database);
        Ok(Item { set: Set { ttl, ..Set::new(key, self.value) }, place: None })
    }
}

struct Snapshot {
    input: Input,
    is_valkey: bool,
    /// The database of the keys that follow.
    current: u64,
    /// None for all.
    wanted: Option<u64>,
    left_out: LeftOut,
}

impl Snapshot {
    /// The next string; none at the end.
    fn next(&mut self) -> io::Result<Option<Found>> {
        if self.input.position == 0 {
            self.is_valkey = self.input.array::<9>()?.starts_with(b"V");
        }
        let mut expires_at_ms = None;
        loop {
            match self.input.byte()? {
                opcode::END => return self.input.check_sum().map(|()| None),
                opcode::DATABASE => self.current = self.input.number()?,
                opcode::EXPIRES_S => expires_at_ms = Some(u64::from(u32::from_le_bytes(self.input.array()?)) * 1000),
                opcode::EXPIRES_MS => expires_at_ms = Some(u64::from_le_bytes(self.input.array()?)),
                opcode::SIZES => self.pass(&[Part::Number, Part::Number])?,
                opcode::SLOT => self.pass(&[Part::Number, Part::Number, Part::Number])?,
                opcode::FIELD => self.pass(&[Part::Text, Part::Text])?,
                opcode::IDLE_TIME => self.pass(&[Part::Number])?,
                opcode::FREQUENCY => self.pass(&[Part::Bytes(1)])?,
                opcode::FUNCTIONS => {
                    self.pass(&[Part::Text])?;
                    self.left_out.add("function library".to_owned());
                }
                opcode::OF_MODULE => self.pass(&[Part::Number, Part::OfModule])?,
                kind => {
                    let key = self.input.text()?;
                    let expires_at_ms = expires_at_ms.take();
                    if kind != 0 {
                        let name = self.pass_value(kind)?;
                        self.left_out.add(name.to_owned());
                        continue;
                    }
                    let value = self.input.text()?;
                    let database = match self.wanted {
                        Some(wanted) => (self.current == wanted).then_some(Database::ZERO),
                        None => u8::try_from(self.current).ok().and_then(Database::new),
                    };
                    if let Some(database) = database {
                        return Ok(Some(Found { database, key, value, expires_at_ms }));
                    }
                    self.left_out.add(format!("string in database {}", self.current));
                }
            }
        }
    }

    /// Passes over a value that is no string, and tells its kind.
    fn pass_value(&mut self, kind: u8) -> io::Result<&'static str> {
        use Part::{Bytes, Number, OfModule, Score, Text};
        let (name, first, each): (_, &[Part], Option<&[Part]>) = match kind {
            1 | 14 => ("list", &[], Some(&[Text])),
            2 => ("set", &[], Some(&[Text])),
            3 => ("sorted set", &[], Some(&[Text, Score])),
            4 => ("hash", &[], Some(&[Text, Text])),
            5 => ("sorted set", &[], Some(&[Text, Bytes(8)])),
            7 => ("value of a module", &[Number, OfModule], None),
            10 => ("list", &[Text], None),
            11 | 20 => ("set", &[Text], None),
            12 | 17 => ("sorted set", &[Text], None),
            9 | 13 | 16 => ("hash", &[Text], None),
            18 => ("list", &[], Some(&[Number, Text])),
            15 | 19 | 21 => return self.pass_stream(kind).map(|()| "stream"),
            22 if self.is_valkey => ("hash", &[], Some(&[Text, Text, Bytes(8)])),
            24 if !self.is_valkey => ("hash", &[Bytes(8)], Some(&[Number, Text, Text])),
            25 if !self.is_valkey => ("hash", &[Bytes(8), Text], None),
            _ => return Err(damaged(format!("a value of type {kind}, which kvcli does not know"))),
        };
        self.pass(first)?;
        each.map_or(Ok(()), |parts| self.pass_each(parts))?;
        Ok(name)
    }

    fn pass_stream(&mut self, kind: u8) -> io::Result<()> {
        use Part::{Bytes, Number, Text};
        let is_second = kind >= 19;
        self.pass_each(&[Text, Text])?;
        // Its length and last id; then the first id, the last that was deleted, and how many there ever were.
        self.pass(&[Number; 3])?;
        self.pass(if is_second { &[Number; 5] } else { &[] })?;
        for _group in 0..self.input.number()? {
            self.pass(&[Text, Number, Number])?;
            self.pass(if is_second { &[Number] } else { &[] })?;
            // What was delivered: id, time and how often.
            self.pass_each(&[Bytes(16), Bytes(8), Number])?;
            for _consumer in 0..self.input.number()? {
                self.pass(&[Text, Bytes(if kind == 21 { 16 } else { 8 })])?;
                self.pass_each(&[Bytes(16)])?;
            }
        }
        Ok(())
    }

    /// Passes over a number, and so many times these parts.
    fn pass_each(&mut self, parts: &[Part]) -> io::Result<()> {
        (0..self.input.number()?).try_for_each(|_| self.pass(parts))
    }

    fn pass(&mut self, parts: &[Part]) -> io::Result<()> {
        for part in parts {
            match part {
                Part::Number => drop(self.input.number()?),
                Part::Text => drop(self.input.text()?),
                Part::Bytes(length) => drop(self.input.bytes(*length)?),
                Part::Score => match self.input.byte()? {
                    // Not a number, and both infinities.
                    253.. => {}
                    length => drop(self.input.bytes(length.into())?),
                },
                Part::OfModule => loop {
                    match self.input.number()? {
                        0 => break,
                        1 | 2 => drop(self.input.number()?),
                        3 => drop(self.input.bytes(4)?),
                        4 => drop(self.input.bytes(8)?),
                        5 => drop(self.input.text()?),
                        _ => return Err(damaged("a part of a module's value that is none")),
                    }
                },
            }
        }
        Ok(())
    }
}

/// What a value is made of.
#[derive(Clone, Copy)]
enum Part {
    Number,
    Text,
    Bytes(u64),
    /// A number as text, its length in one byte.
    Score,
    /// What a module wrote, each piece with its type.
    OfModule,
}

/// The bytes of the file.
struct Input {
    text: Text,
    /// How many were read.
    position: u64,
    /// The checksum of those.
    sum: u64,
}

impl Input {
    /// A damaged length takes no more memory than the file is long.
    fn bytes(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.text.by_ref().take(length).read_to_end(&mut bytes)?;
        self.count(&bytes);
        if bytes.len() as u64 == length { Ok(bytes) } else { Err(damaged(CUT_OFF)) }
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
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
        self.sum = bytes.iter().fold(self.sum, |sum, byte| SUMS[usize::from(sum as u8 ^ byte)] ^ (sum >> 8));
    }

    fn byte(&mut self) -> io::Result<u8> {
        self.array().map(|[byte]| byte)
    }

    fn number(&mut self) -> io::Result<u64> {
        match self.length()? {
            Length::Of(number) => Ok(number),
            Length::Coded(_) => Err(damaged("no number where one should be")),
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
            _ => return Err(damaged("a length that is none")),
        })
    }

    fn text(&mut self) -> io::Result<Vec<u8>> {
        let number = match self.length()? {
            Length::Of(length) => return self.bytes(length),
            Length::Coded(0) => i8::from_le_bytes(self.array()?).into(),
            Length::Coded(1) => i16::from_le_bytes(self.array()?).into(),
            Length::Coded(2) => i32::from_le_bytes(self.array()?),
            Length::Coded(3) => {
                let (packed, length) = (self.number()?, self.number()?);
                return unpack(&self.bytes(packed)?, length).ok_or_else(|| damaged("a packed string that is damaged"));
            }
            Length::Coded(_) => return Err(damaged("a string in a form that kvcli does not know")),
        };
        Ok(number.to_string().into_bytes())
    }

    /// At the end. A server can be told to write no checksum; then it is 0.
    fn check_sum(&mut self) -> io::Result<()> {
        let sum = self.sum;
        let written = u64::from_le_bytes(self.array()?);
        if written != 0 && written != sum {
            return Err(damaged("the checksum at its end is another: the file is damaged"));
        }
        if !self.text.fill_buf()?.is_empty() {
            return Err(damaged("more follows behind its end"));
        }
        Ok(())
    }
}

enum Length {
    Of(u64),
    /// What follows is a string in this form.
    Coded(u8),
}

const CUT_OFF: &str = "the file ends in the middle";

fn damaged(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

/// Unpacks LZF, which is runs of bytes and references to what came before; none where it is not `length` bytes.
fn unpack(mut packed: &[u8], length: u64) -> Option<Vec<u8>> {
    let mut take = || packed.split_off_first().copied().map(usize::from);
    let mut bytes: Vec<u8> = Vec::new();
    while let Some(control) = take() {
        if control < 32 {
            for _ in 0..=control {
                bytes.push(take()? as u8);
            }
        } else {
            let run = match control >> 5 {
                7 => 7 + take()?,
                run => run,
            };
            let begin = bytes.len().checked_sub(((control & 0x1f) << 8 | take()?) + 1)?;
            // A reference may reach into what it makes.
            (begin..begin + run + 2).for_each(|at| bytes.push(bytes[at]));
        }
        if bytes.len() as u64 > length {
            return None;
        }
    }
    (bytes.len() as u64 == length).then_some(bytes)
}

/// What each byte adds to the checksum, CRC-64 with the polynomial of Jones.
const SUMS: [u64; 256] = {
    let mut sums = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut sum = byte as u64;
        let mut bit = 0;
        while bit < 8 {
            sum = if sum & 1 == 1 { sum >> 1 ^ 0x95ac_9329_ac4b_c9b5 } else { sum >> 1 };
            bit += 1;
        }
        sums[byte] = sum;
        byte += 1;
    }
    sums
};

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    const SAMPLE: &[u8] = include_bytes!("../../tests/samples/redis-7.0.rdb");

    type Pairs = Vec<(Vec<u8>, Vec<u8>, Ttl)>;

    /// The strings, and what was left out; or what is wrong.
    fn read(bytes: &[u8], database: Option<u64>) -> Result<(Pairs, String), String> {
        let left_out = LeftOut::default();
        let items = items("f".into(), Box::new(io::Cursor::new(bytes.to_vec())), database, left_out.clone());
        let pair = |Item { set, .. }: Item| (set.key.as_bytes().to_vec(), set.value.to_vec(), set.ttl);
        let pairs: Result<Pairs, Failure> = items.map(|item| item.map(pair)).collect();
        pairs.map(|pairs| (pairs, left_out.to_string())).map_err(|failure| failure.error.unwrap().to_string())
    }

    #[test]
    fn a_snapshot_of_redis_is_read() {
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
            // Redis writes what has expired and was not removed yet. A server drops it.
            (b"over".to_vec(), b"gone".to_vec(), Ttl::At(1000)),
            pair(b"packed", "abcabcabd".repeat(10).as_bytes()),
            (b"session".to_vec(), b"abc".to_vec(), Ttl::At(4_102_444_800_000)),
            pair(b"small", b"12"),
        ];
        assert_eq!(pairs, expected);
        let others = "1 function library, 2 hash, 2 list, 2 set, 2 sorted set, 1 stream";
        assert_eq!(left_out, format!("{others}, 1 string in database 3"));
        let (pairs, left_out) = read(SAMPLE, Some(3)).unwrap();
        assert_eq!(pairs, [pair(b"elsewhere", b"1")]);
        assert_eq!(left_out, format!("{others}, 11 string in database 0"));
    }

    #[test]
    fn a_database_that_kvd_lacks_is_left_out_unless_it_is_asked_for() {
        let file = b"REDIS0010\xfe\x10\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0";
        assert_eq!(read(file, None).unwrap(), (vec![], "1 string in database 16".to_owned()));
        assert_eq!(read(file, Some(16)).unwrap().0.len(), 1);
    }

    #[test]
    fn a_packed_string_may_refer_to_what_it_makes() {
        let packed = b"\x02abc\x20\x02\xe0\x01\x02";
        assert_eq!(unpack(packed, 16).as_deref(), Some(&b"abcabcabcabcabca"[..]));
        for (packed, length) in [(&packed[..], 15), (&packed[..], 17), (b"\x20\x00", 3), (b"\x05ab", 6), (b"\xe0", 9)] {
            assert_eq!(unpack(packed, length), None, "{packed:?}");
        }
    }

    proptest! {
        #[test]
        fn any_damage_is_found(at in any::<Index>(), with in 1..=255_u8) {
            let at = at.index(SAMPLE.len());
            let mut bytes = SAMPLE.to_vec();
            bytes[at] ^= with;
            // What no longer begins as a snapshot is not read as one.
            prop_assert!(at < 7 || read(&bytes, None).is_err());
            prop_assert!(read(&SAMPLE[..at], None).is_err(), "it was cut off");
        }

        #[test]
        fn no_file_is_too_strange(changes in vec((any::<Index>(), any::<u8>()), 1..6), tail in vec(any::<u8>(), 0..40)) {
            // Without a checksum nothing stops the reader but what it reads.
            let mut bytes = SAMPLE[..SAMPLE.len() - 8].to_vec();
            let length = bytes.len();
            changes.iter().for_each(|(at, byte)| bytes[at.index(length)] = *byte);
            bytes.extend([0; 8]);
            bytes.extend(tail);
            let named = read(&bytes, None).err().is_none_or(|error| error.starts_with("f"));
            prop_assert!(named, "an error names the file");
        }
    }
}
