//! The `kvd token` command.

mod command;
mod file_access;
mod import;
mod storage;

pub(crate) use command::token;
