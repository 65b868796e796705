//! Finds a short cycle in each strongly connected component of the dependency graph, preferring the edge kinds that
//! indicate the most severe anomaly.

use std::collections::VecDeque;

use super::graph::{Edge, Edges, Graph, PROCESS, REALTIME, REVISION, RW, WR, WW};

/// The maximum number of components to report.
const CYCLES_MAX: usize = 8;

/// The maximum number of starting nodes or edges to try in each component.
const STARTS_MAX: usize = 64;

/// The sets of edge kinds to search for cycles, in search order. A cycle that relies on fewer ordering constraints,
/// such as real-time order, is more severe and easier to explain.
const LEVELS: [Edges; 20] = {
    let orders = [0, PROCESS, PROCESS | REALTIME, REVISION, PROCESS | REALTIME | REVISION];
    let dependencies = [0, WW, WW | WR, WW | WR | RW];
    let mut levels = [0; 20];
    let mut index = 0;
    while index < levels.len() {
        levels[index] = orders[index / dependencies.len()] | dependencies[index % dependencies.len()];
        index += 1;
    }
    levels
};

const ALL: Edges = LEVELS[19];

/// An edge of a cycle between two transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hop {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) kind: Edges,
    pub(super) key: u64,
}

/// A subgraph that is restricted to one component and to certain kinds of edges.
struct Scope<'a> {
    graph: &'a Graph,
    /// The component number of each node.
    parts: &'a [usize],
    part: usize,
    kinds: Edges,
}

impl Graph {
    /// Returns one cycle for each strongly connected component, up to `CYCLES_MAX`.
    pub(super) fn cycles(&self) -> Vec<Vec<Hop>> {
        let mut parts = vec![0; self.edges.len()];
        let whole = Scope { graph: self, parts: &parts, part: 0, kinds: ALL };
        let mut components = whole.components(&(0..self.edges.len()).collect::<Vec<_>>());
        components.sort_by_key(Vec::len);
        components.truncate(CYCLES_MAX);
        for (number, component) in components.iter().enumerate() {
            for &node in component {
                parts[node] = number + 1;
            }
        }

        let cycle_in = |(number, component): (usize, &Vec<usize>)| {
            let levels = LEVELS.iter().map(|&kinds| Scope { graph: self, parts: &parts, part: number + 1, kinds });
            let mut cycles = levels.filter_map(|scope| scope.cycle(component));
            cycles.next().expect("a component of all edges has a cycle of all edges")
        };
        components.iter().enumerate().map(cycle_in).collect()
    }
}

