//! Overlapping rounds. A *round* is a request to other members that serves all callers who were waiting when it started, such as
//! a batch of commits or a confirmation of reads. If only one round were in flight, a caller would wait for the end of the
//! current round, and then for its own.
//!
//! Each round costs CPU time, so rounds overlap only as far as that shortens the wait. The time that a round takes beyond the
//! round trip is spent on processors and disks, where more rounds only lengthen the queues.
//!
//! - Rounds do not overlap if the members are close together, or if most of a round is such processing.
//! - Otherwise they are spread over the round trip, because a burst of callers would fill all slots at once. The spacing grows
//!   with the processing.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::time::{Instant, Sleep, sleep_until};

/// The most rounds in flight.
pub(crate) const ROUNDS_MAX: usize = kvd_engine::GROUPS_MAX;

/// The most rounds that start within one round trip. The other slots are for rounds that take longer.
const ROUNDS_PER_ROUND_TRIP: u32 = 6;

/// The shortest spacing of overlapping rounds. Below this round trip time, rounds do not overlap.
const SPACING_MIN: Duration = Duration::from_micros(400);

/// How often the round trip time can be raised.
const SAMPLING_PERIOD: Duration = Duration::from_secs(1);

/// The rounds in flight. Each is a future that returns whether it has succeeded, and that runs only during [`Rounds::next`].
pub struct Rounds<F: Future> {
    in_flight: FuturesOrdered<F>,
    /// The timing of each round in flight, oldest first.
    timings: VecDeque<Timing>,
    /// The smoothed duration of a round.
    latency: Duration,
    /// The shortest sample since the members last moved apart.
    round_trip: Duration,
    /// The shortest sample of the current period.
    recent_round_trip: Duration,
    period_start: Instant,
    timer: Pin<Box<Sleep>>,
}

/// The start of a round, and the time after it at which the round misses its deadline.
struct Timing {
    start: Instant,
    timeout: Duration,
}

/// The outcome of a round.
pub struct Finished {
    pub has_succeeded: bool,
    pub took: Duration,
    /// How long the round was allowed to take.
    pub timeout: Duration,
}

impl<F: Future<Output = bool>> Default for Rounds<F> {
    fn default() -> Rounds<F> {
        let now = Instant::now();
        Rounds {
            in_flight: FuturesOrdered::new(),
            timings: VecDeque::new(),
            latency: Duration::ZERO,
            round_trip: Duration::MAX,
            recent_round_trip: Duration::MAX,
            period_start: now,
            timer: Box::pin(sleep_until(now)),
        }
    }
}

impl<F: Future<Output = bool>> Rounds<F> {
    /// Returns the number of rounds in flight.
    pub fn count(&self) -> usize {
        self.timings.len()
    }

    /// Returns when the oldest round in flight has started.
    pub fn oldest_start(&self) -> Option<Instant> {
        self.timings.front().map(|timing| timing.start)
    }

    /// Returns the timeout of the oldest round in flight, if that round has missed its deadline.
    pub(crate) fn exceeded_timeout(&self) -> Option<Duration> {
        let Timing { start, timeout } = self.timings.front()?;
        (start.elapsed() > *timeout).then_some(*timeout)
    }

    /// Returns whether a round may start now.
    pub fn may_start(&self) -> bool {
        self.timings.is_empty() || self.next_start().is_some_and(|start| start <= Instant::now())
    }

    /// Returns whether another round can start before one of those in flight ends.
    pub fn can_overlap(&self) -> bool {
        self.next_start().is_some()
    }

    fn next_start(&self) -> Option<Instant> {
        let newest_start = self.timings.back().filter(|_| self.count() < ROUNDS_MAX)?.start;
        let processing = self.latency.saturating_sub(self.round_trip);
        if self.round_trip < SPACING_MIN || self.round_trip == Duration::MAX || processing / 2 > self.round_trip {
            return None;
        }

        let spacing = SPACING_MIN.max(self.round_trip / ROUNDS_PER_ROUND_TRIP).max(processing / 2);
        Some(newest_start + spacing)
    }

    /// Starts a round that has no deadline.
    pub fn start(&mut self, round: F) {
        self.start_with_timeout(round, Duration::MAX);
    }

    /// Starts a round whose deadline is `timeout` from now. The owner must poll [`exceeded_timeout`](Rounds::exceeded_timeout).
    pub(crate) fn start_with_timeout(&mut self, round: F, timeout: Duration) {
        self.in_flight.push_back(round);
        self.timings.push_back(Timing { start: Instant::now(), timeout });
    }

    /// Abandons all rounds in flight.
    pub fn clear(&mut self) {
        self.in_flight = FuturesOrdered::new();
        self.timings.clear();
    }

