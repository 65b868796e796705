//! Converts log entries between openraft's and the journal's representations.

use std::io;

use kvd_journal::{Encoded, LogEntry};
use kvd_types::Revision;
use openraft::EntryPayload;

use crate::protocol::control::{ControlEntry, LogPosition, Members};
use crate::protocol::types::{Entry, Proposal};

pub(crate) fn to_log(entry: &Entry) -> LogEntry {
    let LogPosition { term, index } = LogPosition::from(&entry.log_id);
    let encoded = match &entry.payload {
        EntryPayload::Blank => ControlEntry::Blank.entry([]),
        EntryPayload::Membership(membership) => ControlEntry::Members(Members::from(membership)).entry([]),
        EntryPayload::Normal(proposal) => proposal.encoded.clone(),
    };
    LogEntry { index: Revision(index), term: to_term(term), encoded }
}

/// Narrows a term to the 32 bits stored on disk. At ten elections per second, they last 13 years.
pub(crate) fn to_term(term: u64) -> u32 {
    u32::try_from(term).expect("a term fits in 32 bits")
}

/// Converts a journal entry for openraft. Fails if a newer version wrote an entry that this version does not
/// understand.
pub(crate) fn from_log(entry: LogEntry) -> io::Result<Entry> {
    let at = LogPosition { term: entry.term.into(), index: entry.index.0 };
    from_encoded(at, entry.encoded)
}

/// Decodes an entry received from another member. Fails if the entry needs a newer version.
pub(crate) fn from_encoded(at: LogPosition, encoded: Encoded) -> io::Result<Entry> {
    let payload = match ControlEntry::of(&encoded)? {
        ControlEntry::Blank => EntryPayload::Blank,
        ControlEntry::Members(members) => EntryPayload::Membership((&members).into()),
        _ => EntryPayload::Normal(Proposal::new(encoded, None)),
    };
    Ok(Entry { log_id: at.into(), payload })
}
