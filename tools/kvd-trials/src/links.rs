//! Adds latency or a bandwidth limit to the network links between members for a whole run, and measures the resulting
//! round-trip time and bandwidth.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use crate::lab::Lab;

/// How many round trips are measured.
const PINGS: usize = 21;

/// How much data is sent to measure the rate.
const RATE_BYTES: u64 = 32 << 20;

impl Lab {
    /// Delays every packet from one member to another by half of `rtt_ms`. Clients are not delayed, so that their timing of
    /// expiry stays precise. The delay comes from wirefilter, because some kernels lack netem.
    pub(crate) fn delay_links(&self, rtt_ms: u32) {
        self.network.run(&format!(
            "set -e
            for tap in far-in far-out; do ip tuntap add dev $tap mode tap; ip link set dev $tap arp off txqueuelen 20000 up; done
            ip link set dev far-out master switch
            ip link set dev far-out type bridge_slave learning off flood off
            vde_switch --daemon --hub --tap far-in --sock \"$DIR/far\" </dev/null >/dev/null 2>&1
            setsid -f sh -c \"sleep infinity | wirefilter -v $DIR/far:tap://far-out -d {}\" </dev/null >/dev/null 2>&1",
            f64::from(rtt_ms) / 2.0
        ));

        // The members are in the lower half of the subnet, and the clients are at 10.0.0.254.
        for cable in (0..self.machines.len()).map(|at| self.cable(at)) {
            self.network.run(&format!(
                "tc qdisc add dev {cable} ingress && tc filter add dev {cable} ingress protocol ip \
                 u32 match ip dst 10.0.0.0/25 action mirred egress redirect dev far-in"
            ));
        }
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

    /// Measures the median round trip between the first two machines.
    pub(crate) fn measure_rtt(&self) -> io::Result<Duration> {
        let (near, far) = self.connect()?;
        median_rtt(near, far)
    }

    /// Measures the rate of one TCP connection between the first two machines, in Mbit/s.
    pub(crate) fn measure_rate(&self) -> io::Result<u32> {
        let (mut near, mut far) = self.connect()?;
        let data = vec![0; RATE_BYTES as usize];

        let start = Instant::now();
        let sender = thread::spawn(move || near.write_all(&data));
        let received = io::copy(&mut io::BufReader::with_capacity(1 << 20, &mut far), &mut io::sink())?;
        sender.join().expect("a panic exits the process")?;
        Ok((received as f64 * 8e-6 / start.elapsed().as_secs_f64()) as u32)
    }

    fn connect(&self) -> io::Result<(TcpStream, TcpStream)> {
        let address = self.machines[1].address();
        let timeout = Duration::from_secs(20);
        let listener = self.machines[1].within(|| TcpListener::bind((address, 0)))?;
        let address = listener.local_addr()?;
        let near = self.machines[0].within(|| TcpStream::connect_timeout(&address, timeout))?;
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
