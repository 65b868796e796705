//! The steps of a write and of a read over several partitions, on the client's node. Owns when they begin again.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use tokio::task::spawn_local;
use tokio::time::{Instant, interval_at, timeout_at};

use crate::admission::Offers;
use crate::age::{Age, Ages};
use crate::message::{Answer, Applied, Change, Found, Message, Name, Network, Parts, Refusal, Seen, Unanswered, Want};
use crate::planted::{self, Bug};

/// No attempt begins after so long.
const TIME_MAX: Duration = Duration::from_secs(10);

/// How long the first attempt waits for its holds, and how long home waits for a word of the coordinator.
const PATIENCE: Duration = Duration::from_secs(1);

/// A request gets both of those timeouts once more for so many keys.
const KEYS_PER_TIMEOUT: usize = 25_000;

/// Whole partitions stand still while they are held, so an attempt waits so many times less for a further one.
const WHOLE_HASTE: u32 = 4;

/// Tries of a read before it holds its keys.
const READINGS: usize = 2;

/// Partitions that are asked for values at one time. It bounds the memory of their answers.
const VALUES_AT_ONCE: usize = 16;

/// What a request needs.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Not empty.
    pub parts: Parts<Want>,
    /// One of them, best one that this node leads.
    pub home: u16,
    /// Of all values that are read.
    pub bytes_max: usize,
    /// Whether a write returns only when all its changes are made. Requests for its keys wait for them in any case.
    pub waits: bool,
    /// Whether a read may take each partition at a moment of its own.
    pub is_local: bool,
}

impl Plan {
    /// Extends a timeout in proportion to the number of keys.
    fn scaled(&self, timeout: Duration) -> Duration {
        let keys: usize = self.parts.values().map(|want| want.keys.len()).sum();
        timeout * (1 + keys / KEYS_PER_TIMEOUT) as u32
    }
}

/// Why a request was not carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Other requests have held its keys all the time. Nothing was changed.
    Busy,
    /// This partition was not reached. Nothing was changed.
    NoLeader(u16),
    /// Nothing was changed.
    Refused(Refusal),
    /// Its values have at least so many bytes. Nothing was changed.
    TooLarge(usize),
    /// All of it has happened, or none.
    OutcomeUnknown,
}

/// Why an attempt has ended without a decision.
enum Stop {
    Failed(Failure),
    /// The next one begins in this partition, where it can wait without holding anything.
    Again(u16),
    /// The same, with more patience.
    Late(u16),
}

/// The partitions that may hold keys for an attempt. When this is dropped, they are told to let go.
struct Holders<N: Network> {
    network: N,
    name: Name,
    partitions: BTreeSet<u16>,
}

impl<N: Network> Drop for Holders<N> {
    fn drop(&mut self) {
        for partition in std::mem::take(&mut self.partitions) {
            let (network, message) = (self.network.clone(), Message::Drop(self.name));
            // A holder that does not hear this asks home.
            spawn_local(async move { network.call(partition, message).await.is_ok() });
        }
    }
}

/// Holds the keys of a plan, has `run` say what becomes of them, and makes all those changes or none. `run` may be called several
/// times, and only its last call counts. Returns what that has returned, and the changes that are known to be made.
///
/// # Errors
/// [`Failure`].
pub async fn write<T>(
    network: &impl Network,
    ages: &Ages,
    mut plan: Plan,
    mut run: impl AsyncFnMut(Parts<Found>) -> (T, Parts<Change>),
) -> Result<(T, Parts<Applied>), Failure> {
    let time_max = plan.scaled(TIME_MAX);
    let (mut age, mut patience, until) = (ages.next(), plan.scaled(PATIENCE), Instant::now() + time_max);
    // Writes of the same keys from different nodes have different homes. After one refusal they all queue in one partition.
    let mut meeting = plan.parts.keys().next().copied().filter(|first| *first != plan.home);
    while Instant::now() < until {
        match attempt(network, ages, &mut plan, (age, patience, until), &mut run).await {
            Ok(done) => return Ok(done),
            Err(Stop::Failed(failure)) => return Err(failure),
            Err(Stop::Again(partition)) => plan.home = meeting.take().unwrap_or(partition),
            Err(Stop::Late(partition)) => (plan.home, patience) = (partition, time_max.min(2 * patience)),
        }
        if planted::is(Bug::NewAge) {
            age = ages.next();
        }
    }
    Err(Failure::Busy)
}

