//! The state of the Redis protocol that all threads share.

use std::sync::{Arc, Mutex, Weak};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use kvd_script::Pool;
use kvd_store::{Partition, ScriptCommand, locked};
use kvd_types::{Partitions, Revision};
use tokio::sync::{Notify, Semaphore, watch};

use super::clients::Clients;
use super::monitor::Monitors;
use super::scripts::{Scripts, code_bytes_max};
use super::shared_cores::SharedCores;
use super::statistics::Baseline;
use crate::pubsub::feed::Feed;
use crate::pubsub::order::{PublishOrder, Turn};
use crate::pubsub::relay::Relay;
use crate::state::ServerState;

/// The state shared by all RESP connections of a server.
pub(crate) struct Shared {
    pub(crate) server: Arc<ServerState>,
    pub(crate) clients: Clients,
    pub(crate) monitors: Monitors,
    pub(crate) baseline: Baseline,
    pub(crate) scripts: Scripts,
    pub(crate) long_jobs: LongJobs,
    /// Permits for commands that run on a blocking thread.
    pub(crate) long_commands: Semaphore,
    /// The feed of committed changes, which runs only while a connection needs it.
    pub(crate) feed: Mutex<Weak<Feed>>,
    /// The relay, which replaces `feed` on a partitioned node. The lock is held while the relay starts.
    pub(crate) relay: tokio::sync::Mutex<Weak<Relay>>,
    /// The order of the messages of each partition's commits, and lastly that of a store that is not a partition.
    publish_orders: Vec<Arc<PublishOrder>>,
}

impl Shared {
    pub(crate) fn new(server: &Arc<ServerState>) -> Shared {
        let for_pool = Arc::clone(server);
        Shared {
            server: Arc::clone(server),
            clients: Clients::new(&server.channels),
            monitors: Monitors::default(),
            baseline: Baseline::default(),
            scripts: Scripts::new(Pool::new(move || code_bytes_max(&for_pool))),
            long_jobs: LongJobs::default(),
            long_commands: Semaphore::new(RUNS_MAX),
            feed: Mutex::default(),
            relay: tokio::sync::Mutex::default(),
            publish_orders: (0..=Partitions::MAX).map(|_| Arc::default()).collect(),
        }
    }

    /// Takes a turn for the messages of an upcoming commit in a store that has already reached `revision`.
    pub(crate) fn take_turn(&self, partition: Option<Partition>, revision: Revision) -> Turn {
        let index = partition.map_or(Partitions::MAX, |partition| partition.number);
        self.publish_orders[usize::from(index)].take_turn(revision)
    }

    /// Runs SCRIPT FLUSH or SCRIPT KILL on this server, and returns whether it had any effect.
    pub(crate) fn run_script_command(&self, command: ScriptCommand) -> bool {
        if command == ScriptCommand::Flush {
            self.scripts.flush();
        }
        command == ScriptCommand::Flush || self.long_jobs.kill()
    }
}

/// The maximum number of concurrent long jobs, counted separately for jobs with and without scripts. It bounds their
/// memory use.
pub(crate) const RUNS_MAX: usize = 16;

/// The concurrency limits and the kill signal for a server's long jobs.
pub(crate) struct LongJobs {
    /// Permits for jobs with scripts. Each permit is also a share of the Lua memory, and a job can hold several.
    pub(crate) with_scripts: Arc<Semaphore>,
    /// Permits for jobs without scripts. They are separate so that endless scripts cannot block other requests.
    pub(crate) others: Arc<Semaphore>,
    /// The queue of the scripts that wait for more memory. Only the first one waits for `released`.
    pub(crate) growing: tokio::sync::Mutex<()>,
    /// Notified when a job has returned its permits.
    pub(crate) released: Notify,
    /// Counts the jobs that hold permits.
    pub(crate) cores: SharedCores,
    /// Signals SCRIPT KILL to every connection that is waiting for a long script.
    pub(crate) kills: watch::Sender<()>,
    /// The name and the start of each function that is running on a blocking thread, oldest first.
    functions: Mutex<Vec<Weak<(String, Instant)>>>,
}

impl Default for LongJobs {
    fn default() -> LongJobs {
        let permits = || Arc::new(Semaphore::new(RUNS_MAX));
        LongJobs {
            with_scripts: permits(),
            others: permits(),
            growing: tokio::sync::Mutex::default(),
            released: Notify::new(),
            cores: SharedCores::new(available_parallelism().map_or(1, |cores| cores.get() as u32)),
            kills: watch::Sender::new(()),
            functions: Mutex::default(),
        }
    }
}

impl LongJobs {
    /// Returns whether a long script could start immediately.
    pub(crate) fn has_capacity(&self) -> bool {
        self.with_scripts.available_permits() > 0
    }

    /// Lists a function as running until the result is dropped.
    pub(crate) fn start_function(&self, name: &str) -> Arc<(String, Instant)> {
        let running = Arc::new((name.to_owned(), Instant::now()));
        let mut functions = locked(&self.functions);
        functions.retain(|function| function.strong_count() > 0);
        functions.push(Arc::downgrade(&running));
        running
    }

    /// Returns the name of the function that has been running for the longest time, and that time.
    pub(crate) fn longest_function(&self) -> Option<(String, Duration)> {
        let (name, started) = &*locked(&self.functions).iter().find_map(Weak::upgrade)?;
        Some((name.clone(), started.elapsed()))
    }

    /// Stops all long scripts. Returns whether any was running.
    pub(crate) fn kill(&self) -> bool {
        self.kills.send(()).is_ok()
    }
}
