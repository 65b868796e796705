//! Classifies serializability anomalies and formats their reports.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use super::cycles::Hop;
use super::graph::{PROCESS, REALTIME, REVISION, RW, WR, WW};
use super::versions::{Versions, final_writes};
use super::{Record, Transaction};

/// The maximum number of anomalies of each kind that a report shows.
const SHOWN_PER_KIND_MAX: usize = 4;

/// A non-empty list of the anomalies found in a history.
#[derive(Clone, Debug)]
pub struct Anomalies(pub Vec<Anomaly>);

/// A violation of strict serializability.
#[derive(Clone, Debug)]
pub struct Anomaly {
    pub kind: Kind,
    /// The ordering constraints, such as real-time order, that form the dependency cycle together with the data
    /// dependencies. The weakest constraint comes first.
    pub orders: Vec<Order>,
    /// The history indexes of the transactions involved. The explanation calls them T1, T2 and so on.
    pub transactions: Vec<usize>,
    pub explanation: String,
}

/// The kind of an anomaly, following Adya's classification where it applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// G0: two transactions overwrite each other's writes.
    DirtyWrite,
    /// G1a: a read of an aborted write.
    AbortedRead,
    /// G1b: a read of a value that its writer overwrote before committing.
    IntermediateRead,
    /// G1c: transactions that each depend on the other's writes.
    CircularInformationFlow,
    /// G-single: two committed transactions both read and overwrote the same version.
    LostUpdate,
    /// G-single: a transaction sees only part of another transaction's effects or predecessors. If the cycle needs an
    /// `Order`, this is a stale read.
    ReadSkew,
    /// G2: each transaction overwrites a value that another one read.
    WriteSkew,
    /// G2: readers that see the same writes in different orders.
    LongFork,
    /// The revision order contradicts real time: a commit or snapshot has a lower revision than one that was observed
    /// earlier.
    RevisionOrder,
    /// A read of a value that no transaction wrote.
    UnwrittenValue,
    /// Two commits have the same revision.
    RevisionReused,
    /// A read reported a different revision for a version than its writer or another reader did.
    WrongRevision,
    /// A read does not match the state at the revision that it reports.
    WrongState,
}

/// An order that transactions must respect in addition to their data dependencies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Order {
    /// The order of invocations within one process.
    Process,
    /// A transaction that completes before another one starts must precede it.
    Realtime,
    Revision,
}

impl Anomaly {
    /// Creates an anomaly that is not a cycle.
    pub(super) fn direct(history: &[Record<Transaction>], kind: Kind, transactions: &[usize], text: String) -> Anomaly {
        let transactions = transactions.to_vec();
        let explanation = format!("{}  {text}\n", cast(history, &transactions));
        Anomaly { kind, orders: Vec::new(), transactions, explanation }
    }

    pub(super) fn of_cycle(history: &[Record<Transaction>], versions: &Versions, cycle: &[Hop]) -> Anomaly {
        let orders = [(PROCESS, Order::Process), (REALTIME, Order::Realtime), (REVISION, Order::Revision)];
        let is_needed = |&(kind, _): &(u8, Order)| cycle.iter().any(|hop| hop.kind == kind);
        let mut names: BTreeMap<usize, usize> = BTreeMap::new();
        let mut transactions = Vec::new();
        for hop in cycle {
            names.entry(hop.from).or_insert_with(|| {
                transactions.push(hop.from);
                transactions.len()
            });
        }

        let mut explanation = cast(history, &transactions);
        for hop in cycle {
            let from = names[&hop.from];
            let to = names[&hop.to];
            explanation += &format!("  T{from} before T{to}: {}\n", reason(history, versions, hop, from, to));
        }

        let orders = orders.into_iter().filter(is_needed).map(|(_, order)| order).collect();
        Anomaly { kind: kind_of(history, cycle), orders, transactions, explanation }
    }

    /// Returns the anomaly's name in the literature, with a suffix for each order that it needs, such as
    /// `G-single-realtime`.
    pub fn name(&self) -> String {
        let name = match self.kind {
            Kind::DirtyWrite => "G0",
            Kind::AbortedRead => "G1a",
            Kind::IntermediateRead => "G1b",
            Kind::CircularInformationFlow => "G1c",
            Kind::LostUpdate | Kind::ReadSkew => "G-single",
            Kind::WriteSkew | Kind::LongFork => "G2",
            Kind::RevisionOrder => "order",
            Kind::UnwrittenValue => "unwritten-value",
            Kind::RevisionReused => "revision-reused",
            Kind::WrongRevision => "wrong-revision",
            Kind::WrongState => "wrong-state",
        };
        let orders = self.orders.iter().map(|order| match order {
            Order::Process => "-process",
            Order::Realtime => "-realtime",
            Order::Revision => "-revision",
        });
        std::iter::once(name).chain(orders).collect()
    }