async fn attempt<T>(
    network: &impl Network,
    ages: &Ages,
    plan: &mut Plan,
    (age, patience, until): (Age, Duration, Instant),
    run: &mut impl AsyncFnMut(Parts<Found>) -> (T, Parts<Change>),
) -> Result<(T, Parts<Applied>), Stop> {
    let home = plan.home;
    let begin =
        Message::Begin(age, plan.parts[&home].clone(), patience, until.saturating_duration_since(Instant::now()));
    let (name, at_home) = match network.call(home, begin).await {
        Ok(Answer::Begun(name, found)) => (name, found),
        other => return Err(stop(home, other)),
    };
    let mut holders = Holders { network: network.clone(), name, partitions: plan.parts.keys().copied().collect() };
    let working = async {
        // A change of a whole partition may take several commits, so home must log its hold as the others do.
        let is_logged = plan.parts[&home].is_whole;
        let others = plan.parts.iter().filter(|(partition, _)| is_logged || **partition != home);
        let holds = others.map(|(partition, want)| (*partition, Message::Hold(name, age, want.clone())));
        let patience = if is_logged { patience / WHOLE_HASTE } else { patience };
        let mut found = gather(network, plan, holds.collect(), Parts::from([(home, at_home)]), patience).await?;
        ages.saw(found.values().map(|found| found.count).max().unwrap_or(0));
        let offers = Offers::take(&mut found);
        let (outcome, mut changes) = run(found).await;
        if !offers.admit(&changes, &mut plan.parts) {
            // Each partition makes that room before the next attempt reads, or refuses.
            return Err(Stop::Again(home));
        }
        let own = if is_logged { None } else { changes.remove(&home) };
        let unchanged = holders.partitions.iter().filter(|one| **one != home && !changes.contains_key(one)).copied();
        // Until home has answered, only home knows what may be dropped.
        let (unchanged, all) = (unchanged.collect(), std::mem::take(&mut holders.partitions));
        let answer = network.call(home, Message::Decide(name, own, changes, plan.waits)).await;
        match answer {
            Ok(Answer::Decided(applied)) => {
                holders.partitions = unchanged;
                Ok((outcome, applied))
            }
            Ok(Answer::Unknown) | Err(Unanswered::Unknown) => Err(Stop::Failed(Failure::OutcomeUnknown)),
            other => {
                holders.partitions = all;
                Err(if matches!(other, Ok(Answer::NotNow)) { Stop::Late(home) } else { stop(home, other) })
            }
        }
    };
    let renewing = async {
        let mut times = interval_at(Instant::now() + patience / 4, patience / 4);
        loop {
            times.tick().await;
            // Home tells of a lease that has run out when it is to decide.
            let _ = network.call(home, Message::Renew(name)).await;
        }
    };
    tokio::select! {
        biased;
        ended = working => ended,
        never = renewing => never,
    }
}

/// What an answer means that is not the one hoped for.
fn stop(partition: u16, answer: Result<Answer, Unanswered>) -> Stop {
    match answer {
        Ok(Answer::Refused(refusal)) => Stop::Failed(Failure::Refused(refusal)),
        Err(Unanswered::NotDone) => Stop::Failed(Failure::NoLeader(partition)),
        _ => Stop::Again(partition),
    }
}

fn call_all(
    network: &impl Network,
    messages: Parts<Message>,
    at_once: usize,
) -> impl Stream<Item = (u16, Result<Answer, Unanswered>)> + Unpin {
    let call = move |(partition, message)| async move { (partition, network.call(partition, message).await) };
    stream::iter(messages).map(call).buffer_unordered(at_once)
}

/// Adds to `found` what the partitions answer to these messages.
async fn gather(
    network: &impl Network,
    plan: &Plan,
    messages: Parts<Message>,
    mut found: Parts<Found>,
    patience: Duration,
) -> Result<Parts<Found>, Stop> {
    let (mut missing, until) = (BTreeSet::from_iter(messages.keys().copied()), Instant::now() + patience);
    let at_once = if plan.parts.values().any(Want::has_values) { VALUES_AT_ONCE } else { usize::MAX };
    let (mut answers, mut bytes) =
        (call_all(network, messages, at_once), found.values().map(Found::bytes).sum::<usize>());
    while let Some(first) = missing.first().copied() {
        match timeout_at(until, answers.next()).await.ok().flatten().ok_or(Stop::Late(first))? {
            (partition, Ok(Answer::Found(part))) => {
                bytes += part.bytes();
                missing.remove(&partition);
                found.insert(partition, part);
            }
            (partition, other) => return Err(stop(partition, other)),
        }
        if bytes > plan.bytes_max {
            return Err(Stop::Failed(Failure::TooLarge(bytes)));
        }
    }
    Ok(found)
}

/// The keys of a plan, all at one moment between the call and its end.
///
/// # Errors
/// [`Failure`], but never an unknown outcome.
pub async fn read(network: &impl Network, ages: &Ages, plan: Plan) -> Result<Parts<Found>, Failure> {
    for _ in 0..READINGS {
        match read_twice(network, &plan).await {
            Ok(found) => return Ok(found),
            Err(Stop::Failed(failure)) => return Err(failure),
            Err(Stop::Late(partition)) => return Err(Failure::NoLeader(partition)),
            Err(Stop::Again(_)) => {}
        }
    }
    let home = plan.home;
    match Box::pin(write(network, ages, plan, async |found| (found, Parts::new()))).await {
        Err(Failure::OutcomeUnknown) => Err(Failure::NoLeader(home)),
        read => read.map(|(found, _)| found),
    }
}

async fn read_twice(network: &impl Network, plan: &Plan) -> Result<Parts<Found>, Stop> {
    let looks = plan.parts.iter().map(|(partition, want)| (*partition, Message::Look(want.clone())));
    let mut found = gather(network, plan, looks.collect(), Parts::new(), plan.scaled(TIME_MAX)).await?;
    if plan.is_local {
        return Ok(found);
    }
    let check = |(partition, found): (&u16, &Found)| {
        let revisions = found.versions.iter().map(|version| version.as_ref().map(|version| version.1));
        let keys = plan.parts[partition].keys.keys().cloned().zip(revisions).collect();
        (*partition, Message::Check(Seen { keys, revision: found.revision }))
    };
    let mut answers = call_all(network, found.iter().map(check).collect(), usize::MAX);
    while let Some((partition, answer)) = answers.next().await {
        let Ok(Answer::Applied(Applied { revision, .. })) = answer else { return Err(stop(partition, answer)) };
        found.entry(partition).or_default().revision = revision;
    }
    Ok(found)
}
