//! Times the plain GETs of a cluster member. Their responses can be held until a quorum confirms the leader, so they can be
//! slow, and every group of them is timed.

use std::cell::LazyCell;
use std::iter;
use std::time::Instant;

use kvd_rest::plain_get::Next;
use kvd_store::Store;
use kvd_types::Key;

use super::client::HttpClientState;
use crate::activity::{Finished, RequestLabel};
use crate::state::WorkerState;

/// The plain GETs whose responses have not been sent.
pub(super) struct HeldGets {
    /// `None` on a standalone server, where responses never wait.
    started: Option<Instant>,
    count: usize,
}

impl HeldGets {
    #[inline]
    pub(super) fn begin(store: &Store) -> HeldGets {
        HeldGets { started: store.confirms_reads().then(Instant::now), count: 0 }
    }

    #[inline]
    pub(super) fn add(&mut self, count: usize) {
        self.count += count;
    }

    /// Makes the time so far count towards the client's next request, which `dispatch` is about to serve.
    pub(super) fn pass_on(&self, client: &HttpClientState) {
        client.waiting_since.set(self.started);
    }

    /// Records the GETs, whose responses may now be sent. `input` holds their requests.
    #[inline]
    pub(super) fn record(&self, worker: &WorkerState, operation: RequestLabel, client: &HttpClientState, input: &[u8]) {
        let Some(started) = self.started else { return };
        if self.count == 0 {
            return;
        }

        // Only slow and sampled requests need their keys, so parse them again on demand.
        let keys = LazyCell::new(|| parse_keys(worker, client, input));
        worker.recorder.record(&Finished {
            operation,
            count: self.count,
            duration: started.elapsed(),
            client: client.info.address,
            keys: Some(&|index, see| {
                if let Some(key) = keys.get(index) {
                    see(key.database(), key.as_bytes());
                }
            }),
        });
    }
}

fn parse_keys<'a>(worker: &WorkerState, client: &HttpClientState, mut input: &'a [u8]) -> Vec<Key<'a>> {
    worker.auth.read(|authenticator| {
        let mut reader = client.reader(authenticator.version);
        let next_key = || {
            let Next::Get(key, length, _) = reader.read(input, &authenticator.hosts) else { return None };
            input = &input[length..];
            Some(key)
        };
        iter::from_fn(next_key).collect()
    })
}
