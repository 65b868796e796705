//! Benchmark adapter for kvd's engine. A batch of operations needs no setup: each call enters a memory reclamation
//! epoch with a single non-locking memory write, and each update frees some memory that is no longer in use.

use std::hint::black_box;

use bytes::Bytes;
use kvd_engine::{Config, Engine, Found, Position, Worker};
use kvd_types::{Command, Key, Reply, Set};

use super::{Access, Handle, Pipeline, Side};

pub(super) struct Kvd(Engine);

pub(super) struct Session<'a> {
    engine: &'a Engine,
    worker: Worker,
}

impl Side for Kvd {
    type Handle<'a> = Session<'a>;

    fn empty(_keys: usize) -> Self {
        Kvd(Engine::open(Config::default()))
    }

    fn handle(&self) -> Session<'_> {
        Session { engine: &self.0, worker: self.0.worker() }
    }

    fn revision(&self) -> Option<u64> {
        Some(self.0.revision().0)
    }
}

impl<'s> Handle for Session<'s> {
    type Access<'a>
        = &'a mut Session<'s>
    where
        Self: 'a;

    fn batch(&mut self) -> &mut Session<'s> {
        self
    }
}

impl Access for &mut Session<'_> {
    #[inline]
    fn get(&mut self, key: &[u8], out: &mut [u8]) -> Option<usize> {
        self.engine.get_with(&mut self.worker, key, |found| copy(found, out))
    }

    fn insert(&mut self, key: &[u8], value: &Bytes) {
        self.set(key, value);
    }

    fn set(&mut self, key: &[u8], value: &Bytes) {
        let command = Command::Set(Set::new(borrowed(key), value.clone()));
        self.engine.execute(&mut self.worker, &command).expect("keys and values are within the limits");
    }

    fn get_many(&mut self, keys: &[&[u8]], out: &mut [u8]) -> usize {
        let mut count = 0;
        self.engine.get_many(&mut self.worker, keys, |_, found| {
            count += usize::from(copy(found, out).is_some());
            black_box(&*out);
        });
        count
    }

    fn pipeline(&mut self, pipeline: &Pipeline, value: &Bytes, out: &mut [u8]) {
        let commands = pipeline.each_ref().map(|(key, is_set)| {
            if *is_set {
                Command::Set(Set::new(borrowed(key), value.clone()))
            } else {
                Command::Get { key: borrowed(key) }
            }
        });

        self.engine.execute_batch(&mut self.worker, &commands, Position::NONE, |_, reply, _| {
            if let Reply::Got { entry, .. } = reply.expect("keys and values are within the limits") {
                let value = entry.expect("every key has a value").value;
                out[..value.len()].copy_from_slice(&value);
                black_box(&*out);
            }
        });
    }
}

#[inline]
fn copy(found: Option<Found<'_>>, out: &mut [u8]) -> Option<usize> {
    let value = found?.value();
    out[..value.len()].copy_from_slice(value);
    Some(value.len())
}

fn borrowed(key: &[u8]) -> Key<'_> {
    Key::new(key).expect("keys are short")
}
