//! Tests `kvd cluster try`, which runs three members on one machine.

use kvd_testkit::Network;

use super::blocks;
use crate::rest::support::{ask, json};

const README: &str = include_str!("../../../../README.md");

#[test]
fn the_readmes_example_works_and_a_killed_member_restarts() {
    let Some(network) = Network::enter("cluster::demo::the_readmes_example_works_and_a_killed_member_restarts") else {
        return;
    };
    let machine = network.machine(1);

    let output = machine.run(&blocks(README, "Beyond one server", "sh").concat());
    assert!(output.contains("hello") && output.contains("127.0.0.1:7492"), "{output}");

    let output = machine.run(
        "kvd cluster try
        kill -9 $(head -1 kvd-try/2/kvd.pid)
        kvd cluster try
        kvcli --url 127.0.0.1:7481 get greeting && kvd cluster try --stop",
    );
    assert!(output.contains("hello"), "{output}");
}

#[test]
fn killed_members_restart_although_the_last_one_is_not_ready() {
    let Some(network) = Network::enter("cluster::demo::killed_members_restart_although_the_last_one_is_not_ready")
    else {
        return;
    };
    let machine = network.machine(1);
    machine.run("kvd cluster try && kvcli set greeting=hello");

    machine.run("kill -9 $(head -qn 1 kvd-try/[23]/kvd.pid)");
    machine.run("timeout 60 sh -c 'while kvd status --data-dir kvd-try/1; do sleep 0.1; done'");
    assert!(machine.run_failing("kvd status --data-dir kvd-try/1").contains("kvd is not ready"));

    let output = machine.run("kvd cluster try");
    assert!(output.contains("127.0.0.1:7480 is running, but is not ready"), "{output}");
    assert_eq!(machine.run("kvcli --url 127.0.0.1:7482 get greeting").trim_end(), "hello");
}

#[test]
fn one_token_protects_all_members_after_a_restart() {
    let Some(network) = Network::enter("cluster::demo::one_token_protects_all_members_after_a_restart") else { return };
    let machine = network.machine(1);
    machine.run("kvd cluster try && kvcli set greeting=hello && kvd cluster try --stop");

    machine.run(
        "kvd cluster try
        secret=$(kvd token create ops --admin)
        kvd cluster try --stop
        kvd cluster try
        for port in 7480 7481 7482; do
            kvcli --url 127.0.0.1:$port get greeting && exit 1
            KVD_TOKEN=$secret timeout 60 sh -c \"until kvcli --url 127.0.0.1:$port get greeting; do :; done\"
        done
        kvd cluster try --stop",
    );
}

#[test]
fn a_server_on_one_of_the_ports_must_stop_first() {
    let Some(network) = Network::enter("cluster::demo::a_server_on_one_of_the_ports_must_stop_first") else { return };
    let machine = network.machine(1);
    machine.run("kvd cluster try && kvd cluster try --stop");

    machine.run("kvd start --data-dir other");
    let error = machine.run_failing("kvd cluster try");
    assert!(error.contains("127.0.0.1:7480 is in use") && !error.contains("choose another"), "{error}");

    machine.run("kvd stop --data-dir other && kvd cluster try && kvd cluster try --stop");
}

#[test]
fn members_start_with_the_chosen_reads() {
    let Some(network) = Network::enter("cluster::demo::members_start_with_the_chosen_reads") else { return };
    let machine = network.machine(1);

    machine.run("kvd cluster try --reads lease && kvcli set greeting=hello");
    for port in 7480..=7482 {
        let settings = machine.within(|| json(&ask(([127, 0, 0, 1], port).into(), "GET /v1/admin/settings", b"")));
        let reads = settings["settings"].as_array().unwrap().iter().find(|setting| setting["name"] == "cluster.reads");
        assert_eq!(reads.unwrap()["value"], r#""lease""#);
        assert!(machine.run(&format!("kvcli --url 127.0.0.1:{port} get greeting")).contains("hello"));
    }

    let output = machine.run("kvd cluster try --reads local 2>&1");
    assert!(output.contains("--reads has no effect on 127.0.0.1:7480"), "{output}");
    machine.run("kvd cluster try --stop");
}
