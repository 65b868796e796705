//! The connections of one client by both protocols, and its pace. Knows nothing of what the client asks.

use std::time::{Duration, Instant};

use kvd_client::{Key, MultiSetAnswer, Set, blocking};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::clients::{Ground, scripts};
use crate::settle::SETTLE;
use crate::systems::{Failure, Resp};
use crate::time::{pass, until};

/// Between two turns, on average. A request across partitions makes several commits, and a starved leader loses its lead.
pub(super) const PAUSE: Duration = Duration::from_millis(50);

/// After so many turns a client goes to any node, so that all nodes are asked.
const TURNS_AT_A_NODE: u64 = 16;

/// How long a client goes on after a run in which it had no success. A short run may have had no time without a fault.
const GRACE: Duration = Duration::from_secs(15);

pub(super) struct Session {
    pub(super) random: SmallRng,
    pub(super) rest: blocking::Client,
    pub(super) resp: Resp,
}

impl Session {
    pub(super) fn new(ground: &Ground, seed: u64) -> Session {
        let mut random = SmallRng::seed_from_u64(seed);
        let (rest, resp) = (ground.rest(&[ground.any(&mut random)]), scripts::connect(ground.any(&mut random), 0));
        Session { random, rest, resp }
    }

    /// Takes turns until the run is over. Each turn gets its number, and says whether it counts. Returns how many have counted.
    pub(super) fn repeat(
        ground: &Ground,
        id: u32,
        pause: Duration,
        mut turn: impl FnMut(&mut Session, u64) -> Result<bool, Failure>,
    ) -> u64 {
        // The clock's instant gives each run other choices.
        let mut session = Session::new(ground, u64::from(id) << 32 | ground.clock.tick());
        let (mut counted, mut over) = (0, None);
        for number in 1.. {
            if ground.is_over() && (counted > 0 || over.get_or_insert_with(Instant::now).elapsed() > GRACE) {
                break;
            }
            let outcome = turn(&mut session, number).inspect_err(|failure| ground.note_failure(failure));
            counted += u64::from(outcome == Ok(true));
            if outcome.is_err() || number % TURNS_AT_A_NODE == 0 {
                session = Session::new(ground, session.random.random());
            }
            pass(pause.mul_f32(session.random.random_range(0.0..2.0)));
        }
        counted
    }

    /// Repeats a request until a node answers it, before the faults or after them.
    pub(super) fn insist<T>(
        ground: &Ground,
        what: &str,
        mut request: impl FnMut(&mut Session) -> Result<T, Failure>,
    ) -> Result<T, String> {
        until(SETTLE, || {
            let outcome = request(&mut Session::new(ground, ground.clock.tick()));
            outcome.inspect_err(|failure| ground.note_failure(failure)).map_err(|why| format!("can't {what}: {why:?}"))
        })
    }

    /// Reads keys at once, by either protocol. Returns the request's name too.
    pub(super) fn get_many(&mut self, keys: &[String]) -> Result<(&'static str, Vec<Option<String>>), Failure> {
        if self.random.random() {
            return Ok(("MGET", self.resp.get_many(keys)?));
        }
        let items = self.rest.get_many(keys)?.items.into_iter();
        Ok(("mget", items.map(|item| Some(String::from_utf8_lossy(&item.found?.value).into_owned())).collect()))
    }

    /// Gives keys one value at once, by either protocol. Only REST has an answer.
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
