//! A copy of a key that is kept for reports.

use std::sync::Arc;

use kvd_rest::activity::ReportedKey;
use kvd_store::{Access, Principal};
use kvd_types::Database;

/// The number of bytes that are kept of each key.
const BYTES_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct LoggedKey {
    pub(super) database: Database,
    bytes: Arc<[u8]>,
    is_truncated: bool,
}

impl LoggedKey {
    pub(super) fn new(database: Database, key: &[u8]) -> LoggedKey {
        LoggedKey { database, bytes: key[..key.len().min(BYTES_MAX)].into(), is_truncated: key.len() > BYTES_MAX }
    }

    /// Returns the key if the client may read it. Permissions are prefixes, so a client that may read the start of a truncated
    /// key may also read the whole key.
    pub(super) fn report_to(&self, principal: &Principal) -> Option<ReportedKey> {
        let is_readable = principal.check_permission(&Access::Get(self.database, &[&self.bytes])).is_ok();
        is_readable.then(|| ReportedKey::new(self.bytes.to_vec(), self.is_truncated))
    }
}
