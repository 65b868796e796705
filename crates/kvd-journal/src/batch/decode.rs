//! Decodes a single effect from a batch or a snapshot.

use bytes::{Buf, Bytes};
use kvd_types::{ContentType, Database, Effect, Key, Kind, Reason, Revision};

use super::{CLEAR, DELETE, HAS_EXPIRY, PATCH, PLAIN_STRING, PUT, TYPE, Values, take};

const UNKNOWN_KIND: &str = "a collection has an unknown type, which requires a newer kvd";

/// Decodes the next effect. Fails with a description if it is malformed.
pub(crate) fn decode_effect<'a>(values: Values<'_>, from: &mut &'a [u8]) -> Result<Effect<'a>, &'static str> {
    decode_effect_head(from)?.with_value(|len| take(from, len).map(|value| values.of(value)))
}

/// An effect that borrows from its batch. A put's value follows in the batch and is not included.
pub(crate) enum EffectHead<'a> {
    Put {
        database: Database,
        key: &'a [u8],
        content_type: &'a [u8],
        expires_at_ms: Option<u64>,
        value_len: usize,
    },
    Patch {
        database: Database,
        key: &'a [u8],
        kind: Kind,
        base: Option<Revision>,
        expires_at_ms: Option<u64>,
        edits_len: usize,
    },
    Delta {
        database: Database,
        key: &'a [u8],
        base: Revision,
        expires_at_ms: Option<u64>,
        edits_len: usize,
    },
    Delete {
        database: Database,
        key: &'a [u8],
        reason: Reason,
    },
    Clear(Database),
}

impl<'a> EffectHead<'a> {
    /// Returns the key, or `None` for a clear.
    pub(crate) fn key(&self) -> Option<&'a [u8]> {
        match self {
            EffectHead::Put { key, .. }
            | EffectHead::Patch { key, .. }
            | EffectHead::Delta { key, .. }
            | EffectHead::Delete { key, .. } => Some(key),
            EffectHead::Clear(_) => None,
        }
    }

    /// Returns the length of the value or edits that follow, or `None` if the effect has neither.
    pub(crate) fn value_len(&self) -> Option<usize> {
        match *self {
            EffectHead::Put { value_len: len, .. }
            | EffectHead::Patch { edits_len: len, .. }
            | EffectHead::Delta { edits_len: len, .. } => Some(len),
            EffectHead::Delete { .. } | EffectHead::Clear(_) => None,
        }
    }

    /// Completes the effect. For a put or a patch, `value` is called with the length of the value or edits.
    pub(crate) fn with_value(
        self,
        value: impl FnOnce(usize) -> Result<Bytes, &'static str>,
    ) -> Result<Effect<'a>, &'static str> {
        let decode_key = |database, key: &'a [u8]| {
            Key::new(key).map(|key| key.in_database(database)).map_err(|_| "a key is too long")
        };

        match self {
            EffectHead::Put { database, key, content_type, expires_at_ms, value_len } => {
                let key = decode_key(database, key)?;
                let content_type = match content_type {
                    [] => None,
                    text => Some(ContentType::new(text).map_err(|_| "a content type is invalid")?),
                };
                Ok(Effect::Put { key, value: value(value_len)?, content_type, expires_at_ms })
            }
            EffectHead::Patch { database, key, kind, base, expires_at_ms, edits_len } => Ok(Effect::Patch {
                key: decode_key(database, key)?,
                kind,
                base,
                edits: value(edits_len)?,
                expires_at_ms,
            }),
            EffectHead::Delta { database, key, base, expires_at_ms, edits_len } => {
                Ok(Effect::Delta { key: decode_key(database, key)?, base, edits: value(edits_len)?, expires_at_ms })
            }
            EffectHead::Delete { database, key, reason } => {
                Ok(Effect::Delete { key: decode_key(database, key)?, reason })
            }
            EffectHead::Clear(database) => Ok(Effect::Clear(database)),
        }
    }
}

/// Decodes the next effect without reading a put's value.
pub(crate) fn decode_effect_head<'a>(from: &mut &'a [u8]) -> Result<EffectHead<'a>, &'static str> {
    let (kind, flags, content_type_len, database) = {
        let head = take(from, 4)?;
        (head[0], head[1], head[2] as usize, head[3])
    };
    let database = Database::new(database).ok_or("an effect is on a database above 15, which requires a newer kvd")?;

    match kind {
        PUT => {
            let mut lengths = take(from, 8)?;
            let key_len = lengths.get_u32_le() as usize;
            let value_len = lengths.get_u32_le() as usize;
            let expires_at_ms = match flags {
                0 => None,
                HAS_EXPIRY => Some(take(from, 8)?.get_u64_le()),
                other if other & TYPE != 0 => return Err("a value is not a string, which requires a newer kvd"),
                _ => return Err("a put has an unknown flag"),
            };

            let key = take(from, key_len)?;
            let content_type = take(from, content_type_len)?;
            Ok(EffectHead::Put { database, key, content_type, expires_at_ms, value_len })
        }
        PATCH => {
            let kind = match content_type_len as u8 {
                PLAIN_STRING => None,
                number => Some(Kind::from_number(number).ok_or(UNKNOWN_KIND)?),
            };
            let mut fields = take(from, 16)?;
            let key_len = fields.get_u32_le() as usize;
            let edits_len = fields.get_u32_le() as usize;
            let base = Some(Revision(fields.get_u64_le())).filter(|base| base.0 > 0);
            let expires_at_ms = match flags {
                0 => None,
                HAS_EXPIRY => Some(take(from, 8)?.get_u64_le()),
                _ => return Err("a patch has an unknown flag"),
            };

            let key = take(from, key_len)?;
            match (kind, base) {
                (Some(kind), _) => Ok(EffectHead::Patch { database, key, kind, base, expires_at_ms, edits_len }),
                (None, Some(base)) => Ok(EffectHead::Delta { database, key, base, expires_at_ms, edits_len }),
                (None, None) => Err("a delta has no base"),
            }
        }
        DELETE if content_type_len == 0 => {
            let reason = match flags {
                0 => Reason::Asked,
                1 => Reason::Expired,
                2 => Reason::Evicted,
                _ => return Err("a delete has an unknown reason"),
            };

            let key_len = take(from, 4)?.get_u32_le() as usize;
            Ok(EffectHead::Delete { database, key: take(from, key_len)?, reason })
        }
        CLEAR if flags == 0 && content_type_len == 0 => Ok(EffectHead::Clear(database)),
        _ => Err("an effect has an unknown type"),
    }
}
