//! Faults in which only some of the connections between members fail. The members that can serve must do so and be ready, and
//! the others must not be ready.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use http::StatusCode;

use super::Injection;
use crate::clients::{RESPONSE_MAX, tags};
use crate::lab::Connections;
use crate::systems::{Resp, System};
use crate::time::{pass, until};

/// How long the cluster may take to adapt to a fault. This allows for a debug build under load; `outages` measures the time.
const ADAPTATION: Duration = Duration::from_secs(20);

/// How long the adapted cluster is observed.
const OBSERVATION: Duration = Duration::from_secs(3);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

impl Injection<'_> {
    /// Drops the connections to the target's peer port.
    pub(super) fn block_incoming(&mut self, connections: Connections) -> Result<(), String> {
        self.while_broken(
            || self.group.block_incoming(self.target, connections),
            || match connections {
                Connections::Existing => self.expect_serving(&self.group.except(&[])),
                // The leader's existing connections still supply the target, which can open its own.
                Connections::New => self.expect_serving(&self.group.except(&[])).and_then(|()| self.expect_avoided()),
                Connections::All => {
                    self.expect_serving(&self.others())?;
                    self.expect_unready()?;
                    self.expect_avoided()
                }
            },
        )
    }

    /// Drops the connections that the target opens to other members.
    pub(super) fn block_outgoing(&mut self, connections: Connections) -> Result<(), String> {
        self.while_broken(
            || self.group.block_outgoing(self.target, connections),
            || {
                self.expect_serving(&self.others())?;
                self.expect_unready()?;
                self.expect_avoided()
            },
        )
    }

    /// Cuts the link between the target and one member. Both still reach all other members.
    pub(super) fn cut_one_link(&mut self) -> Result<(), String> {
        let other = self.any_other();
        self.while_broken(
            || self.group.separate(self.target, &[other]),
            || {
                self.expect_serving(&self.group.except(&[]))?;
                self.expect_avoided()
            },
        )
    }

    /// Runs `inject` and `check`, and repairs the network. A write on a connection from before the fault must end before that.
    fn while_broken(&self, inject: impl FnOnce(), check: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        let group = self.group;
        if group.system != System::Kvd {
            inject();
            pass(OBSERVATION);
            group.lab.heal();
            return Ok(());
        }

        let keys = self.keys_in_all_partitions("held");
        let mut clients: Vec<Resp> = group.except(&[]).into_iter().map(|at| Resp::new(self.resp_address(at))).collect();
        for client in &mut clients {
            until(ADAPTATION, || client.set_many(&keys, "before").map_err(|failure| format!("{failure:?}")))?;
        }

        inject();
        let checked = thread::scope(|scope| {
            let write = |mut client: Resp| {
                let start = Instant::now();
                // The write may fail, or have an unknown outcome.
                drop(client.set_many(&keys, "during"));
                start.elapsed()
            };
            let writes: Vec<_> = clients.into_iter().map(|client| scope.spawn(move || write(client))).collect();
            check()?;

            let waits = writes.into_iter().map(|write| write.join().expect("a panic exits the process"));
            match waits.max().filter(|longest| *longest > RESPONSE_MAX) {
                Some(longest) => Err(format!("a write on an existing connection had no response for {longest:.1?}")),
                None => Ok(()),
            }
        });

        group.lab.heal();
        checked
    }

    /// Waits until each of these members is ready, and can write, read and delete keys of all partitions at once.
    pub(super) fn expect_serving(&self, members: &[usize]) -> Result<(), String> {
        let keys = self.keys_in_all_partitions("served");
        let serve = |at: usize| {
            let rest = self.group.client_with_timeout(at, REQUEST_TIMEOUT);
            rest.ping().map_err(|error| format!("it is not ready: {error}"))?;

            let mut resp = Resp::new(self.resp_address(at));
            let value = at.to_string();
            resp.set_many(&keys, &value).map_err(|failure| format!("MSET: {failure:?}"))?;
            let values = resp.get_many(&keys).map_err(|failure| format!("MGET: {failure:?}"))?;
            if values.iter().any(|found| found.as_ref() != Some(&value)) {
                return Err(format!("MGET has returned {values:?}"));
            }
            rest.delete_prefix("served").map(drop).map_err(|error| format!("a delete by prefix: {error}"))
        };

        members.iter().try_for_each(|at| {
            until(ADAPTATION, || serve(*at)).map_err(|why| format!("{} does not serve: {why}", self.group.name(*at)))
        })
    }

    /// Waits until the target fails its readiness probe.
    pub(super) fn expect_unready(&self) -> Result<(), String> {
        let client = self.group.client_with_timeout(self.target, REQUEST_TIMEOUT);
        until(ADAPTATION, || match client.ping() {
            Err(error) if error.status() == Some(StatusCode::SERVICE_UNAVAILABLE) => Ok(()),
            result => {
                Err(format!("{} cannot serve, but /readyz has returned {result:?}", self.group.name(self.target)))
            }
        })
    }

    /// Waits until an alarm names the broken link and the target leads nothing, and checks that no leadership returns to it
    /// and that the other members stay ready.
    fn expect_avoided(&self) -> Result<(), String> {
        let group = self.group;
        let name = group.name(self.target);
        let observer = self.others()[0];

        until(ADAPTATION, || {
            let alarms = group.health(observer)?.map_or_default(|health| health.alarms);
            let mut causes = alarms.iter().filter(|alarm| alarm.code == "cannot-connect");
            let is_named =
                causes.any(|alarm| format!("{:?} {}", alarm.address, alarm.detail).contains(&format!("{name}:")));
            if is_named { Ok(()) } else { Err(format!("no alarm names the broken link of {name}: {alarms:?}")) }
        })?;

        until(ADAPTATION, || self.expect_no_leadership(observer))?;
        let start = Instant::now();
        while start.elapsed() < OBSERVATION {
            self.expect_no_leadership(observer).map_err(|why| format!("{why} again"))?;
            for at in self.others() {
                group.client(at).ping().map_err(|error| format!("{} is no longer ready: {error}", group.name(at)))?;
            }
            pass(Duration::from_millis(100));
        }
        Ok(())
    }

    fn expect_no_leadership(&self, observer: usize) -> Result<(), String> {
        let group = self.group;
        let client = group.client(observer);
        let members = client.cluster().map_err(|error| error.to_string())?.members;
        let target = members.iter().find(|member| group.at(&member.address) == Some(self.target));
        let target = target.ok_or("the target is not a member")?;

        let mut is_leader = target.role == "leader";
        if group.setup.partitions.is_some() {
            let partitions = client.partitions().map_err(|error| error.to_string())?.partitions;
            is_leader |= partitions.iter().any(|partition| partition.leader == Some(target.id));
        }
        if is_leader { Err(format!("{} has broken links, but leads", group.name(self.target))) } else { Ok(()) }
    }

    fn keys_in_all_partitions(&self, name: &str) -> Vec<String> {
        tags(self.group.setup.partitions).iter().map(|tag| format!("{name}{tag}")).collect()
    }

    fn resp_address(&self, at: usize) -> SocketAddr {
        System::Kvd.client_address(self.group.name(at))
    }
}
