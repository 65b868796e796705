//! Handles the events that make a cluster member stop serving (removal, a replaced store, or a halt), and decides
//! whether the server then exits or restarts.

use std::sync::Arc;

use anyhow::{anyhow, bail};
use kvd_cluster::Halt;
use kvd_config::Config;
use kvd_files::quoted;
use tracing::warn;

use super::member::Member;
use super::rejoin::{request_rejoin, stay_removed};

pub(crate) const REMOVED: &str =
    "this server was removed from its cluster: to add it again, start it with an empty data directory and --join";

/// The action that the caller must take after the server has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Exit.
    Stopped,
    /// Start the server again, to load the leader's snapshot or to rejoin the cluster.
    Restart,
}

/// The reason why a member stops serving.
pub enum Departure {
    /// An operator has removed the member.
    Removed,
    /// The leader's snapshot has replaced the member's store.
    Replaced,
    Halted(Halt),
}

impl Departure {
    /// Waits until this member is removed, halts, or has its store replaced.
    pub async fn of(member: &Member) -> Departure {
        tokio::select! {
            biased;
            halt = member.cluster().halted() => Departure::Halted(halt),
            () = member.cluster().is_replaced() => Departure::Replaced,
            () = member.cluster().is_removed() => Departure::Removed,
        }
    }

    /// Decides whether the server exits or restarts, and prepares the restart. Fails if an operator must intervene.
    pub fn prepare(self, config: &Config, member: Option<&Arc<Member>>) -> anyhow::Result<End> {
        match self {
            Departure::Removed if !config.cluster.nodes.is_empty() => {
                let member = member.ok_or_else(|| anyhow!("only a cluster member can be removed"))?;
                // A node that was removed while it was down, or at another address, has never been active.
                if member.cluster().was_active() {
                    stay_removed(config)?;
                }

                warn!("this node was removed from its cluster");
                request_rejoin(config, member).map(|()| End::Restart)
            }
            Departure::Removed => {
                warn!("{REMOVED}");
                Ok(End::Stopped)
            }
            Departure::Replaced => Ok(End::Restart),
            Departure::Halted(halt @ Halt::LostLog) => {
                warn!("{halt}. This member now rejoins the cluster under a new ID");
                request_rejoin(config, member.ok_or_else(|| anyhow!("only a cluster member can halt"))?)?;
                Ok(End::Restart)
            }
            Departure::Halted(halt @ Halt::Diverged(_)) => {
                let dir = quoted(&config.data_dir);
                let mut saved = config.data_dir.clone();
                saved.as_mut_os_string().push(".saved");
                let saved = quoted(&saved);

                bail!(
                    "{halt}. This happens when another member was restored from an older copy. This member has stopped and keeps \
                     its data, which may include acknowledged writes that the cluster has lost. To export the data, run `kvd \
                     salvage {dir} {saved}`, start a standalone server on {saved}, and run `kvcli export`. To rejoin, move {dir} \
                     away and start with --join. See \"A member has diverged\" in docs/cluster.md"
                )
            }
        }
    }
}
