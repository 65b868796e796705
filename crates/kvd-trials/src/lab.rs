//! The machines, the links between them, and what goes wrong there. Knows nothing of what runs on them.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use kvd_testkit::{Faults, Machine, Network};

/// Room for a member's data.
const DISK: &str = "600m";

/// Processors are shared out anew after so long: a member that has had its share waits no longer.
const PERIOD_US: u32 = 5_000;

/// The kernel takes no smaller share of a period, so a small cap has a longer period.
const QUOTA_MIN_US: u32 = 1_000;

/// Machines that come and go, by their numbers.
pub(crate) struct Lab {
    network: Arc<Network>,
    library: Arc<Faults>,
    pub(crate) machines: Vec<Machine>,
    /// Figures want a real disk.
    is_on_disk: bool,
    /// The share of a core that each machine may take, in percent.
    percent: Option<u32>,
}

/// What can be switched on a machine, as files that the library of faults looks at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Switch {
    /// Syncs fail.
    SyncFails,
    /// Syncs take long.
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

impl Lab {
    pub(crate) fn new(network: Network) -> Lab {
        // A link that takes time: who is on this bridge reaches the others by way of a program.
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
            is_on_disk: false,
            percent: None,
        }
    }

    /// Machines for figures, with the disk that there is, and perhaps a share of a core.
    pub(crate) fn on_disk(network: Network, percent: Option<u32>) -> Lab {
        Lab { is_on_disk: true, percent, ..Lab::new(network) }
    }

    /// The same network with these machines.
    pub(crate) fn with(&self, machines: Vec<Machine>) -> Lab {
        Lab { network: Arc::clone(&self.network), library: Arc::clone(&self.library), machines, ..*self }
    }

    /// What a script begins with whose programs get no more of the processors than they may.
    pub(crate) fn capped(&self, at: usize) -> String {
        self.percent.map_or(String::new(), |percent| self.cap_script(at, "$$", Some(percent)))
    }

    /// Gives a running process a share of a core, or lifts its cap. `process` are a script's words for its number.
    pub(crate) fn cap(&self, at: usize, process: &str, percent: Option<u32>) {
        self.machines[at].run(&self.cap_script(at, process, percent));
    }

    fn cap_script(&self, at: usize, process: &str, percent: Option<u32>) -> String {
        let name = self.machines[at].address();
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

    /// One machine more.
    pub(crate) fn add(&mut self) {
        let number = self.machines.len() as u8 + 1;
        let machine = self.network.machine(number);
        let disk = match self.is_on_disk {
            false => format!("mount -t tmpfs -o size={DISK} tmpfs /var/lib"),
            true => "true".to_owned(),
        };
        machine.run(&format!(
            "{disk} && mkdir -p /var/lib/user /run/faults
            nft 'add table inet faults; add chain inet faults in {{ type filter hook input priority 0; }}'
            head -c 8 /dev/zero > /run/faults/clock"
        ));
        self.machines.push(machine);
    }

    /// What a script begins with whose programs are to meet faults.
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
        let file = self.switch_file(at, switch.name());
        if is_on {
            fs::write(file, "").expect("a file can be written");
        } else {
            // It may be off.
            drop(fs::remove_file(file));
        }
    }

    /// Sets a machine's clock, so many seconds ahead.
    pub(crate) fn set_clock(&self, at: usize, ahead_s: i64) {
        kvd_testkit::set_clock_in(&self.switch_file(at, "clock"), ahead_s);
    }

    /// Nothing comes from `from` to `to`, or only some of it.
    pub(crate) fn cut(&self, from: usize, to: usize, lost_of_100: u32) {
        let chance =
            if lost_of_100 < 100 { format!("numgen random mod 100 '<' {lost_of_100} ") } else { String::new() };
        let from = self.machines[from].address();
        self.machines[to].run(&format!("nft add rule inet faults in ip saddr {from} {chance}drop"));
    }

    /// All links are as they should be.
    pub(crate) fn heal(&self) {
        for (at, machine) in self.machines.iter().enumerate() {
            machine.run("nft flush chain inet faults in");
            self.set_slow(at, false);
        }
    }

    /// What comes to a machine and from it takes long.
    pub(crate) fn set_slow(&self, at: usize, is_slow: bool) {
        let bridge = if is_slow { "slow" } else { "switch" };
        let number = self.machines[at].address().octets()[3];
        self.network.run(&format!("ip link set dev cable{number} master {bridge}"));
    }

    /// A machine's disk has no room, or has it again.
    pub(crate) fn set_full(&self, at: usize, is_full: bool) {
        let script = match is_full {
            true => "head -c 2g /dev/zero > /var/lib/filler 2>/dev/null || true",
            false => "rm -f /var/lib/filler",
        };
        self.machines[at].run(script);
    }
}
