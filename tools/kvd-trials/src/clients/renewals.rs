//! Keys whose short TTL is renewed just before it ends, while a reader at every member polls them.
//!
//! A renewal is then often in flight when the old deadline passes. A member that expires the key at that moment would let it
//! return when the renewal commits.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{CLOCK_TICK, RoundContext};
use crate::systems::resp::Reply;
use crate::systems::{Failure, Resp};
use crate::time::pass;

/// The number of clients that renew keys. Each has one key at a time.
const RENEWERS: usize = 4;

const TTL: Duration = Duration::from_millis(200);

/// How long before its deadline a key is renewed, at most. Some renewals come too late, because of the network.
const MARGIN_MAX: Duration = Duration::from_millis(25);

/// The most renewals of a key, after which it is left to expire.
const RENEWALS_MAX: u32 = 8;

/// How long a key is still polled after its last deadline.
const AFTERMATH: Duration = Duration::from_millis(100);

/// The longest pause between a reader's requests.
const PAUSE_MAX: Duration = Duration::from_millis(6);

/// The most reads that the report of a violation lists.
const LISTED_READS: usize = 16;

/// The state of a key that a response has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sign {
    /// The key got a new TTL, from SET or PEXPIRE.
    Renewed,
    /// PEXPIRE did not find the key.
    NotRenewed,
    Present,
    Absent,
}

#[derive(Clone, Copy, Debug)]
struct Observation {
    sign: Sign,
    member: Ipv4Addr,
    requested_at: Instant,
    responded_at: Instant,
}

/// The state that the renewers and the readers share.
#[derive(Default)]
struct Keys {
    /// The current key of each renewer. A key is listed only after its SET was acknowledged, and is never set again.
    current: BTreeMap<usize, String>,
    observations: BTreeMap<String, Vec<Observation>>,
}

/// One client's connection, and its access to the shared state.
struct Observer<'a> {
    context: &'a RoundContext,
    keys: &'a Mutex<Keys>,
    member: Ipv4Addr,
    resp: Resp,
    random: SmallRng,
}

/// Runs the clients until the round is over, and checks their observations. Returns the number of acknowledged renewals.
pub(crate) fn ask(context: &RoundContext, partition: usize) -> Result<usize, String> {
    let keys = Mutex::default();
    let renewals = thread::scope(|scope| {
        for member in &context.addresses {
            let reader = Observer::new(context, &keys, *member);
            scope.spawn(move || reader.poll());
        }

        let mut renewers = Vec::new();
        for (id, member) in context.addresses.iter().cycle().take(RENEWERS).enumerate() {
            let renewer = Observer::new(context, &keys, *member);
            renewers.push(scope.spawn(move || renewer.renew_keys(partition, id)));
        }
        renewers.into_iter().map(|renewer| renewer.join().expect("a panic exits the process")).sum()
    });

    for (key, observations) in keys.into_inner().unwrap_or_else(PoisonError::into_inner).observations {
        check(&observations, CLOCK_TICK)
            .map_err(|flaw| format!("the renewed key {key} {flaw}. Its history is:{}", history(&observations)))?;
    }
    Ok(renewals)
}

impl<'a> Observer<'a> {
    fn new(context: &'a RoundContext, keys: &'a Mutex<Keys>, member: Ipv4Addr) -> Observer<'a> {
        let resp = Resp::new(context.system.client_address(member));
        Observer { context, keys, member, resp, random: SmallRng::seed_from_u64(context.clock.tick()) }
    }

    fn keys(&self) -> MutexGuard<'a, Keys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, key: &str, sign: Sign, requested_at: Instant) {
        let observation = Observation { sign, member: self.member, requested_at, responded_at: Instant::now() };
        self.keys().observations.entry(key.to_owned()).or_default().push(observation);
    }

    /// Reads the current keys until the round is over.
    fn poll(mut self) {
        while !self.context.is_over() {
            pass(PAUSE_MAX.mul_f32(self.random.random()));
            let names = Vec::from_iter(self.keys().current.values().cloned());
            if names.is_empty() {
                continue;
            }

            let requested_at = Instant::now();
            match self.resp.get_many(&names) {
                Ok(values) => {
                    for (name, value) in names.iter().zip(values) {
                        self.record(name, if value.is_some() { Sign::Present } else { Sign::Absent }, requested_at);
                    }
                }
                Err(failure) => self.context.note_failure(&failure),
            }
        }
    }

    /// Sets and renews one key after another until the round is over. Returns the number of acknowledged renewals.
    fn renew_keys(mut self, partition: usize, id: usize) -> usize {
        let context = self.context;
        let mut renewals = 0;
        for attempt in (0_u64..).take_while(|_| !context.is_over()) {
            let key = context.key(partition, &format!("n/{id}/{attempt}"));
            if let Err(failure) = self.renew_key(id, &key, &mut renewals) {
                context.note_failure(&failure);
            }
            pass(TTL + AFTERMATH);
        }
        renewals
    }

    /// Sets a key, and renews it a few times or until it has expired.
    fn renew_key(&mut self, id: usize, key: &str, renewals: &mut usize) -> Result<(), Failure> {
        let context = self.context;
        let ttl_ms = TTL.as_millis().to_string();

        let mut requested_at = Instant::now();
        context.timed(|| self.resp.command(vec!["SET", key, "1", "PX", &ttl_ms]))?;
        self.record(key, Sign::Renewed, requested_at);
        self.keys().current.insert(id, key.to_owned());

        for _ in 0..self.random.random_range(1..=RENEWALS_MAX) {
            let due = requested_at + TTL - MARGIN_MAX.mul_f32(self.random.random());
            pass(due.saturating_duration_since(Instant::now()));

            requested_at = Instant::now();
            if context.timed(|| self.resp.command(vec!["PEXPIRE", key, &ttl_ms]))? != Reply::Number(1) {
                self.record(key, Sign::NotRenewed, requested_at);
                break;
            }
            self.record(key, Sign::Renewed, requested_at);
            *renewals += 1;
        }
        Ok(())
    }
}

