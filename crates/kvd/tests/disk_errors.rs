//! Tests disk failures, unusable directories and files of a newer format with the real binary.
//!
//! A server that cannot start exits with status 1 and a clear message. A running server reports the failure in /readyz
//! and the statistics, keeps serving reads, and recovers without a restart where that is safe.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::{iter, thread};

use kvd_client::blocking::Client;
use kvd_journal::FORMAT;
use kvd_testkit::{Faults, Launch, RawConnection, RawResponse, Server, not_tested, wait_for_exit, without_override};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::ioctl_fionread;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use serde_json::Value;

use crate::cluster::trio::eventually;

fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::new(&server.url()).unwrap()).unwrap()
}

fn ask(server: &Server, line: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n").as_bytes());
    connection.read_response()
}

/// Returns the error code of a request that must have failed.
#[track_caller]
fn code<T>(result: Result<T, kvd_client::Error>) -> String {
    let error = result.err().expect("the request fails");
    error.problem().unwrap_or_else(|| panic!("expected an error response, found {error}")).code().to_owned()
}

/// Asserts that a command exited with status 1, and returns its standard error.
#[track_caller]
fn failure(output: Output) -> String {
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!((output.status.code(), output.stdout.is_empty()), (Some(1), true), "{error}");
    error
}

/// Returns the paths and contents of the regular files in `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    paths.filter(|path| path.is_file()).map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Asserts that the server reports a journal failure with `reason`, serves reads and rejects writes.
fn assert_journal_failed(server: &Server, reason: &str) {
    let client = client(server);
    assert_eq!(code(client.set("refused", "1")), "journal-failed");
    assert_eq!(code(client.delete("before")), "journal-failed");
    assert_eq!(client.get("before").unwrap().unwrap().bytes, "1");
    assert!(client.get("refused").unwrap().is_none());

    let ready = ask(server, "GET /readyz");
    let problem: Value = serde_json::from_slice(&ready.body).unwrap();
    assert_eq!((ready.status, &problem["code"]), (503, &Value::from("journal-failed")));
    let error = client.stats().unwrap().durability.error.unwrap();
    for text in [problem["detail"].as_str().unwrap(), &error] {
        assert!(text.contains(reason) && text.contains(".journal") && text.contains("os error 5"), "{text}");
    }

    assert_eq!(ask(server, "GET /healthz").status, 200);
    crate::refused_writes::wait_for_report(server, "journal", true);
}

/// Asserts that `kvd stop` refuses to stop a server with data that may not be on disk, and that `kvd status` shows the
/// reason.
fn assert_stop_is_refused(server: &Server) {
    let kvd = |command| {
        Launch::default().command("kvd").args([command, "--data-dir"]).arg(server.data_dir()).output().unwrap()
    };

    let error = failure(kvd("stop"));
    let export = format!("Save the data with `kvcli --url {} export --db all -f FILE`", server.url());
    assert!(error.contains(&export) && error.contains("--force"), "{error}");

    let status = kvd("status");
    let stdout = String::from_utf8(status.stdout).unwrap();
    let reason = client(server).stats().unwrap().durability.error.unwrap();
    assert!(stdout.starts_with(&format!("kvd is not ready: {reason}\n")), "{stdout}");
    assert_eq!(status.status.code(), Some(4));
    assert_eq!(client(server).get("before").unwrap().unwrap().bytes, "1");
}

#[test]
fn failed_fsync_rejects_writes_until_restart_and_loses_no_acknowledged_write() {
    let faults = Faults::build();
    let mut server = Server::launched(faults.of_syncs(&["--fsync", "always"]));
    let before = client(&server);
    before.set("before", "1").unwrap();

    faults.break_syncs();
    assert_eq!(code(before.set("during", "1")), "outcome-unknown");
    assert!(before.get("during").unwrap().is_none(), "a write that is not durable must not be visible");
    assert_journal_failed(&server, "cannot sync");

    // The kernel may have dropped the dirty pages, so the journal stays failed even after fsync works again.
    faults.restore_syncs();
    assert_journal_failed(&server, "cannot sync");
    assert_stop_is_refused(&server);

    assert_eq!(server.stop().code(), Some(1), "the shutdown must be reported as unclean");
    let log = server.log();
    for text in ["Reads continue, but writes are rejected until kvd is restarted", "cannot close the journal cleanly"] {
        assert!(log.contains(text), "{log}");
    }

    server.restart();
    let after = client(&server);
    assert_eq!((ask(&server, "GET /readyz").status, after.stats().unwrap().durability.error), (200, None));
    assert_eq!(after.get("before").unwrap().unwrap().bytes, "1");
    after.set("during", "2").unwrap();
    assert!(server.stop().success());
}

