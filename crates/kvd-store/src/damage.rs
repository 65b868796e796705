//! Adds the right recovery advice to errors about a damaged data directory. A standalone server is salvaged or restored
//! from a backup. A member or replica must instead copy its data from the cluster again.

use std::path::Path;

use anyhow::anyhow;
use kvd_files::quoted;
use kvd_journal::{Error, RealDisk};

use crate::data_dir::{PARTITIONS_DIR, SECRET_FILE, replica_of};

/// Converts `error`, adding recovery advice if it reports damage in the directory of a member or replica.
pub fn explain_damage(error: Error, dir: &Path) -> anyhow::Error {
    let finding = match &error {
        Error::Damaged { file, offset, what } => format!("{file} is damaged at byte {offset}: {what}"),
        Error::Missing { file, what } => format!("{file} is missing: {what}"),
        Error::NoMember { .. } => "the member has no intact snapshot".to_owned(),
        _ => return error.into(),
    };

    let path = quoted(dir);
    if let Some((node, _)) = replica_of(dir) {
        let node = quoted(&node);
        return anyhow!(
            "{finding}. Nothing was changed.
If other nodes have this partition, move {path} out of the data directory and start the node. It copies the partition again.
`kvd check {node}` lists all damaged replicas.
If this is the last copy, `kvd salvage {path} NEW-DIR` saves its keys as a standalone store"
        );
    }

    if matches!(&error, Error::Missing { file, .. } if file.contains("shared-journal")) {
        return anyhow!(
            "{finding}. Nothing was changed.
Move {path} back to {PARTITIONS_DIR}/NUMBER in its node's data directory, and repeat the command before you start the node.
Otherwise, `kvd salvage {path} NEW-DIR` saves the earlier writes as a standalone store"
        );
    }

    let is_node = dir.join(PARTITIONS_DIR).is_dir();
    // Return the original error unless the directory is known to belong to a cluster member or a node.
    if !is_node && !RealDisk::open(dir).and_then(|disk| kvd_journal::is_member(&disk)).unwrap_or(false) {
        return error.into();
    }

    let secret = if dir.join(SECRET_FILE).exists() {
        format!(", copy its {SECRET_FILE} into a new empty directory of the same name,")
    } else {
        String::new()
    };
    let last_copy = if is_node {
        format!("`kvd salvage {}/NUMBER NEW-DIR` saves one partition", quoted(&dir.join(PARTITIONS_DIR)))
    } else {
        format!("`kvd salvage {path} NEW-DIR` saves its keys")
    };
    anyhow!(
        "{finding}. Nothing was changed. Do not restore a cluster member from an older copy of its directory.
If the other members have a quorum, move {path} away{secret} and run `kvd start --join ADDRESS` with the cluster address of \
         another member.
If this is the last copy, {last_copy} as a standalone store"
    )
}
