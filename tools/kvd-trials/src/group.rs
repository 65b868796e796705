//! A running cluster, and the operations that an operator performs on its members. Members are named by machine index.

use std::net::Ipv4Addr;
use std::thread;
use std::time::Duration;

use kvd_client::{Client, blocking};

use crate::clients::TIMEOUT;
use crate::lab::{Connections, Lab};
use crate::load::Work;
use crate::systems::{IS_STOPPED, Setup, System, path};
use crate::time::until;

/// How long a process may take to exit after a signal. A graceful stop waits up to 25 s for requests.
const EXIT: Duration = Duration::from_secs(40);

/// How long a commit may take to appear in the statistics of another node.
const REPORTED: Duration = Duration::from_secs(10);

/// A cluster under test.
pub(crate) struct Group {
    pub(crate) lab: Lab,
    pub(crate) system: System,
    pub(crate) setup: Setup,
}

impl Group {
    pub(crate) fn size(&self) -> usize {
        self.lab.machines.len()
    }

    pub(crate) fn addresses(&self) -> Vec<Ipv4Addr> {
        self.lab.machines.iter().map(|machine| machine.address()).collect()
    }

    /// Returns all members except the given ones.
    pub(crate) fn except(&self, excluded: &[usize]) -> Vec<usize> {
        (0..self.size()).filter(|at| !excluded.contains(at)).collect()
    }

    /// Cuts the links between a member and these others in both directions.
    pub(crate) fn separate(&self, at: usize, others: &[usize]) {
        for other in others {
            self.lab.cut(at, *other, 100);
            self.lab.cut(*other, at, 100);
        }
    }

    /// Drops the other members' connections to a member's peer port.
    pub(crate) fn block_incoming(&self, at: usize, connections: Connections) {
        for other in self.except(&[at]) {
            self.lab.block(other, at, self.system.peer_port(), connections);
        }
    }

    /// Drops a member's connections to the peer ports of the others.
    pub(crate) fn block_outgoing(&self, at: usize, connections: Connections) {
        for other in self.except(&[at]) {
            self.lab.block(at, other, self.system.peer_port(), connections);
        }
    }

    /// Sends a signal to a member's process, if it is running.
    pub(crate) fn signal(&self, at: usize, signal: &str) {
        self.lab.note(at, &format!("SIG{signal}"));
        self.lab.machines[at].run(&format!("kill -{signal} {} 2>/dev/null || true", self.system.process()));
    }

    pub(crate) fn kill(&self, at: usize) {
        self.signal(at, "KILL");
        if self.system == System::Kvd {
            self.wait_for_exit(at).expect("no process survives SIGKILL");
        }
    }

    /// Stops a kvd member gracefully.
    pub(crate) fn stop(&self, at: usize) {
        self.lab.note(at, "kvd stop");
        self.lab.machines[at].run(&format!("{}kvd stop --data-dir /var/lib/kvd || true", path(&self.setup.bin_dir)));
    }

    /// Waits until a kvd member's process has released its data directory.
    pub(crate) fn wait_for_exit(&self, at: usize) -> Result<(), String> {
        let script = format!("{}if {IS_STOPPED}; then echo stopped; fi", path(&self.setup.bin_dir));
        until(EXIT, || {
            let is_running = self.lab.machines[at].run(&script).is_empty();
            if is_running { Err(format!("{} has not exited within {EXIT:?}", self.name(at))) } else { Ok(()) }
        })
    }

    /// Whether the log of any member contains this text.
    pub(crate) fn logs(&self, text: &str) -> bool {
        let search = format!("grep -F '{text}' /var/lib/kvd/kvd.log || true");
        self.lab.machines.iter().any(|machine| !machine.run(&search).is_empty())
    }

    /// Starts stopped members concurrently, because a member may wait for a quorum.
    pub(crate) fn start(&self, members: &[usize]) -> Result<(), String> {
        thread::scope(|scope| {
            let start = |at| scope.spawn(move || self.system.start(&self.lab, &self.setup, at, None));
            let starts: Vec<_> = members.iter().copied().map(start).collect();
            starts.into_iter().try_for_each(|start| start.join().expect("a panic exits the process"))
        })
    }

    /// Deletes a stopped member's data directory.
    pub(crate) fn wipe(&self, at: usize) {
        self.lab.note(at, "data directory deleted");
        self.lab.machines[at].run("rm -rf /var/lib/kvd");
    }

