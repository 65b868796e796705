//! Parses the `notify-keyspace-events` setting, and builds keyspace notifications with Redis's event and channel names.

use std::fmt::{self, Write as _};
use std::str::FromStr;

use kvd_types::collections::{Edit, decode};
use kvd_types::{Effect, Key, Kind, Reason};

/// The prefix of all keyspace notification channels.
pub const CHANNEL_PREFIX: &[u8] = b"__key";

/// The channel on which a RESP2 client gets invalidations.
pub const INVALIDATE_CHANNEL: &[u8] = b"__redis__:invalidate";

/// The flag letters in the order in which Redis prints them. A letter's index is its bit number.
const LETTERS: &str = "g$lshzxetdKE";

/// The flags that the alias `A` enables: all except `K` and `E`.
const ALL_CLASSES: u16 = (1 << 10) - 1;

/// The set of enabled keyspace notifications. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Events(u16);

impl Events {
    fn has(self, letter: char) -> bool {
        LETTERS.find(letter).is_some_and(|bit| self.0 >> bit & 1 == 1)
    }

    /// Returns whether any notifications are enabled.
    pub fn is_on(self) -> bool {
        self.0 & ALL_CLASSES != 0 && self.0 & !ALL_CLASSES != 0
    }

    /// Calls `send` with the key, channel and message of each notification that `effect` triggers. `channel` is a
    /// scratch buffer.
    pub fn of(self, effect: &Effect<'_>, channel: &mut Vec<u8>, mut send: impl FnMut(&Key<'_>, &[u8], &[u8])) {
        let mut notify = |key: &Key<'_>, class, event: &str| {
            let name = key.as_bytes();
            let event = event.as_bytes();
            for (letter, kind, end, message) in [('K', b"space@", name, event), ('E', b"event@", event, name)] {
                if self.has(letter) && self.has(class) {
                    let mut digits = itoa::Buffer::new();
                    channel.clear();
                    for part in [CHANNEL_PREFIX, kind, digits.format(key.database().number()).as_bytes(), b"__:", end] {
                        channel.extend_from_slice(part);
                    }
                    send(key, channel, message);
                }
            }
        };

        match effect {
            Effect::Put { key, .. }
            | Effect::Delta { key, .. }
            | Effect::Patch { key, kind: Kind::PagedString, .. } => notify(key, '$', "set"),
            Effect::Patch { key, kind, .. } if self.is_on() => {
                of_patch(effect, |event| notify(key, class(*kind, event), event));
            }
            Effect::Delete { key, reason: Reason::Asked } => notify(key, 'g', "del"),
            Effect::Delete { key, reason: Reason::Expired } => notify(key, 'x', "expired"),
            Effect::Delete { key, reason: Reason::Evicted } => notify(key, 'e', "evicted"),
            Effect::Patch { .. } | Effect::Clear(_) => {}
        }
    }
}

/// Calls `visit` with the name of each event of a patch. Other effects have none.
pub fn of_patch(effect: &Effect<'_>, mut visit: impl FnMut(&str)) {
    let Effect::Patch { base, edits, expires_at_ms, .. } = effect else { return };

    let mut has_events = false;
    // The edits of a commit have been applied, so they are not damaged.
    for edit in decode(edits).flatten() {
        if let Edit::Event(event) = edit {
            has_events = true;
            visit(event);
        }
    }

    match base {
        // A rename, copy, rollback or import has written the whole collection.
        None if !has_events => visit("restore"),
        Some(_) if edits.is_empty() => visit(if expires_at_ms.is_some() { "expire" } else { "persist" }),
        _ => {}
    }
}

/// Returns the flag letter that enables an event of a collection.
fn class(kind: Kind, event: &str) -> char {
    match kind {
        _ if matches!(event, "restore" | "expire" | "persist" | "del") => 'g',
        Kind::Hash => 'h',
        Kind::Set => 's',
        Kind::List => 'l',
        Kind::SortedSet => 'z',
        Kind::Stream => 't',
        Kind::PagedString => '$',
    }
}

impl FromStr for Events {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Events, &'static str> {
        text.chars().try_fold(Events(0), |Events(bits), letter| match (letter, LETTERS.find(letter)) {
            ('A', _) => Ok(Events(bits | ALL_CLASSES)),
            (_, Some(bit)) => Ok(Events(bits | 1 << bit)),
            ('m' | 'n', _) => Err("kvd does not support key miss (m) or new key (n) events. Use 'Ag$lshzxeKEtd'."),
            _ => Err("Invalid event class character. Use 'Ag$lshzxeKEtd'."),
        })
    }
}

impl fmt::Display for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rest = *self;
        if self.0 & ALL_CLASSES == ALL_CLASSES {
            f.write_char('A')?;
            rest.0 &= !ALL_CLASSES;
        }
        LETTERS.chars().filter(|letter| rest.has(*letter)).try_for_each(|letter| f.write_char(letter))
    }
}

#[cfg(test)]
mod tests {
    use kvd_types::Database;

    use super::*;

    #[test]
    fn event_flags_round_trip_through_text() {
        for events in (0..1 << LETTERS.len()).map(Events) {
            assert_eq!(events.to_string().parse(), Ok(events));
        }
    }

    #[test]
    fn notification_includes_database_and_reason() {
        let key = Key::new(&b"k"[..]).unwrap().in_database(Database::new(12).unwrap());
        let effect = Effect::Delete { key, reason: Reason::Evicted };
        let sent = |letters: &str| {
            let mut sent = Vec::new();
            letters.parse::<Events>().unwrap().of(&effect, &mut Vec::new(), |_, channel, message| {
                sent.push(format!("{} {}", channel.escape_ascii(), message.escape_ascii()));
            });
            sent
        };

        assert_eq!(sent("KEA"), ["__keyspace@12__:k evicted", "__keyevent@12__:evicted k"]);
        assert_eq!(sent("Ee"), ["__keyevent@12__:evicted k"]);
        assert!(sent("KEgx$").is_empty() && sent("A").is_empty());
    }
}