    /// Waits until the oldest round ends. If callers are waiting, it also returns `None` once another round may start. This is
    /// cancel safe.
    ///
    /// The timer can be a millisecond late, which is a whole round trip between zones. The owner must therefore also check
    /// [`may_start`](Rounds::may_start) when a caller arrives.
    pub async fn next(&mut self, has_callers: bool) -> Option<Finished> {
        let next_start = self.next_start().filter(|_| has_callers);
        if let Some(next_start) = next_start.filter(|start| *start != self.timer.deadline()) {
            self.timer.as_mut().reset(next_start);
        }

        tokio::select! {
            biased;
            Some(has_succeeded) = self.in_flight.next() => Some(self.finish(has_succeeded)),
            () = &mut self.timer, if next_start.is_some() => None,
            else => pending().await,
        }
    }

    fn finish(&mut self, has_succeeded: bool) -> Finished {
        let Timing { start, timeout } = self.timings.pop_front().expect("each round has a start");
        let took = start.elapsed();
        if has_succeeded {
            // One stalled round must not stop the overlap for long.
            let sample = took.min(2 * self.latency);
            self.latency = if self.latency.is_zero() { took } else { (7 * self.latency + sample) / 8 };
            self.note_round_trip(took);
        }
        Finished { has_succeeded, took, timeout }
    }

    /// Records an upper bound of the round trip time. Rounds that also wait for disks need such samples from other requests.
    pub(crate) fn note_round_trip(&mut self, sample: Duration) {
        // The samples from before a pause are not recent.
        let period = self.period_start.elapsed();
        self.recent_round_trip = if period < 2 * SAMPLING_PERIOD { self.recent_round_trip.min(sample) } else { sample };
        self.round_trip = self.round_trip.min(sample);
        if period < SAMPLING_PERIOD {
            return;
        }

        // Queues also lengthen the samples, but unevenly. If the typical round is hardly longer than the shortest, the members
        // have moved apart.
        let recent = std::mem::replace(&mut self.recent_round_trip, Duration::MAX);
        if recent >= self.latency * 2 / 3 {
            self.round_trip = recent;
        }
        self.period_start = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;

    use super::*;

    type TimedRounds = Rounds<BoxFuture<'static, bool>>;

    fn round(duration: Duration) -> BoxFuture<'static, bool> {
        let end = sleep_until(Instant::now() + duration);
        Box::pin(async move {
            end.await;
            true
        })
    }

    /// Starts rounds of `duration` whenever it may, for ten times that long. Returns the most rounds in flight in the second
    /// half.
    async fn most_in_flight(rounds: &mut TimedRounds, round_trip: Duration, duration: Duration) -> usize {
        let begun = Instant::now();
        let mut most = 0;
        while begun.elapsed() < 10 * duration {
            if rounds.may_start() {
                rounds.start(round(duration));
            }
            if begun.elapsed() > 5 * duration {
                most = most.max(rounds.count());
            }
            rounds.note_round_trip(round_trip);
            rounds.next(true).await;
        }
        most
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_overlap_only_as_far_as_the_network_causes_their_latency() {
        let ms = Duration::from_millis;
        for (round_trip, duration, expected) in [
            (SPACING_MIN / 2, ms(60), 1),
            (ms(60), ms(60), 6),
            (ms(60), ms(80), ROUNDS_MAX),
            (ms(30), ms(70), 4),
            (ms(30), ms(100), 1),
        ] {
            let most = most_in_flight(&mut Rounds::default(), round_trip, duration).await;
            assert_eq!(most, expected, "rounds of {duration:?} with a round trip of {round_trip:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_round_has_its_own_deadline() {
        let second = Duration::from_secs(1);
        let mut rounds = Rounds::default();
        rounds.start_with_timeout(round(2 * second), 3 * second);
        rounds.start_with_timeout(round(9 * second), 4 * second);

        assert_eq!(rounds.next(false).await.unwrap().timeout, 3 * second);
        tokio::time::advance(2 * second).await;
        assert_eq!(rounds.exceeded_timeout(), None);
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!(rounds.exceeded_timeout(), Some(4 * second));
    }

    #[tokio::test(start_paused = true)]
    async fn queues_are_not_mistaken_for_distance() {
        let latency = SAMPLING_PERIOD / 2;
        let mut rounds = Rounds::default();
        rounds.note_round_trip(Duration::ZERO);
        assert_eq!(most_in_flight(&mut rounds, latency / 2, latency).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_sample_after_a_pause_counts() {
        let round_trip = Duration::from_millis(10);
        let mut rounds = Rounds::default();
        rounds.note_round_trip(Duration::ZERO);
        tokio::time::advance(2 * SAMPLING_PERIOD).await;

        rounds.note_round_trip(round_trip);
        assert!(most_in_flight(&mut rounds, round_trip, 2 * round_trip).await > 1);
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_begin_to_overlap_when_the_members_move_apart() {
        let far = SAMPLING_PERIOD / 2;
        let mut rounds = Rounds::default();
        rounds.note_round_trip(Duration::ZERO);
        assert!(most_in_flight(&mut rounds, far, far).await > 1);
    }
}
