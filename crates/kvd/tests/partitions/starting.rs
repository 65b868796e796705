//! Tests that a machine that has lost its data never starts a second store while its cluster exists, and that the
//! advice in each error message works.

use std::fs;
use std::path::Path;
use std::process::Output;

use kvd_testkit::{Launch, Nodes, Server};

#[track_caller]
fn stderr_of_failure(output: Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8(output.stderr).unwrap()
}

fn has_store(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().any(|entry| entry.unwrap().path().extension().is_some_and(|name| name == "journal"))
}

#[test]
fn an_empty_directory_with_a_cluster_secret_does_not_start_standalone() {
    let nodes = Nodes::unpartitioned(1);
    let mut server = Server::start();
    assert!(server.stop().success());
    let secret = nodes[0].data_dir().join("cluster.secret");
    server.launch_mut().args = vec![format!("--set=cluster.secret_file={}", secret.display())];
    let unused = stderr_of_failure(server.failing_start());
    assert!(unused.contains("--join") && unused.contains("remove the setting cluster.secret_file"), "{unused}");

    fs::remove_dir_all(server.data_dir()).unwrap();
    assert!(stderr_of_failure(server.failing_start()).contains("found no data"));
    assert!(!has_store(&server.data_dir()));

    server.launch_mut().args.clear();
    fs::copy(&secret, server.data_dir().join("cluster.secret")).unwrap();
    assert!(stderr_of_failure(server.failing_start()).contains("remove that file"));

    let address = nodes.peer_address(0).replace(":17", ":18");
    server.launch_mut().args = ["--cluster", &address, "--join", nodes.peer_address(0)].map(str::to_owned).into();
    server.restart();
    nodes.until_health(0, |health| health["copies"] == 2);
}

#[test]
fn init_is_refused_while_a_member_in_cluster_join_is_running() {
    let mut nodes = Nodes::unpartitioned(1);
    let dir = tempfile::tempdir().unwrap();
    let live = nodes.peer_address(0).to_owned();
    let address = live.replace(":17", ":18");
    let secret = dir.path().join("cluster.secret");
    let init = || {
        let mut command = Launch::default().command("kvd");
        command.args(["cluster", "init", &address, "--data-dir"]).arg(dir.path());
        command.env("KVD_CLUSTER__JOIN", format!("{address},{live}")).output().unwrap()
    };

    let error = stderr_of_failure(init());
    assert!(error.contains(&format!("running at {live},")) && error.contains("copy its secret"), "{error}");
    assert!(!secret.exists());

    fs::write(&secret, "x".repeat(40)).unwrap();
    assert!(stderr_of_failure(init()).contains("copy its secret"));

    fs::copy(nodes[0].data_dir().join("cluster.secret"), &secret).unwrap();
    assert!(stderr_of_failure(init()).contains("To join the running cluster, run `kvd start`"));
    assert!(!has_store(dir.path()));

    // All machines may share one configuration file, so initialization must succeed if none of the listed members is
    // running.
    assert!(nodes[0].stop().success());
    assert!(init().status.success());
}