/// The number of values of 1,000 bytes that certainly fit into the first 64 KiB of the journal.
const DURABLE_KEYS: u64 = 51;

/// Writes the first keys and waits until they are durable. A late flusher would put them into the record whose write fails.
fn write_durable_keys(client: &Client) {
    for number in 0..DURABLE_KEYS {
        client.set(format!("key{number}"), vec![7; 1_000]).unwrap();
    }

    eventually(|| {
        let stats = client.stats().unwrap();
        if stats.durability.revision_durable == Some(stats.revision) { Ok(()) } else { Err(format!("{stats:?}")) }
    });
}

#[test]
fn failed_write_rejects_writes_until_restart_and_leaves_no_gap() {
    let faults = Faults::build();
    let mut server = Server::launched(faults.of_writes_from(64 << 10, &[]));
    let before = client(&server);
    before.set("before", "1").unwrap();
    write_durable_keys(&before);

    // With the default fsync policy, writes are acknowledged before they reach the journal file.
    let count = (DURABLE_KEYS..).find(|number| before.set(format!("key{number}"), vec![7; 1_000]).is_err()).unwrap();
    assert_journal_failed(&server, "cannot write");

    assert_eq!(server.stop().code(), Some(1), "the shutdown must be reported as unclean");
    server.launch_mut().env.clear();
    server.restart();

    let after = client(&server);
    assert_eq!(after.get("before").unwrap().unwrap().bytes, "1");
    let exists = |number: &u64| after.get(format!("key{number}")).unwrap().is_some();
    let recovered = (0..count).take_while(exists).count() as u64;
    assert!(
        recovered >= DURABLE_KEYS && after.stats().unwrap().keys == recovered + 1,
        "{recovered} keys, and more after a gap"
    );
}

/// Simulates a thin-provisioned volume that runs out of space.
#[test]
fn enospc_in_preallocated_space_rejects_writes_and_blocks_stop() {
    let faults = Faults::build();
    for fsync in ["interval", "always"] {
        let mut server = Server::launched(faults.of_full_writes_from(64 << 10, &["--fsync", fsync]));
        let before = client(&server);
        before.set("before", "1").unwrap();
        write_durable_keys(&before);

        let set = |number: &u64| before.set(format!("key{number}"), vec![7; 1_000]);
        let (count, refused) = (DURABLE_KEYS..).find_map(|number| Some((number, set(&number).err()?))).unwrap();
        if fsync == "always" {
            assert_eq!(code::<()>(Err(refused)), "outcome-unknown", "the write was in flight");
        }

        assert_eq!(code(before.set("refused", "1")), "disk-full");
        assert_eq!(code(before.delete("before")), "disk-full");
        let error = before.stats().unwrap().durability.error.unwrap();
        assert!(error.contains("only in memory") && error.contains("os error 28"), "{error}");
        assert_eq!(ask(&server, "GET /readyz").status, 503);
        assert_stop_is_refused(&server);

        server.kill();
        server.launch_mut().env.clear();
        server.restart();

        let after = client(&server);
        let recovered =
            (0..count).take_while(|number| after.get(format!("key{number}")).unwrap().is_some()).count() as u64;
        assert!(
            recovered >= DURABLE_KEYS && after.stats().unwrap().keys == recovered + 1,
            "{recovered} keys, and more after a gap"
        );
        assert!(fsync != "always" || recovered == count, "found {recovered} of {count} acknowledged writes");
        after.set("after", "1").unwrap();
    }
}