impl Scope<'_> {
    fn edges(&self, node: usize) -> impl Iterator<Item = &Edge> {
        let enters = |edge: &&Edge| edge.kind & self.kinds != 0 && self.parts[edge.to] == self.part;
        self.graph.edges[node].iter().filter(enters)
    }

    /// Returns a short cycle, preferring one with exactly one `rw` edge.
    fn cycle(&self, nodes: &[usize]) -> Option<Vec<Hop>> {
        let smallest = self.components(nodes).into_iter().min_by_key(Vec::len)?;
        let mut parts = vec![0; self.graph.edges.len()];
        for &node in &smallest {
            parts[node] = 1;
        }
        let inner = Scope { graph: self.graph, parts: &parts, part: 1, kinds: self.kinds };
        let mut transactions = smallest.clone();
        transactions.retain(|&node| node < self.graph.transactions);
        transactions.sort_unstable();

        let conflicts = transactions.iter().flat_map(|&from| inner.edges(from).map(move |&edge| (from, edge)));
        let conflicts: Vec<(usize, Edge)> = conflicts.filter(|(_, edge)| edge.kind == RW).collect();
        let single = Scope { kinds: self.kinds & !RW, ..inner };
        let closed =
            spread(&conflicts).filter_map(|&(from, edge)| single.path(edge.to, from).map(|back| (from, edge, back)));
        let shortest = closed.min_by_key(|(_, _, back)| back.len());
        if let Some((from, Edge { to, kind, key }, back)) = shortest {
            return Some(std::iter::once(Hop { from, to, kind, key }).chain(back).collect());
        }

        let inner = Scope { kinds: self.kinds, ..single };
        let cycles = spread(&transactions).filter_map(|&start| inner.path(start, start));
        Some(cycles.min_by_key(Vec::len).expect("each node of a component lies on a cycle"))
    }

    /// Returns a shortest non-empty path between two nodes.
    fn path(&self, from: usize, to: usize) -> Option<Vec<Hop>> {
        let mut came_by: Vec<Option<(usize, Edge)>> = vec![None; self.graph.edges.len()];
        let mut queue = VecDeque::from([from]);

        // Auxiliary nodes go to the front of the queue, so they do not count towards the path length.
        while let Some(node) = queue.pop_front() {
            for &edge in self.edges(node) {
                if came_by[edge.to].is_some() {
                    continue;
                }
                came_by[edge.to] = Some((node, edge));
                if edge.to == to {
                    return Some(self.hops(from, to, &came_by));
                }
                if edge.to < self.graph.transactions { queue.push_back(edge.to) } else { queue.push_front(edge.to) }
            }
        }
        None
    }

    fn hops(&self, from: usize, to: usize, came_by: &[Option<(usize, Edge)>]) -> Vec<Hop> {
        let mut hops: Vec<Hop> = Vec::new();
        let mut end = to;
        let mut node = to;
        loop {
            let (before, edge) = came_by[node].expect("a path has no holes");
            if before < self.graph.transactions {
                hops.push(Hop { from: before, to: end, kind: edge.kind, key: edge.key });
                end = before;
            }
            node = before;
            if node == from {
                break;
            }
        }

        hops.reverse();
        hops
    }

    /// Returns the strongly connected components with more than one node, using Tarjan's algorithm.
    fn components(&self, nodes: &[usize]) -> Vec<Vec<usize>> {
        const NEW: usize = usize::MAX;
        let size = self.graph.edges.len();
        let mut number = vec![NEW; size];
        let mut low = vec![0; size];
        let mut is_on_stack = vec![false; size];
        let mut stack = Vec::new();
        let mut components = Vec::new();
        let mut next = 0;

        // The depth-first search stack: each node and the number of its edges followed so far.
        let mut visits: Vec<(usize, usize)> = Vec::new();
        for &root in nodes {
            if number[root] == NEW {
                visits.push((root, 0));
            }
            while let Some((node, followed)) = visits.pop() {
                if followed == 0 {
                    number[node] = next;
                    low[node] = next;
                    is_on_stack[node] = true;
                    next += 1;
                    stack.push(node);
                }

                let mut descends = false;
                for (index, edge) in self.graph.edges[node].iter().enumerate().skip(followed.saturating_sub(1)) {
                    if edge.kind & self.kinds == 0 || self.parts[edge.to] != self.part {
                        continue;
                    }
                    if number[edge.to] == NEW {
                        // Revisit this edge after the child is finished, to pick up the child's low-link value.
                        visits.extend([(node, index + 1), (edge.to, 0)]);
                        descends = true;
                        break;
                    }
                    if is_on_stack[edge.to] {
                        low[node] = low[node].min(low[edge.to]);
                    }
                }

                if !descends && low[node] == number[node] {
                    let start = stack.iter().rposition(|&other| other == node).expect("a visited node is on the stack");
                    let component = stack.split_off(start);
                    for &member in &component {
                        is_on_stack[member] = false;
                    }
                    if component.len() > 1 {
                        components.push(component);
                    }
                }
            }
        }
        components
    }
}

/// Returns at most [`STARTS_MAX`] evenly spaced elements.
fn spread<T>(all: &[T]) -> impl Iterator<Item = &T> {
    all.iter().step_by(all.len().div_ceil(STARTS_MAX).max(1))
}
