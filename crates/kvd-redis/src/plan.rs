//! The plan of a request, which is built from its parsed arguments.

use kvd_resp::error::RespError;
use kvd_types::{Command, Key};

use crate::action::Action;
use crate::reply::ReplyFormat;

/// The result of parsing a request's arguments.
pub type Built<'r> = Result<Plan<'r>, RespError>;

/// A parsed request that is ready to execute.
#[derive(Clone, Debug, PartialEq)]
pub enum Plan<'r> {
    /// A plain GET. It has its own variant because it is the most frequent command.
    Get(Key<'r>),
    /// Store commands to execute, and the format of the reply.
    Data(Commands<'r>, ReplyFormat),
    /// A command that the server handles itself.
    Action(Action<'r>),
}

/// The store commands for one request, which take effect atomically.
#[derive(Clone, Debug, PartialEq)]
pub enum Commands<'r> {
    One(Command<'r>),
    /// Several commands. If one fails, the others are still executed.
    Several(Vec<Command<'r>>),
}

/// Returns a plan with a single store command and the given reply format.
pub(crate) fn one(command: Command<'_>, format: ReplyFormat) -> Built<'_> {
    Ok(Plan::Data(Commands::One(command), format))
}

pub(crate) fn action(action: Action<'_>) -> Built<'_> {
    Ok(Plan::Action(action))
}
