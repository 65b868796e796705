//! Clients that compete for `SET NX PX` locks and never release them. No lock may be granted twice within its TTL.

use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::{RoundContext, scripts};
use crate::systems::resp::Reply;
use crate::time::pass;

/// The TTL of each lock. The TTLs differ so that some lock is about to expire whenever the leader changes.
const TTLS_MS: [u64; 3] = [450, 700, 950];

/// The pause between two attempts.
const RETRY: Duration = Duration::from_millis(10);

/// A successful lock acquisition. The server granted the lock at some time between the request and the response.
#[derive(Clone, Copy)]
pub(crate) struct Grant {
    ttl_ms: u64,
    sent: Instant,
    answered: Instant,
}

/// Tries to take each lock in turn until the round is over.
pub(crate) fn compete(context: &RoundContext, partition: usize, id: u32) -> Vec<Grant> {
    let mut random = SmallRng::seed_from_u64(u64::from(id) << 32 | context.clock.tick());
    let mut client = scripts::connect(context.any(&mut random), 0);
    let mut grants = Vec::new();

    for ttl_ms in TTLS_MS.into_iter().cycle().take_while(|_| !context.is_over()) {
        let key = context.key(partition, &format!("l/{ttl_ms}"));
        let ttl = ttl_ms.to_string();
        let sent = Instant::now();
        match context.timed(|| client.command(vec!["SET", &key, "1", "NX", "PX", &ttl])) {
            Ok(Reply::Done) => grants.push(Grant { ttl_ms, sent, answered: Instant::now() }),
            Ok(_) => {}
            Err(failure) => {
                context.note_failure(&failure);
                client = scripts::connect(context.any(&mut random), 0);
            }
        }
        pass(RETRY);
    }
    grants
}

/// Checks that no two grants of a lock are provably closer than its TTL minus `tolerance`, in whichever order they happened.
pub(crate) fn check(grants: &[Grant], tolerance: Duration) -> Result<(), String> {
    for (at, grant) in grants.iter().enumerate() {
        for other in grants[..at].iter().filter(|other| other.ttl_ms == grant.ttl_ms) {
            let gap = grant.answered.duration_since(other.sent).max(other.answered.duration_since(grant.sent));
            let ttl = Duration::from_millis(grant.ttl_ms);
            if gap + tolerance < ttl {
                return Err(format!(
                    "a lock expired early: its TTL is {ttl:?}, but it was granted twice within {gap:.1?}"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_grants_that_are_provably_too_close_are_reported() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        for (times, is_early) in [
            ([(0, 5), (680, 690)], false),
            ([(0, 5), (680, 689)], true),
            ([(680, 689), (0, 5)], true),
            // The server may have executed the slow request long after the fast request, so this is not a violation.
            ([(0, 2_000), (100, 105)], false),
        ] {
            let grants = times.map(|(sent, answered)| Grant {
                ttl_ms: 700,
                sent: start + ms(sent),
                answered: start + ms(answered),
            });
            assert_eq!(check(&grants, ms(10)).is_err(), is_early, "{times:?}");
        }
    }
}
