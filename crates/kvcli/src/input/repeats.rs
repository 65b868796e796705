//! Counts repeated keys in bounded memory, with an external merge sort of their hashes.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::io::{self, BufReader, Read, Write as _};
use std::os::unix::fs::FileExt as _;

/// A hash that is long enough for collisions to be negligible.
type Digest = [u64; 2];

const DIGEST_BYTES: usize = size_of::<Digest>();

/// The number of digests in a sorted run, which needs 16 MiB.
const RUN_LENGTH: usize = 1 << 20;

/// The size of the buffers of all runs during the merge.
const MERGE_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct RepeatCounter {
    hashers: [RandomState; 2],
    run_length: usize,
    run: Vec<Digest>,
    /// A temporary file with the earlier runs, each of which has `run_length` digests.
    spool: Option<File>,
    spooled_runs: usize,
    /// The error that stopped the counting.
    error: Option<io::Error>,
}

impl Default for RepeatCounter {
    fn default() -> RepeatCounter {
        RepeatCounter {
            hashers: Default::default(),
            run_length: RUN_LENGTH,
            run: Vec::new(),
            spool: None,
            spooled_runs: 0,
            error: None,
        }
    }
}

impl RepeatCounter {
    pub(super) fn add(&mut self, key: &impl Hash) {
        if self.run.len() == self.run_length {
            self.error = self.spool_run().err();
            self.run.clear();
        }
        if self.error.is_none() {
            self.run.push(self.hashers.each_ref().map(|hasher| hasher.hash_one(key)));
        }
    }

    fn spool_run(&mut self) -> io::Result<()> {
        let spool = match &self.spool {
            Some(spool) => spool,
            None => self.spool.insert(tempfile::tempfile()?),
        };

        self.run.sort_unstable();
        let mut writer = io::BufWriter::new(spool);
        for half in self.run.as_flattened() {
            writer.write_all(&half.to_ne_bytes())?;
        }
        writer.flush()?;

        self.spooled_runs += 1;
        Ok(())
    }

    /// Returns the number of keys that were equal to an earlier key. Fails if the temporary file could not be used.
    pub(super) fn count(mut self) -> io::Result<u64> {
        if let Some(error) = self.error {
            return Err(error);
        }

        self.run.sort_unstable();
        let mut runs: Vec<Box<dyn Iterator<Item = io::Result<Digest>> + '_>> = Vec::new();
        runs.push(Box::new(self.run.iter().copied().map(Ok)));
        if let Some(file) = &self.spool {
            for index in 0..self.spooled_runs {
                let offset = (index * self.run_length * DIGEST_BYTES) as u64;
                let mut reader = BufReader::with_capacity(MERGE_BYTES / self.spooled_runs, FileCursor { file, offset });
                runs.push(Box::new((0..self.run_length).map(move |_| read_digest(&mut reader))));
            }
        }

        let mut heads = BinaryHeap::new();
        for (index, run) in runs.iter_mut().enumerate() {
            heads.extend(run.next().transpose()?.map(|digest| Reverse((digest, index))));
        }

        let mut repeats = 0;
        let mut previous = None;
        while let Some(Reverse((digest, index))) = heads.pop() {
            repeats += u64::from(previous.replace(digest) == Some(digest));
            heads.extend(runs[index].next().transpose()?.map(|digest| Reverse((digest, index))));
        }
        Ok(repeats)
    }
}

fn read_digest(reader: &mut impl Read) -> io::Result<Digest> {
    let mut halves = [[0; size_of::<u64>()]; 2];
    reader.read_exact(halves.as_flattened_mut())?;
    Ok(halves.map(u64::from_ne_bytes))
}

/// A reader with its own position in a shared file.
struct FileCursor<'f> {
    file: &'f File,
    offset: u64,
}

impl Read for FileCursor<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(into, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn repeats_are_counted_across_runs(keys in vec(0..40_u8, 0..80), run_length in 1..20_usize) {
            let mut counter = RepeatCounter { run_length, ..RepeatCounter::default() };
            for key in &keys {
                counter.add(key);
                prop_assert!(counter.run.len() <= run_length);
            }

            let distinct: HashSet<_> = keys.iter().collect();
            prop_assert_eq!(counter.count().unwrap(), (keys.len() - distinct.len()) as u64);
        }
    }

    #[test]
    fn a_failed_write_is_reported_instead_of_a_wrong_count() {
        let read_only = File::open("/dev/null").unwrap();
        let mut counter = RepeatCounter { run_length: 2, spool: Some(read_only), ..RepeatCounter::default() };
        for key in 0..9 {
            counter.add(&key);
        }
        assert!(counter.count().is_err());
    }
}
