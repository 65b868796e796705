//! Manages a client's REST and RESP connections and its request rate.

use std::time::{Duration, Instant};

use kvd_client::{Key, MultiSetAnswer, Set, blocking};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::clients::{RoundContext, scripts};
use crate::settle::SETTLE;
use crate::systems::{Failure, Resp};
use crate::time::{pass, until};

/// The average delay between requests. Cross-partition requests need several commits each, and an overloaded leader
/// would lose leadership.
pub(super) const PAUSE: Duration = Duration::from_millis(50);

/// The number of requests after which a client reconnects to a random node.
const TURNS_AT_A_NODE: u64 = 16;

/// The extra time that a client gets if none of its requests has succeeded, because a fault may have been active for
/// the whole of a short run.
const GRACE: Duration = Duration::from_secs(15);

pub(super) struct Session {
    pub(super) random: SmallRng,
    pub(super) rest: blocking::Client,
    pub(super) resp: Resp,
}

impl Session {
    pub(super) fn new(context: &RoundContext, seed: u64) -> Session {
        let mut random = SmallRng::seed_from_u64(seed);
        let rest = context.rest(&[context.any(&mut random)]);
        let resp = scripts::connect(context.any(&mut random), 0);
        Session { random, rest, resp }
    }

    /// Calls `turn` with an increasing number until the run is over. Returns how many calls returned `Ok(true)`.
    pub(super) fn repeat(
        context: &RoundContext,
        id: u32,
        pause: Duration,
        mut turn: impl FnMut(&mut Session, u64) -> Result<bool, Failure>,
    ) -> u64 {
        // Mix in the clock, so that each run makes different choices.
        let mut session = Session::new(context, u64::from(id) << 32 | context.clock.tick());
        let (mut successes, mut over_since) = (0, None);

        for number in 1.. {
            if context.is_over() && (successes > 0 || over_since.get_or_insert_with(Instant::now).elapsed() > GRACE) {
                break;
            }

            let outcome = turn(&mut session, number).inspect_err(|failure| context.note_failure(failure));
            successes += u64::from(outcome == Ok(true));
            if outcome.is_err() || number % TURNS_AT_A_NODE == 0 {
                session = Session::new(context, session.random.random());
            }
            pass(pause.mul_f32(session.random.random_range(0.0..2.0)));
        }
        successes
    }

    /// Retries a request on random nodes until it succeeds. Use this only while no fault is active.
    pub(super) fn retry<T>(
        context: &RoundContext,
        what: &str,
        mut request: impl FnMut(&mut Session) -> Result<T, Failure>,
    ) -> Result<T, String> {
        until(SETTLE, || {
            let outcome = request(&mut Session::new(context, context.clock.tick()));
            outcome
                .inspect_err(|failure| context.note_failure(failure))
                .map_err(|why| format!("cannot {what}: {why:?}"))
        })
    }

    /// Reads the keys atomically over a random protocol. Returns the command's name and the values.
    pub(super) fn get_many(&mut self, keys: &[String]) -> Result<(&'static str, Vec<Option<String>>), Failure> {
        if self.random.random() {
            return Ok(("MGET", self.resp.get_many(keys)?));
        }
        let items = self.rest.get_many(keys)?.items.into_iter();
        Ok(("mget", items.map(|item| Some(String::from_utf8_lossy(&item.found?.value).into_owned())).collect()))
    }

    /// Sets the keys atomically over a random protocol. Returns the response if REST was used.
    pub(super) fn set_many(
        &mut self,
        keys: &[String],
        value: &str,
    ) -> Result<Option<MultiSetAnswer<'static>>, Failure> {
        if self.random.random() {
            return self.resp.set_many(keys, value).map(|()| None);
        }
        let set = |key: &String| Set::new(Key::new(key.clone().into_bytes()).expect("it is short"), value.to_owned());
        Ok(Some(self.rest.set_many(keys.iter().map(set).collect())?))
    }
}