#[test]
fn writes_are_rejected_while_file_descriptors_are_exhausted() {
    let mut server = Server::start();
    let client = client(&server);
    let value = vec![7; 60 << 20];
    client.set("before", "1").unwrap();

    let pid = Pid::from_raw(server.pid() as i32);
    let before = prlimit(pid, Resource::Nofile, getrlimit(Resource::Nofile)).unwrap();
    let open = fs::read_dir(format!("/proc/{}/fd", server.pid())).unwrap().count() as u64;
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(open), ..before }).unwrap();

    // Only one of these values fits in the current segment.
    let refused = (0..3).find_map(|number| client.set(format!("key{number}"), value.clone()).err());
    assert_eq!(code::<()>(Err(refused.expect("the next segment cannot be opened"))), "busy");
    let error = client.stats().unwrap().durability.error.unwrap();
    assert!(error.contains("os error 24") && error.contains("LimitNOFILE"), "{error}");
    assert_eq!(client.get("before").unwrap().unwrap().bytes, "1");

    prlimit(pid, Resource::Nofile, before).unwrap();
    client.set("after", value).unwrap();
    // A snapshot may have become due during the shortage. Its error stays until the next snapshot.
    assert_eq!(client.stats().unwrap().durability.error.filter(|error| !error.starts_with("no snapshot")), None);

    assert!(server.stop().success());
    server.restart();
    let after = self::client(&server);
    assert!(after.get("after").unwrap().is_some() && after.get("before").unwrap().is_some());
}

#[test]
fn journal_deleted_while_in_use_is_recreated() {
    for is_stopped in [false, true] {
        let mut server = Server::start_with(&["--fsync", "always"]);
        client(&server).set("before", "1").unwrap();

        let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "journal");
        for path in files(&server.data_dir()).into_keys().filter(is_segment) {
            fs::remove_file(path).unwrap();
        }

        if is_stopped {
            assert!(server.stop().success());
        } else {
            // The server detects within a second that its journal was deleted. Writes acknowledged after that must be
            // recoverable.
            while !files(&server.data_dir()).keys().any(is_segment) {
                client(&server).set("during", "1").unwrap();
            }
            client(&server).set("during", "2").unwrap();
            server.kill();
        }

        server.restart();
        assert_eq!(client(&server).stats().unwrap().keys, if is_stopped { 1 } else { 2 });
    }
}

#[test]
fn server_keeps_serving_reads_after_its_directory_is_deleted() {
    let server = Server::start_with(&["--fsync", "always"]);
    let client = client(&server);
    client.set("before", "1").unwrap();

    fs::remove_dir_all(server.data_dir()).unwrap();
    // Keep writing until the server detects that its files were deleted, which takes at most a second.
    while client.set("during", "1").is_ok() {}
    assert_eq!(code(client.set("after", "1")), "journal-failed");
    let error = client.stats().unwrap().durability.error.unwrap();
    assert!(error.contains("the file was deleted while in use"), "{error}");
    assert_eq!(client.get("before").unwrap().unwrap().bytes, "1");
}

#[test]
fn data_of_a_deleted_segment_is_saved_at_shutdown() {
    let mut server = Server::start();
    client(&server).set("before", "1").unwrap();

    server.stop();
    server.restart();
    client(&server).set("after", "1").unwrap();

    // Since the restart, this segment is no longer the active one.
    fs::remove_file(server.data_dir().join("00000000000000000001.journal")).unwrap();
    assert!(server.stop().success());

    server.restart();
    assert_eq!(client(&server).stats().unwrap().keys, 2);
}

#[test]
fn a_file_of_a_newer_format_is_named_and_left_alone() {
    let mut server = Server::start();
    client(&server).set("key", "1").unwrap();
    client(&server).snapshot().unwrap();
    server.stop();

    for suffix in ["snapshot", "journal"] {
        let is_wanted = |path: &PathBuf| path.extension().is_some_and(|extension| extension == suffix);
        let path = files(&server.data_dir()).into_keys().find(is_wanted).unwrap();
        let original = fs::read(&path).unwrap();
        let mut newer = original.clone();
        newer[8] = 1 + FORMAT as u8;
        fs::write(&path, newer).unwrap();

        let files_before = files(&server.data_dir());
        let name = path.file_name().unwrap().to_str().unwrap();
        let expected = format!(
            "{name} has format {}, but this kvd reads formats up to {FORMAT}: use the newer kvd that wrote it",
            1 + FORMAT
        );
        for output in [server.failing_start(), kvd(&server, "check")] {
            let error = failure(output);
            assert!(error.contains(&expected), "{error}");
        }

        let dump = kvd(&server, "dump");
        assert!(!dump.status.success() && String::from_utf8_lossy(&dump.stderr).contains(&expected), "{dump:?}");
        assert!(files(&server.data_dir()) == files_before, "nothing was changed");
        fs::write(&path, original).unwrap();
    }

    server.restart();
    assert_eq!(client(&server).stats().unwrap().keys, 1);
}

