//! Tests that a member of a release before 0.6 is refused, whichever side sends the requests.

use crate::members::group::{Group, LONG_ELECTION};
use crate::members::{faults, time};

const LEVEL_OF_0_5: u8 = 11;

const LEVEL_OF_0_6: u8 = 12;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_leader_is_deposed_and_does_not_count_until_it_is_upgraded() {
    let _alone = faults::INJECTION_LOCK.read().await;
    let mut group = Group::of_three(1, LONG_ELECTION).await;
    let old = group.working_leader().await;
    let health = |group: &Group| {
        let mut others = group.running.iter().filter(|(id, _)| **id != old);
        others.find_map(|(_, member)| member.cluster.health())
    };

    // The other members elect a leader only if they refuse the appends of the old one.
    group.network.set_level(old, LEVEL_OF_0_5);
    let has_alarm = async || health(&group)?.alarms.into_iter().find(|alarm| alarm.code == "unsupported-version");
    let alarm = time::until("the alarm of another leader", has_alarm).await;
    assert_eq!(alarm.member, group.running[&old].cluster.id());
    assert!(alarm.detail.ends_with("Upgrade that member to 0.6 or later"), "{}", alarm.detail);

    let leader = group.working_leader().await;
    let members = group.running[&leader].cluster.members();
    let refused = members.iter().find(|member| member.id == alarm.member).unwrap();
    assert_eq!(refused.behind, None, "the leader has never heard from this member, so it cannot know its lag");

    group.network.set_level(old, LEVEL_OF_0_6);
    time::until("three current voters", async || health(&group).filter(|health| health.current == 3)).await;
}
