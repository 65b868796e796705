//! A test cluster of three members on separate machines. Each member requires tokens, and has non-TLS ports on loopback
//! and a TLS port for Redis clients.

use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use kvd_client::blocking::Client;
use kvd_testkit::{EventStream, Machine, Network};

use super::{client, leader, secret};

const SETUP: &str = r#"
kvd cert new /etc/kvd/tls --host 10.0.0.1 --host 10.0.0.2 --host 10.0.0.3
kvd token create admin --admin
cat > /etc/kvd/kvd.toml <<end
server.listen = ["127.0.0.1:7480", "tls:0.0.0.0:7481"]
resp.listen = ["127.0.0.1:6679", "tls:0.0.0.0:6680"]
cluster.secret_file = "/etc/kvd/cluster.secret"
security.tokens = "/etc/kvd/tokens.toml"
tls.cert = "/etc/kvd/tls/server.pem"
tls.key = "/etc/kvd/tls/server.key"
end"#;

pub(crate) struct Trio {
    pub(crate) machines: [Machine; 3],
    pub(crate) clients: [Client; 3],
    /// The secret of the admin token.
    pub(crate) admin: String,
}

impl Trio {
    /// Starts the cluster. `init` holds extra flags for `kvd cluster init`, and `start` holds extra flags for each
    /// member's `kvd start`.
    pub(crate) fn start(network: &Network, init: &str, start: [&str; 3]) -> Trio {
        let machines = [1, 2, 3].map(|number| network.machine(number));
        let output =
            machines[0].run(&format!("{SETUP}\nkvd cluster init 10.0.0.1:7490 {init}\nkvd start {}", start[0]));
        for (machine, flags) in machines.iter().zip(start).skip(1) {
            machine.run(&format!("scp -r 10.0.0.1:/etc/kvd /etc/\nkvd start --join 10.0.0.1:7490 {flags}"));
        }

        let admin = secret(&output).to_owned();
        Trio { clients: machines.each_ref().map(|machine| client(machine, &admin)), machines, admin }
    }

    /// Returns the indices of the leader and the two followers, in that order.
    pub(crate) fn roles(&self) -> [usize; 3] {
        let leader = leader(&self.clients[0]);
        [leader, (leader + 1) % 3, (leader + 2) % 3]
    }

    /// Creates a token that may read every key, and returns its secret.
    pub(crate) fn create_reader(&self, name: &str) -> String {
        secret(&self.machines[0].run(&format!("kvd token create {name} --read"))).to_owned()
    }

    pub(crate) fn watch(&self, member: usize, secret: &str, query: &str) -> EventStream {
        let target = format!("/v1/watch{query}");
        let headers = format!("Authorization: Bearer {secret}\n");
        self.machines[member].within(|| EventStream::open("127.0.0.1:7480".parse().unwrap(), &target, &headers))
    }

    /// Drops all packets between two members.
    pub(crate) fn cut(&self, first: usize, second: usize) {
        for (from, to) in [(first, second), (second, first)] {
            self.machines[from].run(&format!("ip route add blackhole {}", self.machines[to].address()));
        }
    }

    /// Sets a key, and retries while the cluster elects a leader.
    pub(crate) fn set(&self, member: usize, key: &str) {
        eventually(|| self.clients[member].set(key, "1").map_err(|error| error.to_string()));
    }
}

/// Calls `attempt` repeatedly until it succeeds.
pub(crate) fn eventually<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

impl Drop for Trio {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        for machine in &self.machines {
            let log = machine.run("tail --lines=30 /var/lib/kvd/kvd.log || true");
            drop(writeln!(io::stderr(), "{}: {log}", machine.address()));
        }
    }
}
