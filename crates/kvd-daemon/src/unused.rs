//! Reports the flags that a command accepts but does not use. A file or a variable is not reported here, because it describes
//! the server for all commands.

use kvd_config::Loaded;

/// The settings that locate the cluster secrets.
const SECRETS: [&str; 3] = ["storage.dir", "cluster.secret_file", "cluster.extra_secret_file"];

/// The settings that matter only if data is written to disk.
const PERSISTENCE: [&str; 5] = [
    "storage.fsync",
    "storage.interval",
    "storage.keep_for",
    "storage.snapshot_interval",
    "storage.snapshot_journal_bytes",
];

/// A command that accepts the flags of a server, but does not start one.
#[derive(Clone, Copy)]
pub(crate) enum Tool {
    Init,
    Recover,
    Drain,
    Shrink,
    Rewind,
}

impl Tool {
    /// Returns a warning for each flag that has no effect on what this command does.
    pub(crate) fn unused_flags(self, loaded: &Loaded) -> Vec<String> {
        let not_saved = "saves no settings: pass the server's flags to `kvd start`";
        let (command, used, reason): (_, &[&str], _) = match self {
            Tool::Init => {
                ("cluster init", &["cluster.partitions", "history.deleted_keys", "history.versions"], not_saved)
            }
            Tool::Recover => ("cluster recover", &["history.deleted_keys", "history.versions"], not_saved),
            Tool::Drain => {
                ("cluster drain", &["cluster.address", "cluster.listen", "cluster.nodes"], "only contacts the node")
            }
            Tool::Shrink => ("cluster shrink", &["cluster.nodes"], "only contacts the nodes"),
            Tool::Rewind => ("rewind", &[], "reads the files of a persistent store"),
        };

        let unused = flags(loaded).filter(|(name, _)| !SECRETS.contains(name) && !used.contains(name));
        unused.map(|(_, flag)| format!("{flag} does not change the server, because `kvd {command}` {reason}")).collect()
    }
}

/// Returns a warning for each flag about persistence, if the server does not persist its data.
pub(crate) fn unused_in_memory(loaded: &Loaded) -> Vec<String> {
    let unused = flags(loaded).filter(|(name, _)| loaded.config.durability.is_none() && PERSISTENCE.contains(name));
    unused
        .map(|(_, flag)| format!("{flag} has no effect, because an in-memory server writes no data to disk"))
        .collect()
}

/// Returns the name and the flag of each setting that comes from the command line.
fn flags(loaded: &Loaded) -> impl Iterator<Item = (&str, &str)> {
    let origins = loaded.layers.settings().map(|(name, setting)| (name, setting.origin.as_str()));
    origins.filter(|(_, origin)| origin.starts_with("--"))
}