    /// Starts a machine with an empty data directory, and joins it through the member `other`.
    pub(crate) fn join(&self, at: usize, other: usize) -> Result<(), String> {
        self.wipe(at);
        self.system.start(&self.lab, &self.setup, at, Some(other))
    }

    /// Returns a REST client for one kvd member.
    pub(crate) fn client(&self, at: usize) -> blocking::Client {
        self.client_with_timeout(at, TIMEOUT)
    }

    pub(crate) fn client_with_timeout(&self, at: usize, timeout: Duration) -> blocking::Client {
        let url = format!("http://{}:7480", self.name(at));
        let builder = Client::builder(&url).connect_timeout(Duration::from_secs(1)).request_timeout(timeout);
        blocking::Client::new(builder.build().expect("the URL is valid")).expect("a runtime can be created")
    }

    /// Returns the leader, as reported by the first member that knows of one. With partitions, this is the leader of
    /// the Raft group that manages the nodes.
    pub(crate) fn leader(&self) -> Option<usize> {
        match self.system {
            System::Kvd => (0..self.size()).find_map(|at| {
                let members = self.client(at).cluster().ok()?.members;
                self.at(&members.into_iter().find(|member| member.role == "leader")?.address)
            }),
            System::Etcd => (0..self.size()).find(|at| {
                let status =
                    format!("ETCDCTL_API=3 etcdctl --endpoints http://{}:2379 endpoint status", self.name(*at));
                // The fifth column is "is leader".
                self.lab.machines[*at].run(&(status + " || true")).split(", ").nth(4) == Some("true")
            }),
            System::Redis => None,
        }
    }

    /// Runs a benchmark. If its `work` is a write to kvd, fails unless the revision advances, because a write that changes
    /// nothing is cheap.
    pub(crate) fn committing<T>(&self, system: System, work: Work, benchmark: impl FnOnce() -> T) -> anyhow::Result<T> {
        if system != System::Kvd
            || !matches!(work, Work::Write | Work::WriteMany(_) | Work::MostlyRead | Work::Transaction)
        {
            return Ok(benchmark());
        }

        expect_commits(&self.client(0), self.setup.partitions.is_some(), benchmark)
    }

    /// Returns the name that messages and log files use for a member.
    pub(crate) fn name(&self, at: usize) -> Ipv4Addr {
        self.lab.machines[at].address()
    }

    /// Returns the machine that has this `HOST:PORT` address.
    pub(crate) fn at(&self, address: &str) -> Option<usize> {
        let host = address.split(':').next()?;
        (0..self.size()).find(|at| self.name(*at).to_string() == host)
    }

    /// Returns a machine's member ID as listed by another member, or `None` if the machine is not in the member list.
    pub(crate) fn member_id(&self, at: usize) -> Result<Option<u64>, String> {
        let members = self.client((at + 1) % self.size()).cluster().map_err(|error| error.to_string())?.members;
        Ok(members.into_iter().find(|member| self.at(&member.address) == Some(at)).map(|member| member.id))
    }

    /// Returns the number of partitions. A store without partitions counts as one.
    pub(crate) fn partition_count(&self) -> usize {
        self.setup.partitions.map_or(1, |partitions| partitions.count().into())
    }
}

/// Runs a benchmark, and fails unless the revision of a kvd cluster advances meanwhile.
pub(crate) fn expect_commits<T>(
    client: &blocking::Client,
    has_partitions: bool,
    benchmark: impl FnOnce() -> T,
) -> anyhow::Result<T> {
    let before = total_revision(client, has_partitions)?;
    let result = benchmark();

    let has_advanced = || {
        let revision = total_revision(client, has_partitions).map_err(|error| error.to_string())?;
        if revision > before { Ok(()) } else { Err(format!("expected commits, found revision {revision} again")) }
    };
    until(REPORTED, has_advanced).map_err(anyhow::Error::msg)?;
    Ok(result)
}

/// Returns the store's revision, or the sum of the partitions' revisions, because a short load may not reach them all.
fn total_revision(client: &blocking::Client, has_partitions: bool) -> anyhow::Result<u64> {
    if !has_partitions {
        return Ok(client.stats()?.revision);
    }
    Ok(client.partitions()?.partitions.iter().map(|partition| partition.revision).sum())
}