fn kvd(server: &Server, command: &str) -> Output {
    let under = Launch { under: server.launch().under.clone(), ..Launch::default() };
    under.command("kvd").arg(command).arg(server.data_dir()).output().unwrap()
}

/// Sets the permissions of a directory and of all files in it.
fn set_modes(dir: &Path, of_dir: u32, of_files: u32) {
    for file in fs::read_dir(dir).unwrap() {
        fs::set_permissions(file.unwrap().path(), Permissions::from_mode(of_files)).unwrap();
    }
    fs::set_permissions(dir, Permissions::from_mode(of_dir)).unwrap();
}

#[test]
fn permission_errors_are_reported_with_advice() {
    let under = match without_override() {
        Ok(under) => under,
        Err(reason) => return not_tested(&format!("a data directory without permission: {reason}")),
    };
    let mut server = Server::launched(Launch { under, ..Launch::default() });
    let dir = server.data_dir();
    client(&server).set("key", "1").unwrap();

    // On a running server, snapshots fail and are retried later. Everything else keeps working.
    set_modes(&dir, 0o500, 0o600);
    let refused = client(&server).snapshot().unwrap_err();
    let problem = refused.problem().unwrap();
    assert!(problem.detail().starts_with("cannot create snapshot.new: Permission denied"), "{refused}");
    assert_eq!(ask(&server, "GET /readyz").status, 200);
    let error = client(&server).stats().unwrap().durability.error.unwrap();
    assert!(error.starts_with("no snapshot: cannot create snapshot.new"), "{error}");
    client(&server).set("key", "2").unwrap();
    set_modes(&dir, 0o700, 0o600);
    assert_eq!(client(&server).snapshot().unwrap().0, 2);
    // A snapshot failure is logged after its response is sent but before the next snapshot starts, so it is in the log
    // by now.
    assert!(
        server.log().contains("Make the user that runs kvd the owner of the directory and its files"),
        "{}",
        server.log()
    );
    assert_eq!(client(&server).stats().unwrap().durability.error, None);
    server.stop();

    set_modes(&dir, 0o500, 0o600);
    let files_before = files(&dir);
    let error = failure(server.failing_start());
    let expected = format!("cannot use the data directory {}: Permission denied", dir.display());
    assert!(error.contains(&expected) && error.contains("change its owner to the user that kvd runs as"), "{error}");

    // `kvd check` and `kvd dump` need only read permission.
    set_modes(&dir, 0o500, 0o400);
    let check = kvd(&server, "check");
    assert!(check.status.success() && check.stdout.ends_with(b"ok\n"), "{check:?}");
    assert!(kvd(&server, "dump").status.success());

    set_modes(&dir, 0o700, 0o000);
    for output in [server.failing_start(), kvd(&server, "check")] {
        let error = failure(output);
        assert!(
            error.contains("Permission denied") && error.contains("Make the user that runs kvd the owner"),
            "{error}"
        );
    }

    set_modes(&dir, 0o700, 0o600);
    assert!(files(&dir) == files_before, "nothing was changed");
    server.restart();
    assert_eq!(client(&server).get("key").unwrap().unwrap().bytes, "2");
    server.stop();
}

#[test]
fn second_server_is_rejected_even_without_a_pid_file() {
    let server = Server::start();
    client(&server).set("key", "1").unwrap();

    let error = failure(server.failing_start());
    let expected = format!("kvd is already running with the data directory {} (pid ", server.data_dir().display());
    assert!(error.contains(&expected), "{error}");

    fs::remove_file(server.data_dir().join("kvd.pid")).unwrap();
    let error = failure(server.failing_start());
    assert!(error.contains(&expected), "{error}");

    let expected = format!("{} is in use by another kvd: stop that process", server.data_dir().display());
    for command in ["check", "dump"] {
        let error = failure(kvd(&server, command));
        assert!(error.contains(&expected), "{error}");
    }

    let saved = server.data_dir().join("saved");
    let mut salvage = Launch::default().command("kvd");
    let error = failure(salvage.arg("salvage").args([server.data_dir(), saved.clone()]).output().unwrap());
    assert!(error.contains(&expected) && !saved.exists(), "{error}");

    client(&server).set("key", "2").unwrap();
    assert_eq!(client(&server).get("key").unwrap().unwrap().bytes, "2");
}

