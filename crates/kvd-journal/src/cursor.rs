//! Iterates over the effects of an encoded commit in place, for readers of commits that are already in the journal.

use bytes::{Buf as _, Bytes};
use kvd_types::Effect;

use crate::batch::{EffectHead, Encoded, decode_effect_head, take};

/// A cursor into a batch's effects. The default is the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EffectCursor {
    /// The offset of the next effect.
    at: usize,
    /// The index of the next large value.
    shared: usize,
}

impl Encoded {
    /// Decodes all effects.
    pub fn effects(&self) -> Vec<Effect<'static>> {
        let mut cursor = EffectCursor::default();
        std::iter::from_fn(|| self.next_effect(&mut cursor, |_| true).map(Effect::into_owned)).collect()
    }

    /// Returns the time of the commit, if it was recorded.
    pub fn time_ms(&self) -> Option<u64> {
        let start = self.time_bytes().checked_sub(size_of::<u64>())?;
        Some((&self.bytes[start..]).get_u64_le())
    }

    /// Returns the next clear or the next effect whose key is `wanted`, or `None` at the end. The values of skipped
    /// effects are not read, and a returned small value is copied.
    pub fn next_effect(&self, cursor: &mut EffectCursor, wanted: impl Fn(&[u8]) -> bool) -> Option<Effect<'_>> {
        cursor.at = cursor.at.max(self.time_bytes());
        let mut from = &self.bytes[cursor.at..];

        while !from.is_empty() {
            let effect = decode_effect_head(&mut from).expect("this process encoded the batch");
            let value = self.take_value(&effect, &mut from, &mut cursor.shared);
            cursor.at = self.bytes.len() - from.len();
            if effect.key().is_none_or(&wanted) {
                return Some(effect.with_value(|_| Ok(value.bytes())).expect("this process encoded the batch"));
            }
        }

        None
    }

    /// Consumes the value that follows `effect`, which is empty unless the effect is a put or a patch.
    fn take_value<'a>(&'a self, effect: &EffectHead<'_>, from: &mut &'a [u8], shared: &mut usize) -> Value<'a> {
        let Some(value_len) = effect.value_len() else { return Value::Small(&[]) };
        let at = self.bytes.len() - from.len();
        match self.shared.get(*shared) {
            Some((begin, value)) if *begin == at => {
                *shared += 1;
                Value::Large(value)
            }
            _ => Value::Small(take(from, value_len).expect("this process encoded the batch")),
        }
    }
}

/// A borrowed value, either inline in the batch or shared.
enum Value<'a> {
    Small(&'a [u8]),
    Large(&'a Bytes),
}

impl Value<'_> {
    fn bytes(&self) -> Bytes {
        match self {
            Value::Small(bytes) => Bytes::copy_from_slice(bytes),
            Value::Large(bytes) => Bytes::clone(bytes),
        }
    }
}
