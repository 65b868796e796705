//! The groups of commands, which COMMAND DOCS and the ACL categories report.

/// The group under which the Redis documentation lists a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    String,
    Generic,
    PubSub,
    Connection,
    Server,
    Transactions,
    Bitmap,
    Scripting,
    Cluster,
    Hash,
    Set,
    List,
    SortedSet,
    Stream,
    HyperLogLog,
    Geo,
}

impl Group {
    /// Returns the group's name as COMMAND DOCS reports it.
    pub fn name(self) -> &'static str {
        match self {
            Group::String => "string",
            Group::Generic => "generic",
            Group::PubSub => "pubsub",
            Group::Connection => "connection",
            Group::Server => "server",
            Group::Transactions => "transactions",
            Group::Bitmap => "bitmap",
            Group::Scripting => "scripting",
            Group::Cluster => "cluster",
            Group::Hash => "hash",
            Group::Set => "set",
            Group::List => "list",
            Group::SortedSet => "sorted-set",
            Group::Stream => "stream",
            Group::HyperLogLog => "hyperloglog",
            Group::Geo => "geo",
        }
    }
}
