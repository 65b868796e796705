//! Manages the simulated machines, and injects network, disk, clock and CPU faults into them.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use kvd_testkit::{Faults, Machine, Network};

use crate::logs::Logs;

/// The size limit of a machine's disk. It is a tmpfs, so only the used space takes memory.
const DISK: &str = "10g";

/// The cgroup CPU period, which is the longest time that a throttled member waits.
const PERIOD_US: u32 = 5_000;

/// The smallest CPU quota that the kernel accepts. Low limits therefore need a longer period.
const QUOTA_MIN_US: u32 = 1_000;

/// A set of simulated machines on one network.
pub(crate) struct Lab {
    pub(crate) network: Arc<Network>,
    library: Arc<Faults>,
    pub(crate) machines: Vec<Machine>,
    /// The number of machines that were added, including those that have moved to another lab.
    added: u8,
    /// Whether the machines use the real disk, as benchmarks require, instead of a tmpfs.
    is_on_disk: bool,
    /// The CPU limit of each machine, in percent of a core.
    percent: Option<u32>,
    /// An ID that distinguishes this test's cgroups from those of concurrent test processes. A process ID would not be
    /// unique, because each test process runs in its own PID namespace.
    id: u32,
    /// The log directory of the run. It collects only the logs of machines that are added after this field is set.
    pub(crate) logs: Option<Logs>,
}

/// A disk fault that is enabled by creating a control file for the fault injection library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Switch {
    SyncFails,
    SlowSync,
}

impl Switch {
    fn name(self) -> &'static str {
        match self {
            Switch::SyncFails => "sync-fails",
            Switch::SlowSync => "slow-sync",
        }
    }
}

/// The connections that a firewall drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Connections {
    New,
    /// Those that are open when the rule is added, as when a firewall has lost its state.
    Existing,
    All,
}

