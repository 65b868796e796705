//! The parts that all Raft groups of a partitioned node share, so that a node pays for each of them once and not per partition.
//!
//! | Module | Shares |
//! |---|---|
//! | `transport` | The connections to another node |
//! | `timer` | One timer for all heartbeats and election timeouts |
//! | `quiescence` | One heartbeat for all idle partitions |
//!
//! The replicas also share the thread and the fsyncs of their logs (see `log::threads`).

mod quiescence;
mod timer;
mod transport;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_engine::Member;
use kvd_journal::{Disk, SharedJournal};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tracing::warn;

use self::transport::{NodePool, Recipient, ReplicaTransport};
use crate::cluster::Cluster;
use crate::log::SharedThread;
use crate::net::link::{Incoming, Links};
use crate::net::rpc;
use crate::operations::requests::no_replica;
use crate::raft::config::Settings;
use crate::runtime::load::Load;
use crate::runtime::ticks::next_tick;
use crate::start::Hosted;

/// The interval between attempts to create the shared journal, for example on a full disk.
const JOURNAL_RETRY: Duration = Duration::from_secs(10);

/// How many of a node's replicas download a snapshot at the same time. Each download has a part of the file in memory.
const DOWNLOADS_MAX: usize = 4;

/// Runs the replicas of one node.
pub struct Host {
    /// This node's member of the node group.
    nodes: Arc<Cluster>,
    pool: Arc<NodePool>,
    runtime: Handle,
    logs: SharedThread,
    load: Arc<Load>,
    download_permits: Arc<Semaphore>,
    replicas: Mutex<BTreeMap<u16, Weak<Cluster>>>,
    tasks: Mutex<JoinSet<()>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Host {
    /// Starts the shared thread and the timer. `runtime` must be the runtime of `nodes`.
    pub fn start(nodes: &Arc<Cluster>, links: Links, runtime: Handle) -> io::Result<Arc<Host>> {
        let host = Arc::new(Host {
            nodes: Arc::clone(nodes),
            pool: Arc::new(NodePool::new(links, runtime.clone())),
            runtime,
            logs: SharedThread::start()?,
            load: Arc::default(),
            download_permits: Arc::new(Semaphore::new(DOWNLOADS_MAX)),
            replicas: Mutex::default(),
            tasks: Mutex::default(),
        });
        locked(&host.tasks).spawn_on(timer::run(Arc::downgrade(&host)), &host.runtime);
        Ok(host)
    }

    /// Starts a partition's replica, as [`Cluster::start`] does. The partition uses no feature that any node lacks.
    pub fn start_replica(
        &self,
        partition: u16,
        member: Member,
        disk: Arc<dyn Disk>,
        settings: Settings,
    ) -> BoxFuture<'_, io::Result<Arc<Cluster>>> {
        Box::pin(async move {
            let level_max = self.nodes.applier.levels.subscribe();
            let transport = Arc::new(ReplicaTransport::new(&self.pool, partition));
            let hosted = Hosted {
                partition,
                logs: &self.logs,
                load: Arc::clone(&self.load),
                download_permits: Arc::clone(&self.download_permits),
                reachability: self.nodes.reachability.clone(),
                level_max,
            };

            let cluster =
                Cluster::start_with(member, disk, transport, settings, Box::new(|_| {}), Some(hosted)).await?;
            locked(&self.replicas).insert(partition, Arc::downgrade(&cluster));
            Ok(cluster)
        })
    }

    /// Creates the shared journal in `disk`, in the background. Any earlier shared journal must have been replayed.
    pub fn share_journal(self: &Arc<Self>, disk: Arc<dyn Disk>, file_bytes: u64) {
        let host = Arc::downgrade(self);
        let task = async move {
            let mut logged = None;
            loop {
                // This blocks the task, so that `stop` waits for it and no file is written afterwards.
                match tokio::task::block_in_place(|| create_journal(&*disk, file_bytes)) {
                    Ok(journal) => {
                        if let Some(host) = host.upgrade() {
                            host.logs.use_journal(journal);
                        }
                        return;
                    }
                    Err(error) if logged.as_ref() == Some(&error) => {}
                    Err(error) => {
                        warn!("cannot create the shared journal, so writes are slower: {}", logged.insert(error))
                    }
                }
                next_tick(JOURNAL_RETRY).await;
            }
        };

        locked(&self.tasks).spawn_on(task, &self.runtime);
    }

    fn replica(&self, partition: u16) -> Option<Arc<Cluster>> {
        locked(&self.replicas).get(&partition)?.upgrade()
    }

    /// Serves another node's requests for all partitions, until the connection fails.
    pub fn serve(self: Arc<Self>, stream: Incoming) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let on_request = |request, responder: rpc::Responder<Bytes>| match Recipient::split(request) {
                Some((Recipient::Node, request)) => {
                    responder.respond(quiescence::respond(&request, |partition| self.replica(partition)))
                }
                Some((Recipient::Replica(partition), request)) if let Some(replica) = self.replica(partition) => {
                    // Tasks start in any order, so this call must precede the task.
                    let response = replica.handle_request(request);
                    tokio::spawn(async move { responder.respond(response.await) });
                }
                _ => responder.respond(no_replica()),
            };
            rpc::serve_with(stream, on_request, std::future::pending::<()>(), rpc::Flush::AfterOtherTasks).await
        })
    }

    /// Stops the tasks and the shared thread, after all replicas have shut down. This blocks, so do not call it on a runtime
    /// thread.
    pub fn stop(&self) {
        let mut tasks = std::mem::take(&mut *locked(&self.tasks));
        self.runtime.block_on(tasks.shutdown());
        self.logs.stop();
    }
}

fn create_journal(disk: &dyn Disk, file_bytes: u64) -> Result<SharedJournal, String> {
    let entropy = getrandom::u64().map_err(|error| format!("the system provides no random numbers: {error}"))?;
    SharedJournal::create(disk, file_bytes, entropy).map_err(|error| error.to_string())
}
