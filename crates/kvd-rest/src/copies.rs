//! The names by which a restore or a mirror marks the store that it writes to. A backup must not contain a partial copy, so the
//! server and kvcli both read these marks.

use serde::Deserialize;

/// The start of a restore's writer name.
pub const RESTORE_WRITER_PREFIX: &str = "restore-";

/// The start of a mirror's writer name.
pub const MIRROR_WRITER_PREFIX: &str = "mirror-";

/// The key in database 0 that exists during the restore of a prefix, or a restore whose token cannot change the access mode.
pub const RESTORE_KEY: &str = "__kvd_restore__";

/// The key in database 0 of a mirror's target that holds the mirror's state.
pub const MIRROR_KEY: &str = "__kvd_mirror__";

/// The words with which a source refuses a position whose commit it has lost. A mirror stops at them.
pub const OTHER_HISTORY: &str = "is from another history of this store";

/// The fields that identify a mirror's state.
#[derive(Deserialize)]
struct MirrorState {
    #[serde(rename = "source")]
    _source: String,
    #[serde(rename = "sequence")]
    _sequence: u64,
    /// `None` until a copy of all keys is complete.
    position: Option<String>,
}

fn mirror_state(value: &[u8]) -> Option<MirrorState> {
    serde_json::from_slice(value).ok()
}

/// Returns whether the value of [`MIRROR_KEY`] is a mirror's state rather than a user's data.
pub fn is_mirror_state(value: &[u8]) -> bool {
    mirror_state(value).is_some()
}

/// Returns why a store has only a part of its data, or `None` if it is whole. `writer` comes from the store's access mode, and
/// `mirror_value` is the value of [`MIRROR_KEY`].
pub fn incomplete_copy(
    writer: Option<&str>,
    has_restore_key: bool,
    mirror_value: Option<&[u8]>,
) -> Option<&'static str> {
    let writer = writer.unwrap_or_default();
    let has_copied_all = mirror_value.and_then(mirror_state).is_some_and(|state| state.position.is_some());

    if writer.starts_with(RESTORE_WRITER_PREFIX) {
        Some("a restore is running or has failed. Finish it, or run `kvcli access read-write`")
    } else if has_restore_key {
        Some("a restore is running or has failed. Finish it, or run `kvcli delete __kvd_restore__`")
    } else if writer.starts_with(MIRROR_WRITER_PREFIX) && !has_copied_all {
        Some("a mirror has not copied all keys yet. Wait until `kvcli mirror status` says `following`")
    } else {
        None
    }
}
