//! Records operations with their invocation and response times on a shared logical clock. Recording takes no lock and
//! makes no system call between the two timestamps.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

/// A logical clock that totally orders the events of all processes. Each tick is a full memory barrier, so recording
/// can hide bugs that need weak memory ordering. The loom tests cover those bugs.
#[derive(Debug, Default)]
pub struct LogicalClock {
    next: AtomicU64,
}

impl LogicalClock {
    pub fn new() -> LogicalClock {
        LogicalClock::default()
    }

    /// Returns a timestamp that is greater than all earlier ones.
    pub fn tick(&self) -> u64 {
        // This SeqCst increment pairs with the increments by all other clients, so no database operation can be
        // reordered across a clock tick.
        self.next.fetch_add(1, Ordering::SeqCst)
    }
}

/// An operation with its invocation and response times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record<T> {
    pub process: u32,
    /// The time just before the request was sent.
    pub invoked: u64,
    /// The time just after the response arrived, or `None` if the outcome is unknown. In that case the operation may
    /// take effect at any time after its invocation, or never.
    pub responded: Option<u64>,
    pub operation: T,
}

impl<T: fmt::Display> fmt::Display for Record<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let responded = self.responded.map_or("?".to_owned(), |instant| instant.to_string());
        write!(f, "process {} [{}..{responded}] {}", self.process, self.invoked, self.operation)
    }
}

/// A token for a pending operation. Pass it to `respond` or `give_up`.
#[derive(Debug)]
#[must_use = "an unrecorded operation may still have effects that other clients observe"]
pub struct Invocation {
    invoked: u64,
}

/// One client, such as a thread, task or connection. Its operations must take effect in invocation order, so they may
/// overlap only if the store guarantees that order, as it does for pipelined requests.
#[derive(Debug)]
pub struct Process<T, C> {
    id: u32,
    /// The clock that all processes of a history share.
    clock: C,
    /// The completed operations, in response order.
    records: Vec<Record<T>>,
}

impl<T, C: Fn() -> u64> Process<T, C> {
    /// Creates a process. The clock must return unique timestamps that order the events of all processes. Use `||
    /// clock.tick()` with a shared [`LogicalClock`], or a counter that is visible to the model checker.
    pub fn new(id: u32, clock: C) -> Process<T, C> {
        Process { id, clock, records: Vec::new() }
    }

    /// Starts an operation. Call this just before sending the request.
    pub fn invoke(&mut self) -> Invocation {
        Invocation { invoked: (self.clock)() }
    }

    /// Records a completed operation. Call this just after the response arrives.
    pub fn respond(&mut self, invocation: Invocation, operation: T) {
        let responded = Some((self.clock)());
        self.records.push(Record { process: self.id, invoked: invocation.invoked, responded, operation });
    }

    /// Records an operation with an unknown outcome, for example after a broken connection or a server crash.
    pub fn give_up(&mut self, invocation: Invocation, operation: T) {
        self.records.push(Record { process: self.id, invoked: invocation.invoked, responded: None, operation });
    }

    pub fn into_records(self) -> Vec<Record<T>> {
        self.records
    }
}

/// Merges the records of several processes into one history, sorted by invocation time.
pub fn merge<T>(processes: impl IntoIterator<Item = Vec<Record<T>>>) -> Vec<Record<T>> {
    let mut history: Vec<Record<T>> = processes.into_iter().flatten().collect();
    history.sort_by_key(|record| record.invoked);
    history
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::thread;

    use super::*;

    #[test]
    fn timestamps_are_unique_and_increase_per_thread() {
        let clock = LogicalClock::new();
        let record = |id| {
            let mut process = Process::new(id, || clock.tick());
            for round in 0..1_000 {
                let invocation = process.invoke();
                process.respond(invocation, round);
            }
            process.into_records()
        };

        let history = thread::scope(|scope| {
            let record = &record;
            let threads: Vec<_> = (0..4).map(|id| scope.spawn(move || record(id))).collect();
            merge(threads.into_iter().map(|thread| thread.join().unwrap()))
        });

        let mut instants: Vec<u64> =
            history.iter().flat_map(|record| [record.invoked, record.responded.unwrap()]).collect();
        instants.sort_unstable();
        assert_eq!(instants, (0..8_000).collect::<Vec<_>>());

        for id in 0..4 {
            let rounds: Vec<i32> =
                history.iter().filter(|record| record.process == id).map(|record| record.operation).collect();
            assert_eq!(rounds, (0..1_000).collect::<Vec<_>>());
        }
    }

    #[test]
    fn custom_clock_and_missing_response_are_recorded() {
        let now = Cell::new(10);
        let mut process = Process::new(3, || now.replace(now.get() + 5));
        let first = process.invoke();
        let second = process.invoke();
        process.respond(second, "answered");
        process.give_up(first, "lost");
        let history = merge([process.into_records()]);
        let record = |invoked, responded, operation| Record { process: 3, invoked, responded, operation };
        assert_eq!(history, [record(10, None, "lost"), record(15, Some(20), "answered")]);
        assert_eq!(history[0].to_string(), "process 3 [10..?] lost");
    }
}
