//! DUMP and RESTORE, which convert a value to and from the RDB format.

use bytes::Bytes;
use kvd_rdb::{CollectionReader, Encoding, FIELD_EXPIRY_MS_MAX, Input as _, Part, Payload, STRING_TYPE};
use kvd_types::collections::stream::{self, Id, NAME_BYTES_MAX, Pending};
use kvd_types::collections::{Draft, Section};
use kvd_types::{Call, Error, Item, Kind, Limit, LimitExceeded, Limits, Operands, Ttl, scratch};

use crate::arguments::{Arguments, SYNTAX, integer, invalid, is};
use crate::spec::{CommandSpec, commands};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "dump" 2 [READ] ONE Generic "2.6.0" "O(N) where N is the size of the value"
        "key" "Returns a key's value in the RDB format, for RESTORE." Operation(dump);
    "restore" -4 [WRITE DENYOOM] ONE Generic "2.6.0" "O(N log N) where N is the size of the value"
        "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]"
        "Creates a key from the payload that DUMP has returned." Operation(restore);
    "restore-asking" -4 [WRITE DENYOOM ASKING] ONE Generic "3.0.0" "O(N log N) where N is the size of the value"
        "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]"
        "Works like RESTORE. A node of Redis Cluster sends it for MIGRATE." Operation(restore);
};

const BAD_DATA: Error = invalid("ERR Bad data format");

/// The number of bytes whose encoding or decoding costs as much as visiting a member.
const BYTES_PER_MEMBER: usize = 256;

/// The copies of a member that storing it makes: one in the collection, one in the edits, and a temporary one.
const MEMBER_COPIES: usize = 3;

fn dump(call: &mut Call) -> Result<(), Error> {
    let payload = match call.keys.any_collection(0) {
        Ok(None) => {
            call.reply.push(Item::Null);
            return Ok(());
        }
        Ok(Some(contents)) => {
            let members = match contents.kind() {
                Kind::PagedString => 0,
                Kind::Stream => contents.len() + contents.len_of(Section::Metadata),
                _ => contents.len(),
            };
            call.limits.check_answer(members, contents.member_bytes())?;
            call.keys.charge(members + contents.member_bytes() / BYTES_PER_MEMBER)?;
            scratch::reserve(kvd_rdb::estimate_payload_bytes(contents))?;
            kvd_rdb::dump_collection(contents, call.keys.now_ms())?
        }
        // The key has a plain string.
        Err(_) => {
            let string = call.keys.whole_string(0)?.unwrap_or_default();
            scratch::reserve(string.len())?;
            kvd_rdb::dump_string(&string)
        }
    };
    call.reply.bytes(&payload);
    Ok(())
}

#[derive(Default)]
struct Options {
    replaces: bool,
    is_absolute: bool,
}

