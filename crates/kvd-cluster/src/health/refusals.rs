//! The reasons why a store or a Raft group refuses writes. They are kept apart from the alarms, which move the leadership and
//! block rolling restarts.

use kvd_engine::{Engine, Pause};

use crate::cluster::{Cluster, MemberInfo};
use crate::protocol::wire::{Alarm, DiskShortage, Status};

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

impl Cluster {
    /// Returns why the group refuses writes, on its leader. The problems of followers count only if the leader needs them.
    pub(crate) fn refusals(&self, members: &[MemberInfo], alarms: &[Alarm]) -> Vec<Alarm> {
        let mut refusals = Vec::new();
        if let Some(leader) = members.iter().find(|member| member.id == self.id()) {
            refusals
                .extend(store_refusals(&self.engine).into_iter().map(|(code, detail)| refusal(leader, code, detail)));
        }

        let voters: Vec<_> = members.iter().filter(|member| member.is_voter).collect();
        let unwritable: Vec<Alarm> = voters.iter().filter_map(|voter| self.refusal_of(voter, alarms)).collect();
        let lacks_follower_disks = self.engine.is_disk_full() && !self.log.is_full();
        if 2 * unwritable.len() >= voters.len() || lacks_follower_disks {
            refusals.extend(unwritable.into_iter().filter(|refusal| refusal.member != self.id()));
        } else if !unwritable.is_empty() {
            let needed = self.quorum_space.needed_followers();
            let blocks_writes = |refusal: &Alarm| refusal.code == "disk" && needed.contains(&refusal.member);
            refusals.extend(unwritable.into_iter().filter(blocks_writes));
        }
        refusals
    }

    /// Returns the refusal that a voter causes if a quorum needs it.
    fn refusal_of(&self, voter: &MemberInfo, alarms: &[Alarm]) -> Option<Alarm> {
        let by_alarm = alarms.iter().filter(|alarm| alarm.member == voter.id).find_map(Alarm::to_refusal);
        by_alarm.or_else(|| {
            let is_nearly_full = self.status_of(voter.id)?.shortage? == DiskShortage::RefusesLargeWrites;
            is_nearly_full.then(|| refusal(voter, "disk", DISK_NEARLY_FULL.to_owned()))
        })
    }

    /// Returns whether followers with plenty of disk space form a quorum. Otherwise, another leader would refuse writes too.
    pub(crate) fn has_spare_disks(&self) -> bool {
        let members = self.applier.members();
        let has_space = |status: Status| status.problem.is_none() && status.shortage.is_none();
        let followers = members.ids().filter(|id| *id != self.id());
        members.is_quorum(&followers.filter(|id| self.status_of(*id).is_some_and(has_space)).collect())
    }

    pub(crate) fn disk_shortage(&self) -> Option<DiskShortage> {
        if self.engine.is_refusing_large_writes() {
            return Some(DiskShortage::RefusesLargeWrites);
        }
        self.log.snapshots().is_low_on_disk(self.engine.snapshot_bytes()).then_some(DiskShortage::Low)
    }
}

fn refusal(member: &MemberInfo, code: &str, detail: String) -> Alarm {
    Alarm { member: member.id, address: member.address.clone(), code: code.to_owned(), detail }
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
