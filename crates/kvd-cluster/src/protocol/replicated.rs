//! The replicated entries: a map of names to texts that a Raft group stores beside its keys, in its log and its snapshots.
//!
//! Members parse every text as a token file, and keep the entries that they do not know. Each kind other than a token therefore
//! has a colon in its name, which no token can have, and is stored as a TOML comment, which defines no token.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kvd_types::ReadOnly;

const COMMENT: char = '#';

/// Encoded entries, or changes to them, by name. `None` marks a removed entry, such as a revoked token.
pub type ReplicatedEntries = BTreeMap<String, Option<String>>;

/// Identifies a replicated entry.
#[derive(Clone, Copy, Debug)]
pub enum EntryKind<'a> {
    /// The definition of the token with this name.
    Token(&'a str),
    /// The fingerprints of the revoked tokens that had this name. They remain if another token gets the name.
    Revocations(&'a str),
    /// The value that CONFIG SET gave to the setting with this name.
    Setting(&'a str),
    /// The zone of the member with this peer address.
    Zone(&'a str),
    /// The addresses at which clients reach the member with this peer address.
    ClientAddresses(&'a str),
    AccessMode,
    Libraries,
}

impl EntryKind<'_> {
    pub(crate) fn name(self) -> String {
        match self {
            EntryKind::Token(name) => name.to_owned(),
            EntryKind::Revocations(name) => format!("revoked:{name}"),
            EntryKind::Setting(name) => format!("setting:{name}"),
            EntryKind::Zone(address) => format!("zone:{address}"),
            EntryKind::ClientAddresses(address) => format!("addresses:{address}"),
            EntryKind::AccessMode => "access:mode".to_owned(),
            EntryKind::Libraries => "function:libraries".to_owned(),
        }
    }

    /// Returns the change that sets this entry to `value`, or removes it. Only tokens and addresses may have several lines.
    pub fn encode(self, value: Option<&str>) -> ReplicatedEntries {
        let text = value.map(|value| match self {
            EntryKind::Token(_) => value.to_owned(),
            EntryKind::ClientAddresses(_) => {
                value.split_inclusive('\n').map(|line| format!("{COMMENT}{line}")).collect()
            }
            _ => format!("{COMMENT}{value}"),
        });
        ReplicatedEntries::from([(self.name(), text)])
    }

    /// Returns the value of this entry, or `None` if it is missing, removed or malformed.
    pub fn decode(self, entries: &ReplicatedEntries) -> Option<Cow<'_, str>> {
        let text = entries.get(&self.name())?.as_deref()?;
        match self {
            EntryKind::Token(_) => Some(text.into()),
            EntryKind::Setting(_) => Some(text.trim_start_matches(COMMENT).into()),
            EntryKind::Revocations(_) | EntryKind::Zone(_) | EntryKind::Libraries => {
                text.strip_prefix(COMMENT).map(Cow::from)
            }
            EntryKind::ClientAddresses(_) => {
                text.split_inclusive('\n').map(|line| line.strip_prefix(COMMENT)).collect()
            }
            // A malformed entry must not make the store writable.
            EntryKind::AccessMode => Some(text.strip_prefix(COMMENT).unwrap_or(text).into()),
        }
    }
}

/// Returns the names of the tokens that have been revoked.
pub fn revoked_tokens_in(entries: &ReplicatedEntries) -> Vec<&str> {
    let removed = entries.iter().filter(|(_, text)| text.is_none());
    removed.map(|(name, _)| name.as_str()).filter(|name| !name.contains(':')).collect()
}

/// Returns the access mode that the entries specify. `None` means read-write.
pub(crate) fn access_mode_in(entries: &ReplicatedEntries) -> Option<ReadOnly> {
    EntryKind::AccessMode.decode(entries).map(|value| ReadOnly::decode(&value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, text: Option<&str>) -> ReplicatedEntries {
        ReplicatedEntries::from([(name.to_owned(), text.map(str::to_owned))])
    }

    /// Released versions store and exchange these names and texts.
    #[test]
    fn encoded_entries_never_change() {
        for (kind, value, name, text) in [
            (EntryKind::Token("app"), "[token.app]\nadmin = true\n", "app", "[token.app]\nadmin = true\n"),
            (EntryKind::Revocations("app"), "0a:1b 2c:3d", "revoked:app", "#0a:1b 2c:3d"),
            (EntryKind::Setting("memory.max"), "2gb", "setting:memory.max", "#2gb"),
            (EntryKind::Setting("resp.notify"), "", "setting:resp.notify", "#"),
            (EntryKind::Zone("a:1"), "east", "zone:a:1", "#east"),
            (EntryKind::ClientAddresses("a:1"), "member = 1\n\n[resp]\n", "addresses:a:1", "#member = 1\n#\n#[resp]\n"),
            (EntryKind::AccessMode, "mirror moving", "access:mode", "#mirror moving"),
            (EntryKind::Libraries, "ff,a a2V5", "function:libraries", "#ff,a a2V5"),
        ] {
            assert_eq!(kind.encode(Some(value)), entry(name, Some(text)));
            assert_eq!(kind.decode(&entry(name, Some(text))).as_deref(), Some(value));

            assert_eq!(kind.encode(None), entry(name, None));
            assert_eq!(kind.decode(&entry(name, None)), None);
            assert_eq!(kind.decode(&entry("unknown:kind", Some(text))), None);
        }
    }

    #[test]
    fn only_removed_tokens_count_as_revoked() {
        let mut entries = EntryKind::Token("valid").encode(Some("[token.valid]\n"));
        for kind in [EntryKind::Token("revoked"), EntryKind::AccessMode, EntryKind::Zone("a:1")] {
            entries.extend(kind.encode(None));
        }

        assert_eq!(revoked_tokens_in(&entries), ["revoked"]);
    }

    #[test]
    fn only_settings_and_the_access_mode_tolerate_a_missing_comment_mark() {
        for (kind, text, value) in [
            (EntryKind::Setting("memory.max"), "2gb", Some("2gb")),
            (EntryKind::AccessMode, "mirror moving", Some("mirror moving")),
            (EntryKind::Zone("a:1"), "east", None),
            (EntryKind::ClientAddresses("a:1"), "#member = 1\n[resp]\n", None),
            (EntryKind::Libraries, "ff a2V5", None),
        ] {
            assert_eq!(kind.decode(&entry(&kind.name(), Some(text))).as_deref(), value, "{kind:?}");
        }
    }
}
