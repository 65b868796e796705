//! Groups the operations of openapi.json by their paths. Code generators create one class for each tag.

use serde_json::{Value, json};

use crate::route_path::Path;

struct Tag {
    name: &'static str,
    description: &'static str,
    /// The first path segment of each route in the group, not counting `/v1`.
    segments: &'static [&'static str],
}

const LISTED: &[Tag] = &[
    Tag {
        name: "keys",
        description: "Read, write, list and delete keys",
        segments: &["keys", "mget", "mset", "mdelete", "ttl", "incr", "history", "rollback", "copy", "rename"],
    },
    Tag { name: "transactions", description: "Run several operations atomically", segments: &["txn", "tx"] },
    Tag { name: "redis", description: "Run Redis commands", segments: &["redis"] },
    Tag { name: "watch", description: "Follow changes as server-sent events", segments: &["watch"] },
    Tag {
        name: "transfer",
        description: "Export and import keys and function libraries",
        segments: &["export", "import", "functions"],
    },
    Tag { name: "admin", description: "Manage the server, its cluster and its tokens", segments: &["admin"] },
];

/// The tag of every other route that has a key in its path.
const COLLECTIONS: Tag =
    Tag { name: "collections", description: "Use hashes, sets, lists, sorted sets and streams", segments: &[] };

/// The tag of all remaining routes.
const SERVER: Tag = Tag { name: "server", description: "Inspect the server and its cluster", segments: &[] };

/// Returns the name of the tag for the operations on `path`.
pub(super) fn of_path(path: &Path) -> &'static str {
    let templates = path.templates();
    let segment = templates[0].split('/').find(|segment| !matches!(*segment, "" | "v1")).unwrap_or_default();

    let unlisted = if matches!(path, Path::Key(..)) { &COLLECTIONS } else { &SERVER };
    LISTED.iter().find(|tag| tag.segments.contains(&segment)).unwrap_or(unlisted).name
}

/// Returns the document's list of tags.
pub(super) fn definitions() -> Value {
    let tags = LISTED.iter().chain([&COLLECTIONS, &SERVER]);
    tags.map(|tag| json!({"name": tag.name, "description": tag.description})).collect()
}
