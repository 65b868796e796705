//! The statistics that Redis clients see. CONFIG RESETSTAT only moves their baseline, so it changes neither `/metrics` nor
//! `/v1/stats`.

use std::sync::Mutex;

use kvd_rest::body::StatsAnswer;
use kvd_store::timing::SNAPSHOTS;
use kvd_store::{CLIENTS, locked};

use super::clients::Clients;
use crate::activity::{OperationTotals, Totals};
use crate::state::ServerState;

/// Cumulative counters, either since startup or since CONFIG RESETSTAT.
#[derive(Default)]
pub(crate) struct Statistics {
    pub(crate) totals: Totals,
    /// The counters of INFO's Stats section, by field name.
    pub(crate) fields: Vec<(&'static str, u64)>,
    pub(crate) snapshots: u64,
}

/// The statistics at the last CONFIG RESETSTAT.
#[derive(Default)]
pub(crate) struct Baseline(Mutex<Statistics>);

impl Statistics {
    /// Reads the counters since startup. `stats` is `None` while the store is loading.
    pub(crate) fn read(server: &ServerState, clients: &Clients, stats: Option<&StatsAnswer>) -> Statistics {
        let [requests, received_bytes, sent_bytes] = clients.traffic.totals();
        let mut fields = vec![
            ("total_connections_received", clients.count()),
            ("total_commands_processed", requests),
            ("total_net_input_bytes", received_bytes),
            ("total_net_output_bytes", sent_bytes),
            ("evicted_clients", CLIENTS.stats().closed_clients),
            ("acl_access_denied_auth", server.auth.failures.count()),
        ];
        if let Some(stats) = stats {
            fields.extend([
                ("expired_keys", stats.expired),
                ("evicted_keys", stats.evicted),
                ("keyspace_hits", stats.hits),
                ("keyspace_misses", stats.misses),
            ]);
        }
        Statistics { totals: server.activity.totals(), fields, snapshots: SNAPSHOTS.read().count() }
    }

    /// Returns the name and the totals of each Redis command that has been requested.
    pub(crate) fn commands(&self) -> impl Iterator<Item = (&'static str, &OperationTotals)> {
        let commands =
            self.totals.operations.iter().filter(|(operation, total)| operation.is_command() && total.requests > 0);
        commands.map(|(operation, total)| (operation.name(), total))
    }
}

impl Baseline {
    pub(crate) fn set(&self, now: impl FnOnce() -> Statistics) {
        let mut baseline = locked(&self.0);
        *baseline = now();
    }

    /// Returns the increase of the counters since the baseline. They are read under the lock, so they are not older than it.
    pub(crate) fn since(&self, now: impl FnOnce() -> Statistics) -> Statistics {
        let baseline = locked(&self.0);
        let Statistics { totals, mut fields, snapshots } = now();
        for ((_, count), (_, before)) in fields.iter_mut().zip(&baseline.fields) {
            *count = count.saturating_sub(*before);
        }
        Statistics {
            totals: totals.since(&baseline.totals),
            fields,
            snapshots: snapshots.saturating_sub(baseline.snapshots),
        }
    }
}
