//! `kvd cluster`: initializes or recovers a cluster, or runs a local three-member demo cluster.

mod init;
mod recover;
mod trial;

pub(crate) use init::init;
pub(crate) use recover::recover;
pub(crate) use trial::{begin, end};
