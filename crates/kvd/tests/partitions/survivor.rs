//! Tests `kvd cluster recover` on the only remaining node of a partitioned store.

use std::fs;

use kvd_testkit::{Launch, Nodes};

use super::recovery::{become_redundant, check_keys, client, write_keys};

/// Loses the second and third node, and recovers the first one without its replicas in `lost`. Returns the command's output.
fn recover_first_node(nodes: &mut Nodes, lost: &[u16]) -> String {
    become_redundant(nodes);
    write_keys(nodes, 0, "before");
    check_keys(nodes, 0, "before");
    for node in nodes.iter_mut().rev() {
        node.kill();
    }

    let new_dir = nodes[0].data_dir();
    let old_dir = new_dir.with_extension("old");
    fs::rename(&new_dir, &old_dir).unwrap();
    for partition in lost {
        fs::remove_dir_all(old_dir.join(format!("partitions/{partition}"))).unwrap();
    }

    let mut recover = Launch::default().command("kvd");
    recover.args(["cluster", "recover"]).arg(&old_dir).arg(nodes.peer_address(0)).arg("--data-dir").arg(&new_dir);
    let output = recover.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{text}");

    nodes[0].restart();
    text
}

#[test]
fn one_command_recovers_every_partition_and_new_nodes_can_join() {
    let mut nodes = Nodes::start(4, 3);
    let output = recover_first_node(&mut nodes, &[]);
    assert!(output.contains("20 keys in 4 of 4 partitions") && !output.contains("missing"), "{output}");
    check_keys(&nodes, 0, "before");

    for node in [1, 2] {
        let dir = nodes[node].data_dir();
        fs::remove_dir_all(&dir).unwrap();
        fs::create_dir(&dir).unwrap();
        fs::copy(nodes[0].data_dir().join("cluster.secret"), dir.join("cluster.secret")).unwrap();
        nodes[node].restart();
    }
    become_redundant(&nodes);

    nodes[0].kill();
    write_keys(&nodes, 1, "after");
    check_keys(&nodes, 2, "before");
}

#[test]
fn recovery_reports_the_partitions_that_the_survivor_lacks() {
    let mut nodes = Nodes::start(4, 3);
    let output = recover_first_node(&mut nodes, &[1, 3]);
    assert!(output.contains("in 2 of 4 partitions") && output.contains("missing    partitions 1 3"), "{output}");

    write_keys(&nodes, 0, "after");
    let survivor = client(&nodes[0]);
    let kept = (0..20).filter(|number| survivor.get(format!("before{number}")).unwrap().is_some()).count();
    assert!((1..20).contains(&kept) && output.contains(&format!(" {kept} keys")), "{kept} keys: {output}");
}
