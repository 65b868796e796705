//! Checks that a history is strictly serializable. The logs give the order of each key's writes, which determines the
//! dependency graph. That graph must be acyclic.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    Refused,
    Unknown,
}

/// A recorded request. Its ID is its index in the history, which is sorted by start time.
pub(super) struct Request {
    pub(super) begin: Instant,
    pub(super) end: Instant,
    pub(super) outcome: Outcome,
    /// Each key that was read, with the ID of the request that wrote the value.
    pub(super) reads: Vec<(u64, Option<usize>)>,
    pub(super) writes: BTreeSet<u64>,
}

/// Checks a history. `writers` lists, for each key, the requests that wrote it in commit order.
pub(super) fn check(requests: &[Request], writers: &BTreeMap<u64, Vec<usize>>) -> Result<(), String> {
    let writers_of = |key: &u64| writers.get(key).map_or(&[][..], Vec::as_slice);
    let mut edges: Vec<(usize, usize)> =
        writers.values().flat_map(|ids| ids.windows(2).map(|pair| (pair[0], pair[1]))).collect();

    for (id, request) in requests.iter().enumerate() {
        let counts: BTreeSet<_> =
            request.writes.iter().map(|key| writers_of(key).iter().filter(|writer| **writer == id).count()).collect();
        match (counts.first(), counts.last(), request.outcome) {
            (_, Some(2..), _) => return Err(format!("write {id} was applied twice")),
            (Some(0), Some(1), _) => return Err(format!("write {id} was applied only in part")),
            (Some(0), _, Outcome::Done) => return Err(format!("write {id} is lost")),
            (Some(1), _, Outcome::Refused) => return Err(format!("write {id} was rejected but applied")),
            _ => {}
        }

        for (key, writer) in &request.reads {
            let next = match writer {
                Some(writer) => {
                    1 + writers_of(key).iter().position(|other| other == writer).ok_or(
                        "a read returned a value that was never \
                         committed",
                    )?
                }
                None => 0,
            };
            edges.extend(writer.map(|writer| (writer, id)));
            edges.extend(writers_of(key).get(next).filter(|next| **next != id).map(|next| (id, *next)));
        }

        if request.outcome == Outcome::Done {
            // Add real-time edges only to direct successors. Edges to later requests follow by transitivity.
            let later = || requests.iter().enumerate().skip(id + 1).filter(|(_, later)| later.begin >= request.end);
            let first_end =
                later().filter(|(_, later)| later.outcome == Outcome::Done).map(|(_, later)| later.end).min();
            let next = later().take_while(|(_, later)| first_end.is_none_or(|end| later.begin <= end));
            edges.extend(next.map(|(later, _)| (id, later)));
        }
    }

    // Remove the requests without predecessors until none is left. Any that remain are part of a cycle.
    let mut before = vec![0; requests.len()];
    let mut after = vec![Vec::new(); requests.len()];
    for (from, to) in edges {
        before[to] += 1;
        after[from].push(to);
    }

    let mut free: Vec<usize> = (0..requests.len()).filter(|id| before[*id] == 0).collect();
    while let Some(id) = free.pop() {
        for next in &after[id] {
            before[*next] -= 1;
            free.extend((before[*next] == 0).then_some(*next));
        }
    }

    before
        .iter()
        .position(|count| *count > 0)
        .map_or(Ok(()), |id| Err(format!("no order explains the responses from request {id} onward")))
}