#[test]
fn rewind_of_a_missing_directory_asks_for_the_data_directory() {
    let parent = tempfile::tempdir().unwrap();
    let mut rewind = Launch::default().command("kvd");
    rewind.args(["rewind", "--list", "--data-dir"]).arg(parent.path().join("missing"));

    let error = failure(rewind.output().unwrap());
    assert!(error.contains("missing is not a directory: specify the server's data directory"), "{error}");
}

#[test]
fn rewind_of_an_inaccessible_directory_reports_the_cause() {
    // A loop of links makes the directory inaccessible to root too.
    let parent = tempfile::tempdir().unwrap();
    let link = parent.path().join("loop");
    std::os::unix::fs::symlink(&link, &link).unwrap();
    let mut rewind = Launch::default().command("kvd");
    rewind.args(["rewind", "--list", "--data-dir"]).arg(link.join("data"));

    let error = failure(rewind.output().unwrap());
    assert!(error.contains("cannot access") && error.contains("symbolic links"), "{error}");
}

#[test]
fn directory_without_data_fails_check_and_dump() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("notes.txt"), "not kvd's").unwrap();
    for command in [&["check"][..], &["dump"], &["check", "--data-dir"]] {
        let error = failure(Launch::default().command("kvd").args(command).arg(dir.path()).output().unwrap());
        assert!(error.contains(&format!("no kvd data in {}", dir.path().display())), "{command:?}: {error}");
    }
}

#[test]
fn salvage_to_an_unwritable_path_suggests_another_directory() {
    let mut server = Server::start();
    server.stop();
    let mut salvage = Launch::default().command("kvd");
    let error = failure(salvage.arg("salvage").arg(server.data_dir()).arg("/proc/saved").output().unwrap());
    assert!(
        error.contains("/proc/saved") && error.contains("; choose another directory") && !error.contains("--data-dir"),
        "{error}"
    );
}

#[test]
fn salvaged_data_survives_a_signal_during_the_report() {
    let mut server = Server::start();
    client(&server).set("key", "1").unwrap();
    server.stop();

    // Fill the pipe so that the first line of the report fits and the second one blocks.
    let (mut reader, mut writer) = io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    let capacity = iter::from_fn(|| writer.write(&[0; 4096]).ok()).sum::<usize>();
    reader.read_exact(&mut vec![0; capacity]).unwrap();
    let filled = capacity - 70;
    writer.write_all(&vec![0; filled]).unwrap();
    fcntl_setfl(&writer, OFlags::empty()).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let mut salvage = Launch::default().command("kvd");
    let mut salvage = salvage.arg("salvage").arg(server.data_dir()).arg(dir.path()).stdout(writer).spawn().unwrap();
    while ioctl_fionread(&reader).unwrap() == filled as u64 {
        thread::yield_now();
    }

    kill_process(Pid::from_child(&salvage), Signal::TERM).unwrap();
    assert_eq!(wait_for_exit(&mut salvage).signal(), Some(Signal::TERM.as_raw()));
    let check = Launch::default().command("kvd").arg("check").arg(dir.path()).output().unwrap();
    assert!(check.status.success(), "{check:?}");
}

#[test]
fn damaged_older_snapshot_is_reported_and_does_not_prevent_startup() {
    let mut server = Server::start();
    for revision in 1..=2 {
        client(&server).set("key", "value").unwrap();
        assert_eq!(client(&server).snapshot().unwrap().0, revision);
    }
    server.stop();

    let is_snapshot = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "snapshot");
    let older = files(&server.data_dir()).into_keys().find(is_snapshot).unwrap();
    let mut bytes = fs::read(&older).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&older, bytes).unwrap();

    let check = String::from_utf8(kvd(&server, "check").stdout).unwrap();
    let expected = format!("damaged    {}: ", older.file_name().unwrap().to_str().unwrap());
    assert!(check.contains(&expected) && check.ends_with("ok\n"), "{check}");

    server.restart();
    assert_eq!(client(&server).stats().unwrap().keys, 1);
}

#[test]
fn check_and_dump_do_not_modify_the_directory() {
    let mut server = Server::start();
    client(&server).set("key", "1").unwrap();
    server.stop();
    fs::remove_file(server.data_dir().join("journal.lock")).unwrap();
    let files_before = files(&server.data_dir());

    for command in ["check", "dump"] {
        assert!(kvd(&server, command).status.success());
        assert!(files(&server.data_dir()) == files_before, "{command} changes nothing");
    }
}
