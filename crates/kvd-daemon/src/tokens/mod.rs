//! The `kvd token` command.

mod command;
mod storage;

pub(crate) use command::token;