impl Lab {
    pub(crate) fn new(network: Network) -> Lab {
        // Create the slow bridge, whose traffic reaches the main bridge through wirefilter with a delay.
        network.run(
            "ip tuntap add dev slow-in mode tap && ip tuntap add dev slow-out mode tap &&
            ip link add name slow type bridge && ip link set slow-in master slow && ip link set slow-out master switch &&
            for link in slow slow-in slow-out; do ip link set dev $link up; done &&
            vde_switch --daemon --hub --tap slow-in --sock \"$DIR/slow\" </dev/null >/dev/null 2>&1 &&
            (setsid -f sh -c \"sleep infinity | wirefilter -v $DIR/slow:tap://slow-out -d 30+10\" </dev/null >/dev/null 2>&1)",
        );

        Lab {
            network: Arc::new(network),
            library: Arc::new(Faults::build()),
            machines: Vec::new(),
            added: 0,
            is_on_disk: false,
            percent: None,
            id: rand::random(),
            logs: None,
        }
    }

    /// Creates a lab for benchmarks, with the real disk and an optional CPU limit.
    pub(crate) fn on_disk(network: Network, percent: Option<u32>) -> Lab {
        Lab { is_on_disk: true, percent, ..Lab::new(network) }
    }

    /// Returns a lab with this many new machines on the same network.
    pub(crate) fn split_off(&mut self, count: usize) -> Lab {
        let first = self.machines.len();
        for _ in 0..count {
            self.add();
        }

        let machines = self.machines.split_off(first);
        Lab { network: Arc::clone(&self.network), library: Arc::clone(&self.library), machines, logs: None, ..*self }
    }

    /// Returns a script prefix that applies the lab's CPU limit.
    pub(crate) fn capped(&self, at: usize) -> String {
        self.percent.map_or(String::new(), |percent| self.cap_script(at, "$$", Some(percent)))
    }

    /// Sets or removes the CPU limit of a running process. `process` is a shell expression for its PID.
    pub(crate) fn cap(&self, at: usize, process: &str, percent: Option<u32>) {
        self.note(at, &format!("CPU limit in percent: {percent:?}"));
        self.machines[at].run(&self.cap_script(at, process, percent));
    }

    /// Returns a script that moves a process into the machine's cgroup and sets the cgroup's CPU limit.
    pub(crate) fn cap_script(&self, at: usize, process: &str, percent: Option<u32>) -> String {
        let name = format!("{:08x}-{}", self.id, self.machines[at].address());
        let period_us = percent.map_or(PERIOD_US, |percent| PERIOD_US.max((100 * QUOTA_MIN_US).div_ceil(percent)));
        let quota = |none: &str| percent.map_or(none.to_owned(), |percent| (percent * period_us / 100).to_string());
        format!(
            "if [ -d /sys/fs/cgroup/cpu ]; then
                group=/sys/fs/cgroup/cpu/kvd-trials-{name} && mkdir -p $group
                echo {period_us} > $group/cpu.cfs_period_us
                echo {} > $group/cpu.cfs_quota_us
            else
                group=/sys/fs/cgroup/kvd-trials-{name} && mkdir -p $group
                echo '{} {period_us}' > $group/cpu.max
            fi
            echo {process} > $group/cgroup.procs\n",
            quota("-1"),
            quota("max")
        )
    }

    pub(crate) fn add(&mut self) {
        self.added += 1;
        let machine = self.network.machine(self.added);
        let disk =
            if self.is_on_disk { "true".to_owned() } else { format!("mount -t tmpfs -o size={DISK} tmpfs /var/lib") };
        machine.run(&format!(
            "{disk} && mkdir -p /var/lib/user /run/faults
            nft 'add table inet faults; add chain inet faults in {{ type filter hook input priority 0; }}'
            head -c 8 /dev/zero > /run/faults/clock"
        ));

        if let Some(logs) = &self.logs {
            logs.follow(&machine);
        }
        self.machines.push(machine);
    }

    /// Records an action on a machine in the run's timeline.
    pub(crate) fn note(&self, at: usize, action: &str) {
        if let Some(logs) = &self.logs {
            logs.note(&format!("{}: {action}", self.machines[at].address()));
        }
    }

    /// Returns the name of the network interface that connects a machine to the bridge, on the bridge's side.
    pub(crate) fn cable(&self, at: usize) -> String {
        format!("cable{}", self.machines[at].address().octets()[3])
    }

    /// Returns a script prefix that preloads the fault injection library.
    pub(crate) fn faulty(&self) -> String {
        format!(
            "export LD_PRELOAD={} FAULTS_SYNC_WHILE=/run/faults/sync-fails FAULTS_SLOW_WHILE=/run/faults/slow-sync
            export FAULTS_CLOCK=/run/faults/clock\n",
            self.library.library().display()
        )
    }

    fn switch_file(&self, at: usize, name: &str) -> PathBuf {
        self.machines[at].path(&format!("/run/faults/{name}"))
    }

    pub(crate) fn switch(&self, at: usize, switch: Switch, is_on: bool) {
        self.note(at, &format!("{switch:?}: {is_on}"));
        let file = self.switch_file(at, switch.name());
        if is_on {
            fs::write(file, "").expect("a file can be written");
        } else {
            // The file does not exist if the fault is already off.
            drop(fs::remove_file(file));
        }
    }

    /// Sets a machine's clock offset in seconds.
    pub(crate) fn set_clock(&self, at: usize, ahead_s: i64) {
        self.note(at, &format!("clock offset: {ahead_s} s"));
        kvd_testkit::set_clock_in(&self.switch_file(at, "clock"), ahead_s);
    }

    /// Drops this percentage of the packets from `from` to `to`.
    pub(crate) fn cut(&self, from: usize, to: usize, lost_of_100: u32) {
        let chance =
            if lost_of_100 < 100 { format!("numgen random mod 100 '<' {lost_of_100} ") } else { String::new() };
        let from = self.machines[from].address();
        self.note(to, &format!("drops {lost_of_100}% of the packets from {from}"));
        self.machines[to].run(&format!("nft add rule inet faults in ip saddr {from} {chance}drop"));
    }

    /// Drops the packets of the connections from `from` to a port of `to`. Connections in the other direction still work.
    pub(crate) fn block(&self, from: usize, to: usize, port: u16, connections: Connections) {
        let from = self.machines[from].address();
        self.note(to, &format!("drops {connections:?} connections from {from}"));

        let rule = format!("nft add rule inet faults in ip saddr {from} tcp dport {port}");
        self.machines[to].run(&match connections {
            Connections::New => format!("{rule} tcp flags syn drop"),
            Connections::Existing => format!(
                "for source in $(ss -Htn state established sport = :{port} dst {from} | sed 's/.*://'); do
                    {rule} tcp sport $source drop
                done"
            ),
            Connections::All => format!("{rule} drop"),
        });
    }

    /// Restores all network links between the machines, and removes any packet loss.
    pub(crate) fn heal(&self) {
        for (at, machine) in self.machines.iter().enumerate() {
            self.note(at, "links repaired");
            machine.run("nft flush chain inet faults in");
        }
    }

    /// Adds about 30 ms to all traffic to and from a machine, or removes that delay.
    pub(crate) fn set_slow(&self, at: usize, is_slow: bool) {
        self.note(at, &format!("slow link: {is_slow}"));
        let bridge = if is_slow { "slow" } else { "switch" };
        self.network.run(&format!("ip link set dev {} master {bridge}", self.cable(at)));
    }

    /// Fills a machine's disk, or frees it again. The disk shrinks first, so that filling it takes little time and memory.
    pub(crate) fn set_full(&self, at: usize, is_full: bool) {
        self.note(at, &format!("disk full: {is_full}"));
        let script = if is_full {
            // Shrinking the file system fails if the member has meanwhile written more than the 4 MiB margin, so try up
            // to three times.
            "shrink() { mount -o remount,size=$(($(df -k --output=used /var/lib | tail -1) + 4096))k /var/lib; }
                shrink || shrink || shrink
                cat /dev/zero > /var/lib/filler 2>/dev/null || true"
                .to_owned()
        } else {
            format!("rm /var/lib/filler && mount -o remount,size={DISK} /var/lib")
        };
        self.machines[at].run(&script);
    }
}

/// Removes the cgroups of earlier processes. The kernel refuses to remove a cgroup that is in use.
pub(crate) fn remove_old_cgroups() {
    let is_old = |group: &fs::DirEntry| {
        // A concurrent process may be about to move a member into a cgroup that it has just created.
        let age = group.metadata().and_then(|metadata| metadata.modified()).map(|created| created.elapsed());
        matches!(age, Ok(Ok(age)) if age.as_secs() > 600)
    };

    for dir in ["/sys/fs/cgroup/cpu", "/sys/fs/cgroup"] {
        let groups = fs::read_dir(dir).into_iter().flatten().flatten();
        let trial_groups = groups.filter(|group| group.file_name().to_string_lossy().starts_with("kvd-trials"));
        for group in trial_groups.filter(is_old) {
            drop(fs::remove_dir(group.path()));
        }
    }
}
