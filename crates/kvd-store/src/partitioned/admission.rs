//! Admission control. A worker thread lets only so many client requests into the partitions at a time, and the others wait in
//! order. Without a limit, overload would fill the queues of all nodes with client requests. Status reports would then arrive
//! too late, and requests in flight to a node that seems lost would end with an unknown outcome.
//!
//! A waiting request has had no effect yet, and its connection reads no further requests. The steps of a request that has been
//! admitted, and all other messages between nodes, bypass the limit.

use std::pin::Pin;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::map::Map;

/// The most requests in flight from one worker thread. A request counts once for each of its partitions.
const IN_FLIGHT_MAX: u32 = 512;

/// A request stops counting after this long, so that a locked key or a slow script does not block the others.
const COUNTED_MAX: Duration = Duration::from_secs(1);

/// How much a request counts towards the limit.
pub(crate) struct Weight(u32);

impl Weight {
    /// A request does not count if one of its partitions has no leader. It only waits, and must not delay the other partitions.
    pub(crate) fn of(map: &Map, partitions: impl IntoIterator<Item = u16>) -> Weight {
        let count = partitions.into_iter().try_fold(0, |count, partition| map.leader(partition).map(|_| count + 1));
        Weight(count.unwrap_or(0).min(IN_FLIGHT_MAX))
    }
}

pub(crate) struct Admission(Semaphore);

impl Default for Admission {
    fn default() -> Admission {
        Admission(Semaphore::new(IN_FLIGHT_MAX as usize))
    }
}

impl Admission {
    /// Runs `request` when it is its turn. The caller pins the future, so that it is stored only once.
    pub(crate) async fn run<T>(&self, weight: Weight, mut request: Pin<&mut impl Future<Output = T>>) -> T {
        if weight.0 == 0 {
            return request.await;
        }
        let permits = self.0.acquire_many(weight.0).await;
        match timeout(COUNTED_MAX, &mut request).await {
            Ok(result) => result,
            Err(_) => {
                drop(permits);
                request.await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stuck_requests_delay_others_for_a_limited_time() {
        let admission = Admission::default();
        let started = Instant::now();
        let stuck = pin!(pending());
        let quick = pin!(async { started.elapsed() });

        let waited = tokio::select! {
            biased;
            () = admission.run(Weight(IN_FLIGHT_MAX), stuck) => unreachable!("the request never ends"),
            waited = admission.run(Weight(1), quick) => waited,
        };
        assert_eq!(waited, COUNTED_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn request_without_a_leader_does_not_count() {
        let admission = Admission::default();
        let started = Instant::now();
        let stuck = pin!(pending());
        let quick = pin!(async { started.elapsed() });

        let waited = tokio::select! {
            biased;
            () = admission.run(Weight::of(&Map::default(), 0..256), stuck) => unreachable!("the request never ends"),
            waited = admission.run(Weight(IN_FLIGHT_MAX), quick) => waited,
        };
        assert_eq!(waited, Duration::ZERO);
    }
}
