//! `kvd cluster`: initializes or recovers a cluster, or runs a local three-member demo cluster.

mod demo;
mod init;
mod recover;

pub(crate) use demo::{start_demo, stop_demo};
pub(crate) use init::init;
pub(crate) use recover::recover;
