//! Builds the dependency graph of a history. The real-time and revision orders relate all pairs of transactions, so
//! they are encoded as two chains of auxiliary nodes to keep the graph linear in size:
//!
//! ```text
//!   A --> barrier ----------> barrier --> C      A and then B responded before C was invoked
//!               B ----------^
//!   commit 5 --> mark 5 --> mark 9 --> commit 12   mark 5 follows revision 5 and precedes all later revisions
//! ```

use std::collections::{BTreeMap, HashMap};

use super::placement::{Seen, takes_part};
use super::versions::Versions;
use super::{Mode, Record, Transaction, response};

/// A bit set of edge kinds.
pub(super) type Edges = u8;

pub(super) const WW: Edges = 1;
pub(super) const WR: Edges = 2;
pub(super) const RW: Edges = 4;
pub(super) const PROCESS: Edges = 8;
pub(super) const REALTIME: Edges = 16;
pub(super) const REVISION: Edges = 32;

#[derive(Clone, Copy, Debug)]
pub(super) struct Edge {
    pub(super) to: usize,
    pub(super) kind: Edges,
    pub(super) key: u64,
}

/// The dependency graph. The first `transactions` nodes are transactions in history order, and the rest are auxiliary
/// nodes.
#[derive(Debug)]
pub(super) struct Graph {
    pub(super) transactions: usize,
    pub(super) edges: Vec<Vec<Edge>>,
}

impl Graph {
    pub(super) fn of(history: &[Record<Transaction>], versions: &Versions, seen: &[Vec<Seen>]) -> Graph {
        let mut graph = Graph { transactions: history.len(), edges: vec![Vec::new(); history.len()] };
        graph.draw_dependencies(versions, seen);
        if versions.is_by_key {
            graph.draw_whole_commits(history, seen);
        }

        let parties: Vec<usize> = (0..history.len())
            .filter(|&transaction| takes_part(&history[transaction], versions.is_writer(transaction)))
            .collect();
        graph.draw_processes(history, &parties);
        graph.draw_real_time(history, &parties);
        graph.draw_revisions(history, versions, &parties);
        graph
    }

    fn draw(&mut self, from: usize, to: usize, kind: Edges, key: u64) {
        if from != to {
            self.edges[from].push(Edge { to, kind, key });
        }
    }

    fn add_node(&mut self) -> usize {
        self.edges.push(Vec::new());
        self.edges.len() - 1
    }

    fn draw_dependencies(&mut self, versions: &Versions, seen: &[Vec<Seen>]) {
        for (&key, chain) in versions.chains() {
            for pair in chain.versions.windows(2) {
                self.draw(pair[0].writer, pair[1].writer, WW, key);
            }
        }
        for (reader, seen) in seen.iter().enumerate() {
            for &Seen { key, written_by, overwritten_by } in seen {
                if let Some(writer) = written_by {
                    self.draw(writer, reader, WR, key);
                }
                if let Some(writer) = overwritten_by {
                    self.draw(reader, writer, RW, key);
                }
            }
        }
    }

    /// Adds edges for atomic visibility: a reader that saw one write of a commit also saw its other writes or later
    /// versions. This orders versions with unknown revisions. It is valid only if no transaction deletes a key.
    fn draw_whole_commits(&mut self, history: &[Record<Transaction>], seen: &[Vec<Seen>]) {
        for (reader, seen) in seen.iter().enumerate() {
            for writer in seen.iter().filter_map(|read| read.written_by) {
                let writes = &history[writer].operation.writes;
                for read in seen.iter().filter(|read| writes.iter().any(|(key, _)| *key == read.key)) {
                    match read.written_by {
                        Some(later) => self.draw(writer, later, WW, read.key),
                        None => self.draw(reader, writer, RW, read.key),
                    }
                }
            }
        }
    }

    fn draw_processes(&mut self, history: &[Record<Transaction>], parties: &[usize]) {
        let mut sorted: Vec<usize> =
            parties.iter().copied().filter(|&party| response(&history[party]).is_some()).collect();
        sorted.sort_by_key(|&transaction| history[transaction].invoked);
        let mut last: HashMap<u32, usize> = HashMap::new();
        for transaction in sorted {
            if let Some(before) = last.insert(history[transaction].process, transaction) {
                self.draw(before, transaction, PROCESS, 0);
            }
        }
    }

    fn draw_real_time(&mut self, history: &[Record<Transaction>], parties: &[usize]) {
        let mut events = Vec::with_capacity(parties.len() * 2);
        for &transaction in parties {
            let invoked = history[transaction].invoked;
            events.push((invoked, false, transaction));
            if let Some(responded) = response(&history[transaction]) {
                assert!(invoked <= responded, "a response precedes its invocation: {}", history[transaction]);
                events.push((responded, true, transaction));
            }
        }
        events.sort_unstable();

        let mut barrier = None;
        for (_, is_response, transaction) in events {
            if is_response {
                let next = self.add_node();
                if let Some(before) = barrier.replace(next) {
                    self.draw(before, next, REALTIME, 0);
                }
                self.draw(transaction, next, REALTIME, 0);
            } else if let Some(barrier) = barrier {
                self.draw(barrier, transaction, REALTIME, 0);
            }
        }
    }

    fn draw_revisions(&mut self, history: &[Record<Transaction>], versions: &Versions, parties: &[usize]) {
        // Maps each revision to its commit and to the readers that report it.
        let mut levels: BTreeMap<u64, (Option<usize>, Vec<usize>)> = BTreeMap::new();
        for &party in parties {
            match (versions.revision(party), history[party].operation.read_revision) {
                (Some(revision), _) => levels.entry(revision).or_default().0 = Some(party),
                (None, Some(claim)) => levels.entry(claim).or_default().1.push(party),
                (None, None) => {}
            }
        }

        let mut before = None;
        for (commit, readers) in levels.into_values() {
            let mark = self.add_node();
            for party in commit.into_iter().chain(readers.iter().copied()) {
                if let Some(before) = before {
                    self.draw(before, party, REVISION, 0);
                }
                // Only interactive transactions are pinned to their read revision. Other reads may still be valid at
                // later revisions.
                if commit == Some(party) || matches!(history[party].operation.mode, Mode::View | Mode::Update) {
                    self.draw(party, mark, REVISION, 0);
                }
            }

            for (commit, &reader) in
                commit.iter().flat_map(|commit| readers.iter().map(move |reader| (*commit, reader)))
            {
                self.draw(commit, reader, REVISION, 0);
            }
            if let Some(before) = before.replace(mark) {
                self.draw(before, mark, REVISION, 0);
            }
        }
    }
}
