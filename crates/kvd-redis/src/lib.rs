//! The Redis commands. A command is one table row and one function, which serve connections, MULTI and scripts alike.
//!
//! A row's [`Handler`] says what its function does. Most functions are *operations*, which the engine calls with their keys; see
//! [`kvd_types::Operation`]. The others translate a request into a [`Plan`]: the engine's typed commands for the most frequent
//! requests, or an [`Action`] that the server executes.
//!
//! | Module | Purpose |
//! |---|---|
//! | `commands` | The rows and functions by group, and the lookup of a name |
//! | `spec`, `flags`, `key_positions`, `group` | The columns of a row |
//! | `plan`, `action`, `operations` | What a request becomes |
//! | `reply` | The replies of typed commands |
//! | `docs`, `syntax` | The replies of COMMAND and HELP |
//! | `arguments`, `members`, `random`, `scan` | Code that the operations on several types share |
//! | `glob`, `compare`, `lcs` | Glob matching, digests, and the longest common subsequence |

mod action;
pub mod arguments;
mod commands;
mod compare;
pub mod docs;
mod encoder;
mod flags;
pub mod glob;
mod group;
mod key_positions;
pub mod lcs;
mod members;
mod operations;
mod ordering;
mod plan;
mod random;
pub mod reply;
mod scan;
mod spec;
mod syntax;

pub use action::{
    Action, BlockingCommand, ClientAttribute, ClientCondition, ClientFilter, ClientType, Cluster, CommandFilter,
    Credentials, Diagnostics, Eval, Function, Hello, Kill, Messages, Naming, Policy, ReplyMode, Scan, Sort, Source,
    TimeoutArgument, Tracking, TrackingMode, TrackingOptions, Unblock, Wait,
};
pub use commands::{COMMANDS, GET, find, lookup};
pub use encoder::TransactionEncoder;
pub use flags::Flags;
pub use group::Group;
pub use key_positions::KeyPositions;
pub use plan::{Built, Commands, Plan};
pub use spec::{CommandSpec, Handler, Timeout};
