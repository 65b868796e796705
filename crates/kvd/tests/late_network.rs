//! Tests that a member that starts before its host name resolves or its IP address is assigned waits for the network,
//! and can be stopped while it waits. Also tests that a startup error mentions another server only if that server
//! caused the error.

use kvd_testkit::{Machine, Network};

/// Starts a server in the background, and returns once the server is waiting for the network.
fn start_waiting(machine: &Machine, flags: &str) {
    machine.run(&format!(
        ": > serve.log
        kvd serve {flags} > serve.out 2>> serve.log &
        timeout 60 sh -c 'until grep -q \"waiting for the network\" serve.log; do sleep 0.1; done' || {{ cat serve.log; false; }}"
    ));
    assert!(machine.run_failing("kvd status").contains("starting"));
}

fn becomes_ready(machine: &Machine) {
    machine.run("timeout 60 sh -c 'until kvd status; do sleep 0.1; done' || { cat serve.log; false; }");
}

#[test]
fn a_member_waits_for_its_name_and_address() {
    let Some(network) = Network::enter("late_network::a_member_waits_for_its_name_and_address") else { return };
    let [first, second, third] = [1, 2, 3].map(|number| network.machine(number));
    let remove = "ip address flush dev eth0";
    let add = |number: u8| format!("ip address add 10.0.0.{number}/24 dev eth0");

    // Start an existing member while its host name does not resolve, and then remove its IP address.
    first.run("echo 'hosts: files' > /etc/nsswitch.conf; echo '10.0.0.1 first' > /etc/hosts");
    first.run("kvd cluster init first:7490 && : > /etc/hosts");
    start_waiting(&first, "");
    assert!(first.run("kvd stop").contains("has stopped"));
    start_waiting(&first, "");
    first.run(&format!("{remove}; echo '10.0.0.1 first' > /etc/hosts"));
    first.run("timeout 60 sh -c 'until kvcli ping 2>&1 | grep -q \"listen on 10.0.0.1:7490\"; do sleep 0.1; done'");
    first.run(&add(1));
    becomes_ready(&first);

    // Two new members join. The second member derives its IP address from the route to the cluster, and the third is
    // given explicit cluster and client addresses.
    let explicit = "--cluster 10.0.0.3:7490 --resp 10.0.0.3:6679 --set security.insecure_no_auth=true \
                    --set security.insecure_no_tls=true";
    for (machine, number, flags) in [(&second, 2, ""), (&third, 3, explicit)] {
        machine.run("echo 'hosts: files' > /etc/nsswitch.conf; echo '10.0.0.1 first' > /etc/hosts");
        machine
            .run(&format!("mkdir -p /var/lib/kvd; scp -r 10.0.0.1:/var/lib/kvd/cluster.secret /var/lib/kvd; {remove}"));
        let flags = format!("--join first:7490 {flags}");
        start_waiting(machine, &flags);
        assert!(machine.run("kvd stop").contains("has stopped"));
        start_waiting(machine, &flags);
        machine.run(&add(number));
        becomes_ready(machine);
    }
    assert!(first.run("timeout 60 kvcli status --wait --json").contains(r#""copies":3"#));
}

#[test]
fn a_start_error_does_not_blame_a_server_in_another_network() {
    let Some(network) = Network::enter("late_network::a_start_error_does_not_blame_a_server_in_another_network") else {
        return;
    };
    let machine = network.machine(1);
    machine.run("kvd start");
    // Simulate a container that shares the host's PID namespace but has its own network namespace. Its server has the
    // same default addresses as the host's server, but they refer to different sockets.
    let error = machine
        .run_failing("unshare --net sh -c 'ip link set lo up; kvd start --data-dir other --join 127.0.0.1:7490'");
    assert!(error.contains("secret") && !error.contains("kvd stop"), "{error}");
}
