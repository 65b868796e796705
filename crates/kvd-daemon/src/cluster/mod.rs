//! `kvd cluster`: initializes, shrinks or recovers a cluster, drains a node, or runs a local three-member demo cluster.

mod demo;
mod init;
mod recover;
mod requests;

pub(crate) use demo::{demo_dirs, start_demo, stop_demo};
pub(crate) use init::{create_secrets, init};
pub(crate) use recover::recover;
pub(crate) use requests::{drain, shrink};
