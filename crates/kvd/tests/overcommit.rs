//! Tests the server where the allocator cannot detect that the kernel overcommits memory. Gaps in the heap must not use up the
//! mappings of the process, which would abort it.

use std::fs;
use std::process::Command;

use kvd_testkit::{Launch, RespConnection, Server, not_tested, resp_request, scaled};

use crate::resp::deployments::eventually;

/// Returns a wrapper that runs a program after the shell command `mount`, in a mount namespace of its own.
fn after_mounting(mount: &str) -> Option<Vec<String>> {
    let script = format!(r#"{mount} && exec "$@""#);
    let ways: [&[&str]; 2] = [&["--mount"], &["--user", "--map-root-user", "--mount"]];
    ways.into_iter().find_map(|namespaces| {
        let wrapper = [&["unshare"], namespaces, &["sh", "-c", &script, "sh"]].concat();
        let output = Command::new(wrapper[0]).args(&wrapper[1..]).arg("true").output().ok()?;
        output.status.success().then(|| wrapper.into_iter().map(str::to_owned).collect())
    })
}

/// Sends a command for each number, and checks that none fails.
fn for_each_key(client: &mut RespConnection, numbers: impl Iterator<Item = usize>, command: &str, arguments: &[&str]) {
    for chunk in Vec::from_iter(numbers).chunks(100) {
        for number in chunk {
            client.send(&resp_request(&[&[command, &format!("key:{number}")], arguments].concat()));
        }
        for _ in chunk {
            let reply = client.read().to_string();
            assert!(reply == "OK" || reply == "(integer) 1", "{reply}");
        }
    }
}

fn check_gaps_need_no_mappings(mount: &str) {
    let Some(under) = after_mounting(mount) else { return not_tested(&format!("a server after `{mount}`")) };
    let server = Server::launched(Launch { under, ..Launch::with(&["--in-memory"]) });
    let client = &mut RespConnection::open(server.resp_address());
    let value = "v".repeat(3_900);
    let count = scaled(100_000);
    let proc_file = |name| fs::read_to_string(format!("/proc/{}/{name}", server.pid())).unwrap();
    let resident_bytes = || 4_096 * proc_file("statm").split(' ').nth(1).unwrap().parse::<usize>().unwrap();

    for (command, arguments) in [("DEL", &[][..]), ("PEXPIRE", &["1"])] {
        for_each_key(client, 0..count, "SET", &[&value]);
        let full_bytes = resident_bytes();
        for_each_key(client, (0..count).step_by(2), command, arguments);

        // Wait until the allocator has returned half of the gaps to the kernel.
        eventually(|| resident_bytes() < full_bytes - count / 4 * value.len());
        let mappings = proc_file("maps").lines().count();
        assert!(mappings < 1_000, "{mappings} mappings after {command}");
    }
    for_each_key(client, 0..count, "SET", &[&value]);
}

#[test]
fn server_survives_deletes_and_expiry_if_the_overcommit_setting_is_hidden() {
    check_gaps_need_no_mappings("mount -t proc -o subset=pid proc /proc");
}

#[test]
fn server_survives_deletes_and_expiry_if_the_kernel_does_not_overcommit() {
    check_gaps_need_no_mappings("mount -t tmpfs none /proc/sys/vm && echo 2 >/proc/sys/vm/overcommit_memory");
}

#[test]
fn the_systemd_unit_leaves_the_kernel_settings_readable() {
    let unit = include_str!("../../../dist/kvd.service");
    assert!(!unit.lines().any(|line| line.starts_with("ProcSubset=")));
}
