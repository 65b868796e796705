//! The reasons why a store or a Raft group refuses writes. They are kept apart from the alarms, which move the leadership and
//! block rolling restarts.

use kvd_engine::{Engine, Pause};

use crate::cluster::MemberInfo;
use crate::protocol::wire::Alarm;

const MEMORY_FULL: &str = "the memory limit is reached. Delete keys, or raise memory.max. \
                           If every key may be lost, set memory.policy to evict";

const DISK_FULL: &str = "the disk is full. Writes resume when space is freed";

const DISK_NEARLY_FULL: &str = "the disk is too full for large writes. They resume when space is freed";

/// Returns the code and the description of each reason why a standalone store or a leader refuses writes.
pub fn store_refusals(engine: &Engine) -> Vec<(&'static str, String)> {
    let mut refusals = Vec::from_iter(journal_refusal(engine));
    if engine.is_refusing_for_memory() {
        refusals.push(("memory", MEMORY_FULL.to_owned()));
    }
    if let Some(mode) = engine.read_only() {
        let writer = mode.writer().map(|writer| format!(", except for the writer {writer}")).unwrap_or_default();
        let reason = mode.reason().map(|reason| format!(": {reason}")).unwrap_or_default();
        refusals.push(("read-only", format!("the store is read-only{writer}{reason}")));
    }
    refusals
}

fn journal_refusal(engine: &Engine) -> Option<(&'static str, String)> {
    let durability = engine.durability()?;
    if let Some(failure) = durability.failure {
        return Some(("journal", format!("the journal has failed: {failure}. Fix the cause and restart the server")));
    }
    match durability.pause {
        Some(Pause::System(reason)) => Some(("resources", reason)),
        Some(Pause::Space(reason) | Pause::Unwritten(reason)) => Some(("disk", reason)),
        None if durability.is_full => Some(("disk", DISK_FULL.to_owned())),
        None => engine.is_refusing_large_writes().then(|| ("disk", DISK_NEARLY_FULL.to_owned())),
    }
}

/// Returns why a group refuses writes, on its leader. The alarms of followers count only if they leave no quorum.
pub(crate) fn group_refusals(engine: &Engine, leader: u64, members: &[MemberInfo], alarms: &[Alarm]) -> Vec<Alarm> {
    let mut refusals = Vec::new();
    if let Some(leader_info) = members.iter().find(|member| member.id == leader) {
        for (code, detail) in store_refusals(engine) {
            refusals.push(Alarm {
                member: leader,
                address: leader_info.address.clone(),
                code: code.to_owned(),
                detail,
            });
        }
    }

    let voters: Vec<u64> = members.iter().filter(|member| member.is_voter).map(|member| member.id).collect();
    let of_voters = alarms.iter().filter(|alarm| voters.contains(&alarm.member));
    let unwritable: Vec<Alarm> = of_voters.filter_map(Alarm::to_refusal).collect();
    if 2 * unwritable.len() >= voters.len() {
        refusals.extend(unwritable.into_iter().filter(|refusal| refusal.member != leader));
    }
    refusals
}

impl Alarm {
    /// Returns the refusal that this alarm causes if a quorum needs its member, or `None` if the member can store entries.
    pub fn to_refusal(&self) -> Option<Alarm> {
        let code = match &*self.code {
            "disk-full" => "disk",
            "log-failed" => "journal",
            "unreachable" | "lost-log" | "snapshot-failed" | "unsupported-version" => "no-quorum",
            _ => return None,
        };
        Some(Alarm { code: code.to_owned(), ..self.clone() })
    }
}