/// Checks that a key did not return after it was absent, and that it lasted for the TTL of each acknowledged renewal.
fn check(observations: &[Observation], tolerance: Duration) -> Result<(), String> {
    let with = |sign| observations.iter().filter(move |observation| observation.sign == sign);
    let missing = with(Sign::Absent).chain(with(Sign::NotRenewed));
    let Some(absent) = missing.min_by_key(|absent| absent.responded_at) else { return Ok(()) };

    let mut existing = with(Sign::Present).chain(with(Sign::Renewed));
    if let Some(later) = existing.find(|later| later.requested_at > absent.responded_at) {
        let gap = later.requested_at - absent.responded_at;
        return Err(format!("was absent at {}, but came back at {} after {gap:.1?}", absent.member, later.member));
    }

    match with(Sign::Renewed).find(|renewal| absent.responded_at + tolerance < renewal.requested_at + TTL) {
        Some(renewal) => Err(format!(
            "expired early: {} renewed it for {TTL:?}, but it was absent at {} after {:.1?}",
            renewal.member,
            absent.member,
            absent.responded_at - renewal.requested_at
        )),
        None => Ok(()),
    }
}

/// Lists the renewals of a key, and the reads since shortly before it was first missing. Times are relative to the SET.
fn history(observations: &[Observation]) -> String {
    let start = observations[0].requested_at;
    let first_missing = observations.iter().position(|seen| matches!(seen.sign, Sign::Absent | Sign::NotRenewed));
    let (earlier, later) = observations.split_at(first_missing.unwrap_or(0).saturating_sub(LISTED_READS / 4));
    let renewals = earlier.iter().filter(|seen| seen.sign == Sign::Renewed);

    let mut text = String::new();
    for Observation { sign, member, requested_at, responded_at } in renewals.chain(later.iter().take(LISTED_READS)) {
        let [from, to] = [requested_at, responded_at].map(|time| (*time - start).as_millis());
        text += &format!("\n  {from} to {to} ms: {sign:?} at {member}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::Sign::{Absent, NotRenewed, Present, Renewed};
    use super::*;

    #[test]
    fn returning_and_early_keys_are_found() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);

        for (history, flaw) in [
            ([(Renewed, 190, 210), (Present, 200, 215), (Absent, 385, 395)], None),
            ([(Absent, 200, 210), (Present, 205, 220), (Absent, 230, 240)], None),
            ([(Absent, 200, 210), (Present, 215, 220), (Absent, 230, 240)], Some("came back")),
            ([(Absent, 200, 210), (Renewed, 215, 220), (Absent, 500, 510)], Some("came back")),
            ([(NotRenewed, 200, 210), (Present, 215, 220), (Absent, 230, 240)], Some("came back")),
            ([(Renewed, 190, 220), (Absent, 200, 210), (Absent, 500, 510)], Some("expired early")),
        ] {
            let observations =
                [(Renewed, 0, 10)].into_iter().chain(history).map(|(sign, requested_ms, responded_ms)| Observation {
                    sign,
                    member: Ipv4Addr::LOCALHOST,
                    requested_at: at(requested_ms),
                    responded_at: at(responded_ms),
                });
            let found = check(&Vec::from_iter(observations), Duration::from_millis(10)).err();

            assert_eq!(found.is_some(), flaw.is_some(), "{history:?}: {found:?}");
            assert!(found.unwrap_or_default().contains(flaw.unwrap_or_default()), "{history:?}");
        }
    }
}