    fn title(&self) -> &'static str {
        match (self.kind, self.orders.is_empty()) {
            (Kind::DirtyWrite, _) => "dirty write",
            (Kind::AbortedRead, _) => "aborted read",
            (Kind::IntermediateRead, _) => "intermediate read",
            (Kind::CircularInformationFlow, _) => "circular information flow",
            (Kind::LostUpdate, _) => "lost update",
            (Kind::ReadSkew, true) => "read skew",
            (Kind::ReadSkew, false) => "stale read",
            (Kind::WriteSkew, _) => "write skew",
            (Kind::LongFork, _) => "long fork",
            (Kind::RevisionOrder, _) => "revisions against real time",
            (Kind::UnwrittenValue, _) => "a value that nobody wrote",
            (Kind::RevisionReused, _) => "a revision given twice",
            (Kind::WrongRevision, _) => "a version with two revisions",
            (Kind::WrongState, _) => "not the state at the revision",
        }
    }
}

fn kind_of(history: &[Record<Transaction>], cycle: &[Hop]) -> Kind {
    let has = |kind| cycle.iter().any(|hop| hop.kind == kind);
    let mut conflicts = cycle.iter().filter(|hop| hop.kind == RW);
    match (conflicts.next(), conflicts.next()) {
        (Some(conflict), None) => {
            let overwrites = |hop: &Hop| hop.kind == WW && hop.key == conflict.key;
            if cycle.len() == 2 && cycle.iter().any(overwrites) { Kind::LostUpdate } else { Kind::ReadSkew }
        }
        (Some(_), Some(_)) => {
            let reads_only = |hop: &Hop| hop.kind != RW || history[hop.from].operation.writes.is_empty();
            if cycle.iter().all(reads_only) { Kind::LongFork } else { Kind::WriteSkew }
        }
        (None, _) if has(WR) => Kind::CircularInformationFlow,
        (None, _) if has(WW) => Kind::DirtyWrite,
        (None, _) => Kind::RevisionOrder,
    }
}

/// Lists the transactions as T1, T2 and so on, one per line.
fn cast(history: &[Record<Transaction>], transactions: &[usize]) -> String {
    let lines = transactions.iter().enumerate();
    lines.map(|(index, &transaction)| format!("  T{} = {}\n", index + 1, history[transaction])).collect()
}

fn reason(history: &[Record<Transaction>], versions: &Versions, hop: &Hop, from: usize, to: usize) -> String {
    let key = hop.key;
    let wrote = |transaction: usize| match final_writes(&history[transaction].operation).get(&key) {
        Some(Some(value)) => format!("wrote {key} = {value}"),
        _ => format!("deleted {key}"),
    };
    let read = || match history[hop.from].operation.reads.iter().find(|(read, _)| *read == key) {
        Some((_, Some(version))) => format!("read {key} = {version}"),
        _ => format!("read {key} absent"),
    };

    match hop.kind {
        WW => format!("T{from} {}, and T{to} {} next (ww)", wrote(hop.from), wrote(hop.to)),
        WR => format!("T{from} {}, which T{to} saw (wr)", wrote(hop.from)),
        RW => format!("T{from} {}, before T{to} {} (rw)", read(), wrote(hop.to)),
        PROCESS => format!("process {} invoked it before (process)", history[hop.from].process),
        REALTIME => {
            let responded = history[hop.from].responded.unwrap_or_default();
            format!("it responded at {responded}, before T{to} was invoked at {} (realtime)", history[hop.to].invoked)
        }
        _ => {
            let revision_of = |transaction: usize| {
                let claim = history[transaction].operation.read_revision;
                versions.revision(transaction).or(claim).map_or("none".to_owned(), |revision| revision.to_string())
            };
            format!("it has revision {}, and T{to} has {} (revision)", revision_of(hop.from), revision_of(hop.to))
        }
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})\n{}", self.name(), self.title(), self.explanation)
    }
}

impl fmt::Display for Anomalies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown: HashMap<Kind, usize> = HashMap::new();
        for anomaly in &self.0 {
            let count = shown.entry(anomaly.kind).or_default();
            *count += 1;
            if *count <= SHOWN_PER_KIND_MAX {
                write!(f, "{anomaly}")?;
            }
        }
        let hidden: usize = shown.values().map(|count| count.saturating_sub(SHOWN_PER_KIND_MAX)).sum();
        if hidden > 0 { writeln!(f, "and {hidden} more of these kinds") } else { Ok(()) }
    }
}
