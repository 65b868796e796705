//! Converts store errors for REST and for the Redis protocol. The conversions belong to the store, because nodes send
//! errors to each other in rendered form.

use crate::auth::authorize::{Denied, Subject};
use crate::budget::account::NoRoom;
use std::fmt;

use kvd_resp::error::{
    LOADING, NO_AUTH, NO_CHANNEL_PERMISSION, NO_KEY_PERMISSION, NO_LEADER, RespError, no_permission, refusal,
};
use kvd_rest::body::{Format, Message as _};
use kvd_rest::problem::Problem;
use kvd_rest::response::ResponseBuilder;
use kvd_two_phase::Rejection;
use tracing::error;

use super::StoreError;

/// An error from another node: its REST form, and its Redis form if the node sent one.
#[derive(Clone, Debug)]
pub struct RemoteError(Problem, Option<String>);

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Problem {
        match error {
            StoreError::Engine(error) => ResponseBuilder::default().request_error(error),
            StoreError::Denied(denied) => Problem::forbidden(denied.detail()),
            StoreError::InvalidToken => Problem::wrong_token(),
            StoreError::Loading(progress) => Problem::loading(progress),
            StoreError::NoLeader => Problem::no_leader(),
            StoreError::Behind(revision) => Problem::behind(revision),
            StoreError::NoResponseMemory => Problem::busy(),
            StoreError::NoRoom(no_room) => no_room.into(),
            StoreError::CommitsNotKept(why) => Problem::commits_not_kept(why),
            StoreError::Internal => Problem::internal(),
            StoreError::TransactionBusy => Problem::transaction_busy(),
            StoreError::TransactionEnded => Problem::transaction_ended(),
            StoreError::TransactionsFull(exceeded) => Problem::transactions_full(exceeded),
            StoreError::OtherDatabase(bound, other) => Problem::other_database(bound, other),
            StoreError::KeysLocked => Problem::keys_held(),
            StoreError::DecisionUnknown => Problem::decision_unknown(),
            StoreError::SecondPartition(keys) => Problem::cross_partition(*keys),
            StoreError::ListAcrossPartitions => Problem::list_across_partitions(),
            StoreError::ReadAcrossPartitions => Problem::read_across_partitions(),
            StoreError::WatchAcrossPartitions => Problem::from_across_partitions(),
            StoreError::MembersUnchanged(why) => Problem::members_unchanged(why),
            StoreError::BadTokens(why) => Problem::bad_configuration(why),
            StoreError::InMemory => Problem::in_memory(),
            StoreError::JournalFailed(why) => Problem::journal_failed(why),
            StoreError::SnapshotFailed(why) => Problem::no_snapshot(why),
            StoreError::Shortage(why) => Problem::shortage(why),
            StoreError::DiskFull(why) => Problem::no_room(why),
            StoreError::Unhealthy(why) => Problem::unhealthy(why),
            StoreError::Explained(error, message) => Problem::from(*error).with_detail(message),
            StoreError::Remote(RemoteError(problem, _)) => problem,
        }
    }
}

impl From<NoRoom> for Problem {
    fn from(NoRoom { needed_bytes, free_bytes }: NoRoom) -> Problem {
        Problem::request_without_room(needed_bytes, free_bytes)
    }
}

impl From<NoRoom> for StoreError {
    fn from(no_room: NoRoom) -> StoreError {
        StoreError::NoRoom(no_room)
    }
}

impl From<Denied> for Problem {
    fn from(denied: Denied) -> Problem {
        StoreError::from(denied).into()
    }
}

impl From<Problem> for StoreError {
    fn from(problem: Problem) -> StoreError {
        StoreError::Remote(RemoteError(problem, None))
    }
}

impl StoreError {
    /// Returns the Redis error. `command` is the name of the command that failed.
    pub fn to_resp(&self, command: &str) -> RespError {
        match self {
            StoreError::Engine(error) => refusal(error),
            StoreError::Denied(denied) => match (denied.token_name(), denied.subject()) {
                (None, _) => NO_AUTH.into(),
                (_, Subject::Key) => NO_KEY_PERMISSION.into(),
                (_, Subject::Channel) => NO_CHANNEL_PERMISSION.into(),
                // Do not use `command` here. A flush may have been batched with later commands, so the name may be wrong.
                (Some(name), Subject::AllDatabases) => no_permission(name, "flushall"),
                (Some(name), Subject::Database) => no_permission(name, "flushdb"),
                (Some(name), Subject::Other) => no_permission(name, command),
            },
            StoreError::InvalidToken => NO_AUTH.into(),
            StoreError::Loading(_) => LOADING.into(),
            StoreError::Internal => "ERR internal error; see the server log for details".into(),
            StoreError::InMemory => "ERR cannot take a snapshot because the server runs with --in-memory".into(),
            StoreError::JournalFailed(why) => format!("MISCONF the journal has failed: {why}").into(),
            StoreError::KeysLocked | StoreError::NoResponseMemory => format!("TRYAGAIN {self}").into(),
            StoreError::NoRoom(_) => format!("OOM {self}").into(),
            StoreError::Remote(RemoteError(_, Some(text))) => text.clone().into(),
            _ if self.is_no_leader() => NO_LEADER.into(),
            _ if self.code() == "outcome-unknown" => format!("MISCONF {self}").into(),
            _ => format!("ERR {self}").into(),
        }
    }

    /// Returns the error's stable code, such as `tx-busy`. Only the code identifies an error from another node.
    pub fn code(&self) -> String {
        Problem::from(self.clone()).code().to_owned()
    }

    /// Returns whether nothing was done because no leader was reached.
    pub fn is_no_leader(&self) -> bool {
        Problem::from(self.clone()).is_no_leader()
    }

    /// Estimates the memory that the keys in this error use.
    pub fn key_bytes(&self) -> usize {
        let problem = Problem::from(self.clone());
        problem.errors().iter().map(|item| size_of_val(item) + item.key.as_ref().map_or(0, |key| key.len())).sum()
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Problem::from(self.clone()).detail())
    }
}

impl From<StoreError> for Rejection {
    fn from(error: StoreError) -> Rejection {
        let text = error.to_resp("").into_owned();
        Rejection { problem: Problem::from(error).encode(Format::Cbor, false).into(), text }
    }
}

impl From<Rejection> for StoreError {
    fn from(Rejection { problem, text }: Rejection) -> StoreError {
        match Problem::decode(Format::Cbor, &problem) {
            Ok(problem) => StoreError::Remote(RemoteError(problem, Some(text))),
            Err(error) => {
                error!(%error, "cannot decode a partition's error");
                StoreError::Internal
            }
        }
    }
}
