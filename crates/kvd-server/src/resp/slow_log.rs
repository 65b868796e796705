//! The replies of SLOWLOG.

use kvd_resp::encode::Output;
use kvd_rest::activity::SlowEntry;
use kvd_store::Principal;

use crate::activity::Protocol;
use crate::state::ServerState;

/// Writes the `count` newest entries, with the keys that the client may read.
pub(crate) fn write_entries(output: &mut Output, server: &ServerState, principal: &Principal, count: usize) {
    let entries = server.activity.slow_log.report(principal, count).entries;
    output.array(entries.len());
    for entry in &entries {
        write_entry(output, entry);
    }
}

/// Writes an entry of the slow log. Its arguments are the command's name and its keys. The name of a REST request is `HTTP` and
/// its operation.
fn write_entry(output: &mut Output, entry: &SlowEntry) {
    let mut words: Vec<Vec<u8>> = if entry.protocol == Protocol::Http.name() {
        vec![b"HTTP".into(), entry.operation.as_bytes().into()]
    } else {
        entry.operation.split('|').map(|word| word.as_bytes().to_ascii_uppercase()).collect()
    };
    words.extend(entry.keys.iter().map(|key| [&key.bytes[..], if key.truncated { b"..." } else { b"" }].concat()));
    if entry.keys_omitted > 0 {
        words.push(format!("... ({} more keys)", entry.keys_omitted).into_bytes());
    }

    output.array(6);
    for number in [entry.id, entry.time_ms / 1_000, entry.duration_us] {
        output.integer(number as i64);
    }
    output.array(words.len());
    for word in &words {
        output.bulk(word);
    }
    output.bulk(entry.client.as_bytes());
    // The log does not keep the client's name.
    output.bulk(b"");
}
