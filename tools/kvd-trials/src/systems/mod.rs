//! Starts the members of kvd, Redis and etcd clusters, and provides a common client interface for them.

mod etcd;
pub(crate) mod resp;
mod rest;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use kvd_types::Partitions;

pub(crate) use etcd::{Connection, Etcd};
pub(crate) use resp::Resp;

use crate::lab::Lab;

/// A shell condition that holds if no kvd runs on the machine.
pub(crate) const IS_STOPPED: &str = "{ kvd status --data-dir /var/lib/kvd >/dev/null 2>&1 && false || [ $? = 3 ]; }";

/// A [`Setup::wrapper`] that disables the fault injection library, which turns every clock read into a system call.
pub(crate) const WITHOUT_FAULTS: &str = "env -u LD_PRELOAD";

/// The marker that a start script prints if the start has failed.
const START_FAILED: &str = "(start failed)";

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum System {
    Kvd,
    /// Redis with Sentinel for failover.
    Redis,
    Etcd,
}

/// A value of kvd's setting `cluster.reads`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReadMode {
    #[default]
    Linearizable,
    Lease,
    /// Allows stale reads, so a fault test must fail in this mode
    Local,
}

impl ReadMode {
    /// Returns the mode's name, or `None` for the default, which needs no setting.
    pub(crate) fn name(self) -> Option<&'static str> {
        match self {
            ReadMode::Linearizable => None,
            ReadMode::Lease => Some("lease"),
            ReadMode::Local => Some("local"),
        }
    }

    /// Returns the flag of `kvd start` and `kvd serve` that selects the mode.
    pub(crate) fn flag(self) -> Option<String> {
        self.name().map(|name| format!("--set=cluster.reads={name}"))
    }
}

/// The options for starting kvd members.
#[derive(Clone, Default)]
pub(crate) struct Setup {
    pub(crate) bin_dir: PathBuf,
    /// The name of the bug to inject.
    pub(crate) plant: Option<String>,
    pub(crate) partitions: Option<Partitions>,
    pub(crate) reads: ReadMode,
    /// A command that runs `kvd start`, such as `taskset`.
    pub(crate) wrapper: String,
    /// Extra flags for `kvd start`.
    pub(crate) flags: String,
    /// Shell commands that run before `kvd start`, in the same shell.
    pub(crate) prelude: String,
    /// The size of the preloaded data.
    pub(crate) store_mb: u32,
    /// Whether members listen for their peers only on loopback, so that a relay can take their address. This also applies
    /// to etcd.
    pub(crate) is_behind_relay: bool,
}

impl Setup {
    pub(crate) fn of(bin_dir: &Path) -> Setup {
        Setup { bin_dir: bin_dir.to_owned(), ..Setup::default() }
    }

    fn listen_flag(&self) -> &'static str {
        if self.is_behind_relay { "--set cluster.listen=127.0.0.1:7490" } else { "" }
    }
}

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The request had no effect.
    Refused(String),
    /// The request may have taken effect.
    Unknown(String),
}

impl From<kvd_client::Error> for Failure {
    fn from(error: kvd_client::Error) -> Failure {
        let why = format!("{error:?}");
        if error.outcome_is_unknown() { Failure::Unknown(why) } else { Failure::Refused(why) }
    }
}

/// A client that sets keys and gets them.
pub(crate) trait Client: Send {
    /// Sets each key with a separate request, and returns each outcome.
    fn set(&mut self, items: &[(String, String)]) -> Vec<Result<(), Failure>>;

    fn get(&mut self, key: &str) -> Result<Option<String>, Failure>;
}

impl System {
    /// Returns a client for the member at this address. It connects on first use.
    pub(crate) fn client(self, address: Ipv4Addr) -> Box<dyn Client> {
        match self {
            System::Kvd | System::Redis => Box::new(Resp::new(self.client_address(address))),
            System::Etcd => Box::new(Etcd::new(self.client_address(address))),
        }
    }

    /// Returns the address at which the member on a machine serves RESP or gRPC.
    pub(crate) fn client_address(self, machine: Ipv4Addr) -> SocketAddr {
        let port = match self {
            System::Kvd => 6679,
            System::Redis => 6379,
            System::Etcd => 2379,
        };
        SocketAddr::from((machine, port))
    }

    /// Returns the port at which members reach each other.
    pub(crate) fn peer_port(self) -> u16 {
        match self {
            System::Kvd => 7490,
            System::Redis => 6379,
            System::Etcd => 2380,
        }
    }

