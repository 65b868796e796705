//! Tests that the last member of a cluster can be backed up and exported.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use kvd_testkit::{Nodes, Server};

use super::Operator;
use super::schedule::wait_until;
use super::tokens::Team;

/// Keeps only the node `survivor`, and checks that its backup and its export have all keys.
fn back_up_survivor(operator: &Operator, mut nodes: Nodes, survivor: usize) {
    let url = nodes[survivor].url();
    for key in ["a", "b", "c"] {
        operator.ok(&url, &format!("set {key}=1"));
    }
    let export = "export --db all --read local";
    let has_all_keys = |text: String| text.matches(r#""key":"#).count() == 3;
    wait_until(|| has_all_keys(operator.ok(&url, export)));

    for (_, node) in nodes.iter_mut().enumerate().filter(|(index, _)| *index != survivor) {
        node.kill();
    }
    let (code, _, error) = operator.run(&url, "backup create saved --read local --no-tokens");
    assert!(code == 0 && error.contains("can lack the most recent writes"), "exit code {code}: {error}");
    assert!(has_all_keys(operator.ok(&url, export)));
    assert!(operator.ok(&url, "export --format resp --read local").contains("SET"));

    // The survivor's data is also available after a restart.
    nodes[survivor].kill();
    nodes[survivor].restart();
    assert!(has_all_keys(operator.ok(&nodes[survivor].url(), export)));

    let target = Server::start();
    let restorer = Operator::new();
    restorer.ok(&target.url(), &format!("backup restore {}", operator.path("saved").display()));
    assert!(has_all_keys(restorer.ok(&target.url(), "export")));
}

#[test]
fn last_follower_can_be_backed_up_with_a_token() {
    let Team { setting, members: [operator] } = Team::new(["ops"], &[]);
    back_up_survivor(&operator, Nodes::unpartitioned_with(3, &[&setting]), 1);
}

#[test]
fn former_leader_can_be_backed_up() {
    back_up_survivor(&Operator::new(), Nodes::unpartitioned(2), 0);
}

/// Checks that a backup gives `advice` when its first attempt has failed.
fn expect_early_advice(server: &Server, flags: &[&str], advice: &str) {
    let operator = Operator::new();
    let mut command = operator.command();
    command.args(["--url", &server.url(), "backup", "create", "saved"]).args(flags).stderr(Stdio::piped());
    let mut backup = command.spawn().unwrap();

    let mut line = String::new();
    BufReader::new(backup.stderr.take().unwrap()).read_line(&mut line).unwrap();
    backup.kill().unwrap();
    backup.wait().unwrap();
    assert!(line.contains(advice), "{line}");
}

#[test]
fn backup_of_partitions_without_a_quorum_says_what_is_possible() {
    let mut nodes = Nodes::start(2, 2);
    nodes[0].kill();
    expect_early_advice(&nodes[1], &["--read", "local", "--no-tokens"], "copy its data directory");
}

#[test]
fn backup_without_a_quorum_names_the_flags_that_it_needs() {
    let mut nodes = Nodes::unpartitioned(2);
    nodes[0].kill();
    Operator::new().fails(&nodes[1].url(), "backup create saved", 3, "--read local --no-tokens");
    expect_early_advice(&nodes[1], &["--read", "local"], "--no-tokens");
}
