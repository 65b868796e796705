//! Records: what the members keep beside the keys, for writes across partitions. They change with a commit that carries a mark,
//! and a new leader finds them. Knows nothing of what they say.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use minicbor::bytes::ByteVec;

use crate::cluster::Cluster;
use crate::note::{RECORDS_LEVEL, from_bytes};

/// All records, by their keys.
pub type Records = BTreeMap<ByteVec, ByteVec>;

/// As long as one of these exists, the member begins no other reign. So work that was let in by one reign commits in no other.
pub struct InReign(#[expect(dead_code, reason = "it is only counted")] Arc<()>);

/// Applies a mark: in CBOR, a map from keys to their new records, or to null.
pub(crate) fn apply(records: &mut Option<Records>, mark: &[u8]) -> io::Result<()> {
    let mut all = records.take().unwrap_or_default();
    for (key, record) in from_bytes::<BTreeMap<ByteVec, Option<ByteVec>>>(mark)? {
        match record {
            Some(record) => all.insert(key, record),
            None => all.remove(&key),
        };
    }
    *records = Some(all).filter(|all| !all.is_empty());
    Ok(())
}

impl Cluster {
    /// This member's reign, and the records that most members have. None unless it leads.
    pub fn records(&self) -> Option<(u64, Records)> {
        let (_, known) = self.helm.known();
        (self.reign()? == known.reign).then(|| (known.reign, known.records.unwrap_or_default()))
    }

    /// Whether all members understand marks.
    pub fn takes_marks(&self) -> bool {
        self.helm.level() >= RECORDS_LEVEL
    }

    /// None unless this is the member's reign.
    pub fn in_reign(&self, reign: u64) -> Option<InReign> {
        // In this order: a reign that begins after the look sees the count.
        let kept = InReign(Arc::clone(&self.helm.unfinished));
        (self.reign() == Some(reign)).then_some(kept)
    }
}
