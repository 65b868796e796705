//! Keys that are rarely written and often read, so that read leases cover most of the reads.
//!
//! Every client stays at one member, and writes before its first read. Half of the clients use REST.

use std::net::Ipv4Addr;
use std::thread;
use std::time::{Duration, Instant};

use kvd_testkit::history::linearizable::{self, Condition, KeyOperation, Operation, WriteResult};
use kvd_testkit::history::{Process, Record, merge};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{RoundContext, join, registers, unique};
use crate::load::Protocol;
use crate::systems::{Client, Failure};
use crate::time::pass;

const KEYS: u64 = 4;

/// The interval at which a pausing client checks whether the round is over.
const WAKE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Writes random keys, and reads each key back.
    Writer,
    /// Polls one key. A reader of all keys would soon wait for a write in flight at an isolated member, and send no request
    /// when the member's lease ends.
    Poller(u64),
    /// Reads so rarely that a request can reach a paused member after the other members have accepted new writes.
    Seldom,
}

impl Role {
    fn pause_max(self) -> Duration {
        Duration::from_millis(match self {
            Role::Writer => 100,
            Role::Poller(_) => 10,
            Role::Seldom => 4_000,
        })
    }
}

/// One client of the workload.
#[derive(Clone, Copy)]
struct Plan {
    id: u32,
    member: Ipv4Addr,
    protocol: Protocol,
    role: Role,
}

/// Runs the clients until the round is over, and checks that each key is linearizable. Returns the number of answered reads.
pub(crate) fn ask(context: &RoundContext) -> Result<usize, String> {
    let plans = plans(&context.addresses);
    let history = thread::scope(|scope| {
        let clients = plans.iter().map(|plan| scope.spawn(|| run(context, *plan)));
        merge(join(clients.collect()))
    });

    linearizable::check(&history).map_err(|violation| {
        let clients = plans.iter().map(|plan| format!("{} at {} ({:?})", plan.id, plan.member, plan.protocol));
        format!("read-mostly {violation}The clients are {}", Vec::from_iter(clients).join(", "))
    })?;
    Ok(history.iter().filter(|record| matches!(record.operation.operation, Operation::Get { .. })).count())
}

/// Returns the clients of all members. A role's protocol alternates between the members.
fn plans(members: &[Ipv4Addr]) -> Vec<Plan> {
    let roles = Vec::from_iter((0..KEYS).map(Role::Poller).chain([Role::Seldom; 4]).chain([Role::Writer]));
    let mut plans = Vec::new();
    for (at, &member) in members.iter().enumerate() {
        for (number, &role) in roles.iter().enumerate() {
            let protocol = if (at + number).is_multiple_of(2) { Protocol::Redis } else { Protocol::Rest };
            plans.push(Plan { id: (100 * (at + 1) + number) as u32, member, protocol, role });
        }
    }
    plans
}

/// Sends one client's requests until the round is over, and returns their history.
fn run(context: &RoundContext, plan: Plan) -> Vec<Record<KeyOperation>> {
    let mut random = SmallRng::seed_from_u64(u64::from(plan.id) << 32 | context.clock.tick());
    let mut process = Process::new(plan.id, || context.clock.tick());
    let mut client: Box<dyn Client> = match plan.protocol {
        Protocol::Redis => context.system.client(plan.member),
        Protocol::Rest => Box::new(context.rest(&[plan.member])),
    };
    let mut has_written = false;

    for count in (0..).take_while(|_| !context.is_over()) {
        let key = if let Role::Poller(key) = plan.role { key } else { random.random_range(0..KEYS) };
        let name = context.key(context.active[0], &format!("m/{key}"));

        let mut outcome = Ok(());
        if plan.role == Role::Writer || !has_written {
            let value = unique(plan.id, count);
            let set = |answer| Operation::Set { value, condition: Condition::Always, answer };
            let set = |answer| KeyOperation { key, operation: set(answer) };

            let invocation = process.invoke();
            outcome = context.timed(|| client.set(&[(name.clone(), value.to_string())])).remove(0);
            match outcome {
                Ok(()) => process.respond(invocation, set(WriteResult::Done { revision: None })),
                Err(Failure::Unknown(_)) => process.give_up(invocation, set(WriteResult::Refused)),
                // Rejected writes are not recorded, so the checker reports any read that returns their value.
                Err(Failure::Refused(_)) => {}
            }
        }
        if outcome.is_ok() {
            let invocation = process.invoke();
            outcome = registers::get(&mut *client, &name, key).map(|get| process.respond(invocation, get));
        }

        // A failure can end the connection, so the client then writes again. The longer pause limits the unknown outcomes.
        has_written = outcome.inspect_err(|failure| context.note_failure(failure)).is_ok();
        let role = if has_written { plan.role } else { Role::Seldom };
        pause(context, role.pause_max().mul_f32(random.random()));
    }
    process.into_records()
}

/// Waits for this time, or until the round is over.
fn pause(context: &RoundContext, duration: Duration) {
    let due = Instant::now() + duration;
    while let Some(remaining) = due.checked_duration_since(Instant::now())
        && !context.is_over()
    {
        pass(remaining.min(WAKE_INTERVAL));
    }
}