impl Options {
    /// Parses the options of RESTORE. IDLETIME and FREQ are checked but have no effect, because keys store neither number.
    fn parse(mut rest: Arguments<'_, '_>) -> Result<Options, Error> {
        let mut options = Options::default();
        let mut has_idle_time = false;
        let mut has_frequency = false;

        while let Some(option) = rest.split_off_first() {
            if is(option, "replace") {
                options.replaces = true;
            } else if is(option, "absttl") {
                options.is_absolute = true;
            } else if is(option, "idletime") && !has_frequency {
                has_idle_time = true;
                if integer(rest.split_off_first().ok_or(SYNTAX)?)? < 0 {
                    return Err(invalid("ERR Invalid IDLETIME value, must be >= 0"));
                }
            } else if is(option, "freq") && !has_idle_time {
                has_frequency = true;
                if u8::try_from(integer(rest.split_off_first().ok_or(SYNTAX)?)?).is_err() {
                    return Err(invalid("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                }
            } else {
                return Err(SYNTAX);
            }
        }
        Ok(options)
    }
}

enum Value {
    String(Bytes),
    Collection(Draft<'static>),
}

fn restore(call: &mut Call) -> Result<(), Error> {
    let options = Options::parse(&call.arguments[4..])?;
    if !options.replaces && !matches!(call.keys.any_collection(0), Ok(None)) {
        return Err(invalid("BUSYKEY Target key name already exists."));
    }
    let ttl = match u64::try_from(integer(&call.arguments[2])?) {
        Err(_) => return Err(invalid("ERR Invalid TTL value, must be >= 0")),
        Ok(0) => Ttl::Default,
        Ok(at_ms) if options.is_absolute => Ttl::At(at_ms),
        Ok(ms) => Ttl::Ms(ms),
    };

    let value = decode(&call.arguments[3], call.keys, call.limits).map_err(refusal)?;
    match value {
        // An empty collection deletes the key.
        _ if matches!(ttl, Ttl::At(at_ms) if at_ms <= call.keys.now_ms()) => {
            call.keys.replace(0, Kind::List);
        }
        Value::String(string) => call.keys.overwrite(0, string, ttl),
        Value::Collection(draft) => call.keys.overwrite_collection(0, draft, ttl),
    }
    call.reply.ok();
    Ok(())
}

fn refusal(error: kvd_rdb::Error) -> Error {
    match error {
        kvd_rdb::Error::Footer => Error::Invalid(format!("ERR {error}").into()),
        kvd_rdb::Error::Damaged(_) | kvd_rdb::Error::Io(_) => BAD_DATA,
        kvd_rdb::Error::TooLarge { bytes_max } => {
            LimitExceeded { limit: Limit::BatchBytes, max: bytes_max as u64, actual: None, item: None }.into()
        }
        kvd_rdb::Error::Refused(error) => error,
    }
}

/// Decodes a payload. Compression and the shared names of a stream let a small payload stand for a huge value, so the work and
/// the memory are accounted for in each step.
fn decode(payload: &[u8], keys: &Operands<'_>, limits: &Limits) -> kvd_rdb::Result<Value> {
    let reserve = |bytes: usize| keys.charge(bytes / BYTES_PER_MEMBER).and_then(|()| scratch::reserve(bytes));
    keys.charge(payload.len() / BYTES_PER_MEMBER)?;
    let mut input = Payload::open(payload, limits.batch_bytes_max, &reserve)?;

    let value = match input.byte()? {
        STRING_TYPE => {
            let string = input.text()?;
            limits.check_value_bytes(string.len(), 0).map_err(Error::from)?;
            Value::String(string.into())
        }
        rdb_type => {
            let encoding = Encoding::of(rdb_type, input.is_valkey()).ok_or(BAD_DATA)?;
            let mut reader = CollectionReader::begin(&mut input, encoding)?;
            let mut draft = keys.new_draft(encoding.kind);
            let mut is_empty = true;
            while let Some(part) = reader.next_part(&mut input)? {
                is_empty = false;
                add(&mut draft, &part, keys, limits)?;
            }

            require(!is_empty)?;
            draft.notify("restore");
            Value::Collection(draft)
        }
    };
    require(input.is_empty())?;
    Ok(value)
}

fn require(is_valid: bool) -> Result<(), Error> {
    if is_valid { Ok(()) } else { Err(BAD_DATA) }
}

/// Adds a part to a collection. Fails if the part exceeds a limit, or if no command could have produced it.
fn add(draft: &mut Draft<'_>, part: &Part, keys: &Operands<'_>, limits: &Limits) -> Result<(), Error> {
    let mut bytes = 0;
    let mut count = |string: &Bytes| {
        bytes += string.len();
        limits.check_value_bytes(string.len(), 0)
    };
    match part {
        Part::Value(value) | Part::Scored { value, .. } => count(value)?,
        Part::Field { field, value, .. } => count(field).and(count(value))?,
        Part::Entry { strings, .. } => strings.iter().try_for_each(count)?,
        Part::Group { group: name, .. } | Part::Consumer { consumer: name, .. } if name.len() > NAME_BYTES_MAX => {
            return Err(invalid("ERR the name of a stream's group or consumer is longer than 1024 bytes"));
        }
        Part::Header { .. } | Part::Group { .. } | Part::Consumer { .. } | Part::Pending { .. } => {}
    }

    // The commit journals the edits, so their size has the same limit as a request.
    limits
        .check_batch_bytes(draft.edits().len() + bytes)
        .map_err(|exceeded| LimitExceeded { actual: None, ..exceeded })?;
    keys.charge(1 + bytes / BYTES_PER_MEMBER)?;
    // Any part can make the buffer of the edits double.
    scratch::reserve(MEMBER_COPIES * bytes + draft.edits().len())?;
    store(draft, part, keys.now_ms())
}

fn store(draft: &mut Draft<'_>, part: &Part, now_ms: u64) -> Result<(), Error> {
    match part {
        Part::Value(value) if draft.kind() == Kind::List => draft.insert(draft.len(), value),
        Part::Value(value) => require(draft.put(value, &[]))?,
        Part::Scored { value, score } => require(draft.set_score(value, *score).is_none())?,
        Part::Field { expires_at_ms: Some(at_ms), .. } if *at_ms <= now_ms => {}
        Part::Field { field, value, expires_at_ms } => {
            require(draft.put(field, value))?;
            if let Some(at_ms) = *expires_at_ms {
                draft.set_field_expiry(field, Some(at_ms.min(FIELD_EXPIRY_MS_MAX)));
            }
        }
        Part::Entry { id, strings } => {
            require(*id > last_entry_id(draft)? && !strings.is_empty())?;
            stream::put_entry(draft, *id, strings);
        }
        Part::Header { header, len } => {
            require(
                *len == draft.len() as u64 && header.entries_added >= *len && header.last_id >= last_entry_id(draft)?,
            )?;
            stream::set_header(draft, *header);
        }
        Part::Group { group, state } => {
            require(stream::group(draft, group)?.is_none())?;
            stream::put_group(draft, group, *state);
        }
        Part::Consumer { group, consumer, state } => {
            require(stream::consumer(draft, group, consumer)?.is_none())?;
            stream::put_consumer(draft, group, consumer, *state);
        }
        &Part::Pending { ref group, ref consumer, id, delivered_at_ms, delivery_count } => {
            stream::put_pending(draft, group, Pending { id, consumer, delivered_at_ms, delivery_count })?;
        }
    }
    Ok(())
}

fn last_entry_id(draft: &Draft<'_>) -> Result<Id, Error> {
    Ok(stream::id_at(draft, draft.len().saturating_sub(1))?.unwrap_or(Id::MIN))
}
