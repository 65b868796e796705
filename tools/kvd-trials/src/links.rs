//! Adds latency or a bandwidth limit to the network links between members, and measures the resulting round-trip
//! time and bandwidth.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use crate::lab::Lab;

/// The one-way delay of a distant link. A read lease outlasts a round trip on it.
pub(crate) const DISTANT: Duration = Duration::from_millis(50);

/// The priorities of the traffic filters. The lower number applies first.
const DISTANT_PRIORITY: u16 = 1;
const ALL_LINKS_PRIORITY: u16 = 2;

/// How many round trips are measured.
const PINGS: usize = 21;

/// How much data is sent to measure the rate.
const RATE_BYTES: u64 = 32 << 20;

impl Lab {
    /// Delays every packet from one member to another by half of `rtt_ms`. Clients are not delayed, so that their timing of
    /// expiry stays precise. The delay comes from wirefilter, because some kernels lack netem.
    pub(crate) fn delay_links(&self, rtt_ms: u32) {
        self.add_delay_line("far", f64::from(rtt_ms) / 2.0);

        // The members are in the lower half of the subnet, and the clients are at 10.0.0.254.
        for at in 0..self.machines.len() {
            self.redirect(at, "10.0.0.0/25", "far", ALL_LINKS_PRIORITY);
        }
    }

    /// Delays the packets from one member to another by [`DISTANT`], instead of the delay of all links. Clients are not delayed.
    pub(crate) fn make_distant(&self, from: usize, to: usize) {
        let destination = self.machines[to].address();
        self.note(from, &format!("packets to {destination} take {DISTANT:?}"));
        self.add_delay_line("distant", DISTANT.as_secs_f64() * 1_000.0);
        self.redirect(from, &destination.to_string(), "distant", DISTANT_PRIORITY);
    }

    /// Undoes [`Lab::make_distant`] for all packets that a member sends.
    pub(crate) fn make_near(&self, from: usize) {
        self.note(from, "packets take the usual time");
        self.network.run(&format!("tc filter del dev {} ingress pref {DISTANT_PRIORITY}", self.cable(from)));
    }

    /// Creates the device `{name}-in` unless it exists. Its packets reach the bridge after the delay.
    fn add_delay_line(&self, name: &str, delay_ms: f64) {
        self.network.run(&format!(
            "set -e
            if ! ip link show dev {name}-in >/dev/null 2>&1; then
                for tap in {name}-in {name}-out; do
                    ip tuntap add dev $tap mode tap
                    ip link set dev $tap arp off txqueuelen 20000 up
                done
                ip link set dev {name}-out master switch
                ip link set dev {name}-out type bridge_slave learning off flood off
                vde_switch --daemon --hub --tap {name}-in --sock \"$DIR/{name}\" </dev/null >/dev/null 2>&1
                setsid -f sh -c \"sleep infinity | wirefilter -v $DIR/{name}:tap://{name}-out -d {delay_ms}\" \
                    </dev/null >/dev/null 2>&1
            fi"
        ));
    }

    /// Sends a member's packets for an address or a subnet through a delay line.
    fn redirect(&self, from: usize, destination: &str, line: &str, priority: u16) {
        let cable = self.cable(from);
        self.network.run(&format!(
            "set -e
            tc qdisc show dev {cable} | grep ingress >/dev/null || tc qdisc add dev {cable} ingress
            tc filter add dev {cable} ingress pref {priority} protocol ip \
                u32 match ip dst {destination} action mirred egress redirect dev {line}-in"
        ));
    }

    /// Limits the link of every machine to this rate in each direction.
    pub(crate) fn limit_links(&self, mbit: u32) {
        let limit =
            |device: &str| format!("tc qdisc add dev {device} root tbf rate {mbit}mbit burst 256kb latency 20ms");
        for (at, machine) in self.machines.iter().enumerate() {
            machine.run(&limit("eth0"));
            self.network.run(&limit(&self.cable(at)));
        }
    }

    /// Measures the median round trip between two machines.
    pub(crate) fn measure_rtt(&self, from: usize, to: usize) -> io::Result<Duration> {
        let (near, far) = self.connect(from, to)?;
        median_rtt(near, far)
    }

    /// Measures the rate of one TCP connection between the first two machines, in Mbit/s.
    pub(crate) fn measure_rate(&self) -> io::Result<u32> {
        let (mut near, mut far) = self.connect(0, 1)?;
        let data = vec![0; RATE_BYTES as usize];

        let start = Instant::now();
        let sender = thread::spawn(move || near.write_all(&data));
        let received = io::copy(&mut io::BufReader::with_capacity(1 << 20, &mut far), &mut io::sink())?;
        sender.join().expect("a panic exits the process")?;
        Ok((received as f64 * 8e-6 / start.elapsed().as_secs_f64()) as u32)
    }

    fn connect(&self, from: usize, to: usize) -> io::Result<(TcpStream, TcpStream)> {
        let address = self.machines[to].address();
        let timeout = Duration::from_secs(20);
        let listener = self.machines[to].within(|| TcpListener::bind((address, 0)))?;
        let address = listener.local_addr()?;
        let near = self.machines[from].within(|| TcpStream::connect_timeout(&address, timeout))?;
        let far = listener.accept()?.0;

        for stream in [&near, &far] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(timeout))?;
        }
        Ok((near, far))
    }
}

/// Measures the median round trip between the two ends of a connection.
pub(crate) fn median_rtt(mut near: TcpStream, mut far: TcpStream) -> io::Result<Duration> {
    let mut ping = || {
        let start = Instant::now();
        near.write_all(&[0])?;
        far.read_exact(&mut [0])?;
        far.write_all(&[0])?;
        near.read_exact(&mut [0]).map(|()| start.elapsed())
    };

    let mut times = (0..PINGS).map(|_| ping()).collect::<io::Result<Vec<_>>>()?;
    times.sort();
    Ok(times[PINGS / 2])
}