    /// Creates a new cluster on all machines of the lab.
    pub(crate) fn begin(self, lab: &Lab, setup: &Setup) -> Result<(), String> {
        match self {
            System::Kvd => {
                let first = &lab.machines[0];
                let partitions = setup.partitions.map(|partitions| format!("--partitions={}", partitions.count()));
                first.run(&format!(
                    "{}kvd cluster init --data-dir /var/lib/kvd {}:7490 {} {}
                    mkdir -p /etc/kvd && cp /var/lib/kvd/cluster.secret /etc/kvd",
                    path(&setup.bin_dir),
                    first.address(),
                    partitions.unwrap_or_default(),
                    setup.listen_flag()
                ));
                (0..lab.machines.len()).try_for_each(|at| self.start(lab, setup, at, (at > 0).then_some(0)))
            }
            System::Redis => {
                for at in 0..lab.machines.len() {
                    self.start(lab, setup, at, None)?;
                }
                for machine in &lab.machines[1..] {
                    machine.run(&format!("redis-cli replicaof {} 6379", lab.machines[0].address()));
                }

                for machine in &lab.machines {
                    machine.run(&format!(
                        "until redis-cli info replication | grep -qE 'connected_slaves:2|link_status:up'; do sleep 0.1; done
                        printf '%s\\n' 'port 26379' 'sentinel monitor m {} 6379 2' 'sentinel down-after-milliseconds m 500' \
                        'sentinel failover-timeout m 3000' 'protected-mode no' > /var/lib/sentinel.conf
                        setsid -f redis-server /var/lib/sentinel.conf --sentinel </dev/null >/var/lib/sentinel.log 2>&1",
                        lab.machines[0].address()
                    ));
                }

                lab.machines[0]
                    .run("until redis-cli -p 26379 info | grep -q 'slaves=2,sentinels=3'; do sleep 0.1; done");
                Ok(())
            }
            System::Etcd => (0..lab.machines.len()).try_for_each(|at| self.start(lab, setup, at, None)),
        }
    }

    /// Starts a member. For a new member, `join` is the existing member to join through.
    pub(crate) fn start(self, lab: &Lab, setup: &Setup, at: usize, join: Option<usize>) -> Result<(), String> {
        lab.note(at, if join.is_some() { "start with --join" } else { "start" });
        let machine = &lab.machines[at];
        let address = machine.address();

        let script = match self {
            System::Kvd => {
                let Setup { bin_dir, plant, wrapper, flags, prelude, store_mb, .. } = setup;
                let limit_s = 120 + store_mb / 4;
                if let Some(other) = join {
                    machine.run(&format!("scp -r {}:/etc/kvd /etc", lab.machines[other].address()));
                }

                let planted = plant.as_ref().map_or(String::new(), |bug| format!("export KVD_PLANTED={bug}\n"));
                // Pass `--cluster` explicitly, because the oldest version cannot detect its own address.
                let join =
                    join.map(|other| format!("--join {}:7490 --cluster {address}:7490", lab.machines[other].address()));
                let join = join.unwrap_or_default();
                let listen = setup.listen_flag();
                let reads = setup.reads.flag().unwrap_or_default();
                format!(
                    "{}{}{planted}{prelude}! {IS_STOPPED} || timeout --foreground {limit_s} {wrapper} kvd start {join} {flags} \
                     {listen} {reads} --data-dir /var/lib/kvd --listen 0.0.0.0:7480 --resp 0.0.0.0:6679 \
                     --set security.insecure_no_auth=true --set security.insecure_no_tls=true \
                     --set cluster.secret_file=/etc/kvd/cluster.secret || echo \"{START_FAILED} exit status $?\"",
                    path(bin_dir),
                    lab.faulty()
                )
            }
            System::Redis => "mkdir -p /var/lib/redis
                setsid -f redis-server --port 6379 --dir /var/lib/redis --appendonly yes --protected-mode no \
                --pidfile /run/member.pid --daemonize yes >/dev/null
                until redis-cli ping >/dev/null 2>&1; do sleep 0.05; done"
                .to_owned(),
            System::Etcd => {
                let peers = lab.machines.iter().map(|machine| format!("{0}=http://{0}:2380", machine.address()));
                let peers = peers.collect::<Vec<_>>().join(",");
                let listen = if setup.is_behind_relay { Ipv4Addr::LOCALHOST } else { address };
                format!(
                    "setsid -f etcd --name {address} --data-dir /var/lib/etcd --initial-cluster {peers} \
                     --listen-peer-urls http://{listen}:2380 --initial-advertise-peer-urls http://{address}:2380 \
                     --listen-client-urls http://{address}:2379 --advertise-client-urls http://{address}:2379 \
                     --heartbeat-interval 100 --election-timeout 1000 </dev/null >>/var/lib/etcd.log 2>&1
                    until pgrep -x etcd > /run/member.pid; do sleep 0.01; done"
                )
            }
        };

        let output = machine.run(&(lab.capped(at) + &script));
        if output.contains(START_FAILED) { Err(format!("{address} did not start: {}", output.trim())) } else { Ok(()) }
    }

    /// Returns a shell expression for the PID of a machine's member.
    pub(crate) fn process(self) -> &'static str {
        match self {
            System::Kvd => "$(head -1 /var/lib/kvd/kvd.pid)",
            _ => "$(cat /run/member.pid)",
        }
    }
}

/// Returns a script prefix that puts these binaries on the `PATH`.
pub(crate) fn path(bin_dir: &Path) -> String {
    let bin_dir = bin_dir.canonicalize().expect("the directory of the binaries exists");
    format!("export PATH={}:$PATH\n", bin_dir.display())
}
