//! Tests that a cluster's tokens protect all members, including those without a token file.

use kvd_testkit::{Nodes, RawConnection, RespConnection, Server};
use serde_json::Value;

use crate::resp::deployments::eventually;

/// Runs `kvd token` on a member, and returns its standard output.
#[track_caller]
pub(crate) fn token(member: &Server, args: &[&str]) -> String {
    let output = member
        .launch()
        .command("kvd")
        .arg("token")
        .args(args)
        .arg("--data-dir")
        .arg(member.data_dir())
        .output()
        .unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn rejects_anonymous_reads(member: &Server) -> bool {
    let mut connection = RawConnection::open(member.address());
    connection.send(b"GET /v1/keys/a?read=local HTTP/1.1\r\nHost: localhost\r\n\r\n");
    connection.read_response().status == 401
}

fn reports_authentication(health: &Value) -> bool {
    let is_difference = |alarm: &Value| {
        alarm["code"] == "settings-differ" && alarm["detail"].as_str().unwrap().contains("authentication")
    };
    health["alarms"].as_array().unwrap().iter().any(is_difference)
}

fn restart_with(member: &mut Server, setting: &str) {
    member.stop();
    member.launch_mut().args.push(format!("--set={setting}"));
    member.restart();
}

#[test]
fn the_first_token_protects_every_member_even_after_a_restart_without_a_quorum() {
    for mut nodes in [Nodes::unpartitioned(3), Nodes::start(2, 3)] {
        let mut connections: Vec<_> = nodes.iter().map(|node| RespConnection::open(node.resp_address())).collect();
        let secret = token(&nodes[1], &["create", "ops", "--admin"]);

        for (node, connection) in nodes.iter().zip(&mut connections) {
            assert!(rejects_anonymous_reads(node));
            assert!(connection.run_line("GET a").contains("NOAUTH"));
            assert_eq!(connection.run_line(&format!("AUTH {secret}")), "OK");
            assert_eq!(connection.run_line("SET a 1"), "OK");
        }
        assert!(token(&nodes[2], &["list"]).starts_with("ops "));

        for node in nodes.iter_mut() {
            node.kill();
        }
        nodes[0].restart();
        assert!(rejects_anonymous_reads(&nodes[0]));
    }
}

#[test]
fn a_member_that_differs_in_authentication_raises_an_alarm() {
    for mut nodes in [Nodes::unpartitioned(3), Nodes::start(2, 3)] {
        let admin_file = nodes[2].data_dir().join("admin.token");
        std::fs::write(&admin_file, "s".repeat(32)).unwrap();
        restart_with(&mut nodes[2], &format!("security.admin_token_file={}", admin_file.display()));
        nodes.until_health(0, reports_authentication);

        token(&nodes[2], &["create", "ops", "--admin"]);
        eventually(|| nodes.iter().all(rejects_anonymous_reads));
        nodes.until_health(0, |health| health["healthy"] == true && !reports_authentication(health));

        // The other members now know no valid token, and must not fall back to serving everyone.
        token(&nodes[2], &["revoke", "ops"]);
        assert!(nodes.iter().all(rejects_anonymous_reads));

        restart_with(&mut nodes[1], "security.tokens=none");
        assert!(!rejects_anonymous_reads(&nodes[1]));
        nodes.until_health(0, reports_authentication);
    }
}
