//! Gives the `kvd` service group read access to private files that root creates for the server.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context;
use rustix::fs::{Gid, chown};

const GROUP: &str = "kvd";

/// Returns the ID of the `kvd` group, or `None` if the service is not installed.
pub(crate) fn service_group() -> Option<Gid> {
    let groups = fs::read_to_string("/etc/group").ok()?;
    let line = groups.lines().find_map(|line| line.strip_prefix(GROUP)?.strip_prefix(':'))?;
    line.split(':').nth(1)?.parse().ok().map(Gid::from_raw)
}

/// Assigns a file to `group` and sets its mode to 0640.
pub(crate) fn grant_read(group: Gid, path: &Path) -> anyhow::Result<()> {
    let chowned = chown(path, None, Some(group)).map_err(io::Error::from);
    chowned
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o640)))
        .with_context(|| format!("cannot give the server's group read access to {}", path.display()))
}
