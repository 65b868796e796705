//! The errors that a member returns for requests.

use openraft::errors::{ClientWriteError, RaftError};

use crate::protocol::types::Types;

/// The reason why a member rejected or could not complete a request.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("this member is not the leader")]
    NotLeader,
    #[error("cannot reach a quorum of the cluster")]
    NoQuorum,
    #[error("the membership is unchanged: {0}")]
    Members(String),
    #[error("this member has stopped: {0}")]
    Stopped(String),
}

pub(crate) fn refused(error: &RaftError<Types, ClientWriteError<Types>>) -> ClusterError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::PreconditionFailed(_)) => {
            ClusterError::NotLeader
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            ClusterError::Stopped("it has lost the leadership, and the change may still take effect".to_owned())
        }
        RaftError::APIError(error) => ClusterError::Members(error.to_string()),
        RaftError::Fatal(fatal) => ClusterError::Stopped(fatal.to_string()),
    }
}
