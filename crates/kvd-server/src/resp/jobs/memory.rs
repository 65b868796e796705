//! Divides the Lua memory among long scripts.
//!
//! The memory has one share for each permit to run a long script. A script that runs out of memory has changed nothing, so it
//! returns its shares, waits for more of them, and runs again. A script never waits while it holds shares, so there is no
//! deadlock.

use crate::resp::shared::RUNS_MAX;
use crate::state::ServerState;

/// The memory that the long scripts share is `memory.max` divided by this number, within the following limits.
const MEMORY_SHARE: u64 = 16;
const TOTAL_BYTES_MIN: u64 = 32 << 20;
const TOTAL_BYTES_MAX: u64 = 256 << 20;

/// The least memory for a long script. It exceeds the memory of a run on a worker thread.
const FIRST_BYTES_MIN: usize = 4 << 20;

/// The Lua memory of one run on a blocking thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LuaMemory {
    pub(crate) shares: usize,
    /// Whether an earlier run of the job has run out of memory.
    pub(crate) has_grown: bool,
    shares_max: usize,
    share_bytes: usize,
}

impl LuaMemory {
    /// Returns the memory of a job's first run.
    pub(crate) fn first(server: &ServerState) -> LuaMemory {
        match server.config.script_bytes_max {
            Some(share_bytes) => LuaMemory { shares: 1, has_grown: false, shares_max: 1, share_bytes },
            None => LuaMemory::first_shared(server.live_settings().current().memory.bytes_max()),
        }
    }

    fn first_shared(memory_bytes_max: u64) -> LuaMemory {
        let total_bytes = (memory_bytes_max / MEMORY_SHARE).clamp(TOTAL_BYTES_MIN, TOTAL_BYTES_MAX);
        let share_bytes = total_bytes as usize / RUNS_MAX;
        LuaMemory { shares: FIRST_BYTES_MIN.div_ceil(share_bytes), has_grown: false, shares_max: RUNS_MAX, share_bytes }
    }

    pub(crate) fn bytes(self) -> usize {
        self.shares * self.share_bytes
    }

    /// Returns the memory for the next run of a script that has run out of this memory, or `None` if there is no more.
    pub(crate) fn grown(self) -> Option<LuaMemory> {
        let shares = (2 * self.shares).min(self.shares_max);
        (shares > self.shares).then_some(LuaMemory { shares, has_grown: true, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_a_script_grows_up_to_the_total() {
        for (memory_bytes_max, expected_mib) in
            [(u64::MAX, &[16, 32, 64, 128, 256][..]), (1 << 30, &[4, 8, 16, 32, 64]), (1 << 20, &[4, 8, 16, 32])]
        {
            let runs = std::iter::successors(Some(LuaMemory::first_shared(memory_bytes_max)), |memory| memory.grown());
            let mib: Vec<_> = runs.map(|memory| memory.bytes() >> 20).collect();
            assert_eq!(mib, expected_mib);
        }
    }
}
