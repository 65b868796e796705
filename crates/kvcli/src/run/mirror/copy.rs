//! Copies keys from an export into the target, so that each key has its old value until the new one is whole.
//!
//! An import commits each line of a large collection separately. Such a collection is therefore written to a *staging key*, which
//! is then renamed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, LazyLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_client::Format;
use kvd_rest::copies::MIRROR_KEY;
use kvd_types::{SLOTS, slot};
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::Mutex;

use super::Stopped;
use super::records::{Head, Lines, Name, RecordReader};
use super::target::Claim;

/// The size of a piece of an import's body.
const PIECE_BYTES: usize = 64 << 10;

/// A hash tag for each slot.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = BTreeMap::new();
    for tag in 0_u32.. {
        tags.entry(slot(tag.to_string().as_bytes())).or_insert(tag);
        if tags.len() == usize::from(SLOTS) {
            break;
        }
    }
    tags.into_values().collect()
});

/// Returns a key's staging key. It is in the same partition, so the rename is one commit.
pub(super) fn staging_key(name: &Name) -> Name {
    let tag = TAGS[usize::from(slot(&name.key))];
    Name { db: name.db, key: format!("{MIRROR_KEY}{{{tag}}}").into_bytes() }
}

/// The keys to copy.
pub(super) enum Selection {
    /// All keys. `replaces` says whether the target may have older values.
    All { replaces: bool },
    /// These keys. Each is removed from the set when the export has it.
    Only(BTreeSet<Name>),
}

/// Turns an export into the lines of imports.
pub(super) struct Copier {
    records: RecordReader,
    selection: Selection,
    /// Whether staging keys are used.
    uses_staging: bool,
    /// Whether the current key is copied.
    is_selected: bool,
    /// The key whose staging key is complete. No more lines are returned until it has been renamed.
    staged: Option<Name>,
}

impl Copier {
    /// Returns the next lines, or `None` after the export's trailer or a staged collection.
    async fn next_lines(&mut self) -> io::Result<Option<Lines>> {
        let mut lines = Lines::default();
        let mut read_bytes = 0;

        while read_bytes < PIECE_BYTES && self.staged.is_none() {
            let Some(record) = self.records.next().await? else { break };
            read_bytes += record.len();
            self.add(&record, &mut lines)?;
        }
        Ok((read_bytes > 0).then(|| lines.kept_alive()))
    }

    fn add(&mut self, record: &[u8], lines: &mut Lines) -> io::Result<()> {
        let head = Head::parse(record)?;
        let Some(name) = head.name()? else { return Ok(()) };

        if head.part == 0 {
            self.is_selected = match &mut self.selection {
                Selection::All { .. } => !name.is_state_key(),
                Selection::Only(names) => names.remove(&name),
            };
        }
        if !self.is_selected {
            return Ok(());
        }

        let replaces = !matches!(self.selection, Selection::All { replaces: false });
        if replaces && self.uses_staging && (head.more || head.part > 0) {
            let staging = staging_key(&name);
            if head.part == 0 {
                lines.delete(&staging);
            }
            lines.push(&with_key(record, &staging.key)?);
            self.staged = (!head.more).then_some(name);
        } else {
            // The import skips an item that has expired, and the key would then keep an older value.
            if replaces && head.part == 0 && head.expires_at_ms.is_some() {
                lines.delete(&name);
            }
            lines.push(record);
        }
        lines.items -= u64::from(head.more);
        lines.has_more = head.more;
        Ok(())
    }
}

/// Returns a record with another key.
fn with_key(record: &[u8], key: &[u8]) -> io::Result<Vec<u8>> {
    let key = to_raw_value(&STANDARD.encode(key))?;
    let mut fields: BTreeMap<&str, &RawValue> = serde_json::from_slice(record)?;

    fields.remove("key");
    fields.insert("key_b64", &key);
    Ok(serde_json::to_vec(&fields)?)
}

/// Renames a key's staging key to the key.
pub(super) async fn replace_with_staged(target: &Claim, name: &Name) -> Result<(), Stopped> {
    let database = target.client.database(name.db).expect("the database number is valid");
    let staging = staging_key(name);

    match database.rename(&staging.key, &name.key, true).await {
        Ok(Some(_)) => Ok(()),
        // The collection has expired.
        Ok(None) => Ok(database.delete(&name.key).await.map(drop)?),
        Err(error) => Err(error.into()),
    }
}

/// Copies the selected keys, and reports the written bytes to `progress`. Returns the keys of [`Selection::Only`] that the export
/// lacks.
pub(super) async fn copy(
    records: RecordReader,
    selection: Selection,
    target: &mut Claim,
    progress: impl Fn(usize) + Clone + Send + 'static,
) -> Result<BTreeSet<Name>, Stopped> {
    let uses_staging = target.uses_staging.get();
    let copier = Arc::new(Mutex::new(Copier { records, selection, uses_staging, is_selected: false, staged: None }));

    loop {
        let lines = futures_util::stream::try_unfold(Arc::clone(&copier), |copier| async move {
            let lines = copier.lock().await.next_lines().await?;
            Ok(lines.map(|lines| (lines, copier)))
        });
        target.write_all(Format::Json, lines, progress.clone()).await?;

        let Some(name) = copier.lock().await.staged.take() else { break };
        replace_with_staged(target, &name).await?;
    }

    Ok(match &mut copier.lock().await.selection {
        Selection::All { .. } => BTreeSet::new(),
        Selection::Only(absent) => std::mem::take(absent),
    })
}
