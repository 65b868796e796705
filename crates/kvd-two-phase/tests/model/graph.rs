//! Cycle detection in a graph of numbered states.

/// An adjacency list: the successors of each state.
pub(crate) type Successors = [Vec<usize>];

/// Detects a cycle with Kahn's algorithm: repeatedly removes states without incoming edges, and checks whether any
/// remain.
pub(crate) fn has_cycle(successors: &Successors) -> bool {
    let mut incoming = vec![0_usize; successors.len()];
    for to in successors.iter().flatten() {
        incoming[*to] += 1;
    }

    let mut free: Vec<usize> = (0..successors.len()).filter(|at| incoming[*at] == 0).collect();
    while let Some(at) = free.pop() {
        for &to in &successors[at] {
            incoming[to] -= 1;
            if incoming[to] == 0 {
                free.push(to);
            }
        }
    }
    incoming.iter().any(|count| *count > 0)
}

pub(crate) fn reversed(successors: &Successors) -> Vec<Vec<usize>> {
    let mut predecessors = vec![vec![]; successors.len()];
    for (from, targets) in successors.iter().enumerate() {
        for to in targets {
            predecessors[*to].push(from);
        }
    }
    predecessors
}

/// Returns the strongly connected components of two or more states, using Kosaraju's algorithm. Only states marked in
/// `is_in` are considered.
pub(crate) fn connected_parts(successors: &Successors, predecessors: &Successors, is_in: &[bool]) -> Vec<Vec<usize>> {
    let mut is_new = is_in.to_vec();
    let mut order = vec![];
    for root in 0..successors.len() {
        let mut stack = Vec::from_iter(std::mem::take(&mut is_new[root]).then_some((root, 0)));
        while let Some((at, taken)) = stack.pop() {
            let Some(&to) = successors[at].get(taken) else {
                order.push(at);
                continue;
            };
            stack.push((at, taken + 1));
            stack.extend(std::mem::take(&mut is_new[to]).then_some((to, 0)));
        }
    }

    let mut is_new = is_in.to_vec();
    let mut parts = vec![];
    for root in order.into_iter().rev() {
        let mut stack = Vec::from_iter(std::mem::take(&mut is_new[root]).then_some(root));
        let mut part = vec![];
        while let Some(at) = stack.pop() {
            part.push(at);
            stack.extend(predecessors[at].iter().filter(|from| std::mem::take(&mut is_new[**from])));
        }
        parts.extend((part.len() > 1).then_some(part));
    }
    parts
}
