//! A counter that many clients increment and read through all members. Every batch in flight then has a version of the key, and
//! a read must return the newest version that is committed.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::RoundContext;
use super::counts::{Count, Counts};
use crate::systems::resp::Reply;
use crate::systems::{Failure, Resp};
use crate::time::pass;

/// The longest pause between a client's requests. Random pauses let requests arrive while a batch is in flight.
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// Increments and reads the counter until the round is over, and returns the values that the client has seen.
pub(crate) fn ask(context: &RoundContext, partition: usize, id: u32) -> Result<Counts, String> {
    let mut random = SmallRng::seed_from_u64(id.into());
    let connect = |random: &mut SmallRng| Resp::new(context.system.client_address(context.any(random)));
    let mut client = connect(&mut random);
    let key = context.key(partition, "hot");
    let mut counts = Counts::default();

    while !context.is_over() {
        let is_write = random.random();
        let requested_at = context.clock.tick();
        let reply = if is_write {
            context.timed(|| client.command(vec!["INCR", &key]))
        } else {
            client.command(vec!["GET", &key])
        };
        let count = |number| Count { number, requested_at, responded_at: context.clock.tick() };

        match reply {
            Ok(Reply::Number(number)) if is_write => counts.values.push(count(number)),
            Ok(Reply::Value(value)) if !is_write => {
                let number = value.as_deref().map_or(Ok(0), str::parse);
                counts.reads.push(count(number.map_err(|_| format!("the hot key has the value {value:?}"))?));
            }
            Ok(reply) => return Err(format!("unexpected reply for the hot key: {reply:?}")),
            Err(failure) => {
                counts.unknown += usize::from(is_write && matches!(failure, Failure::Unknown(_)));
                context.note_failure(&failure);
                client = connect(&mut random);
            }
        }
        pass(PAUSE_MAX.mul_f32(random.random()));
    }
    Ok(counts)
}

/// Checks that the counter is linearizable. Returns the number of acknowledged increments.
pub(crate) fn check(clients: Vec<Result<Counts, String>>) -> Result<usize, String> {
    let mut counts = Counts::default();
    for client in clients {
        counts.add(client?);
    }

    let increments = counts.values.len();
    counts.check("the hot key").map(|()| increments)
}
