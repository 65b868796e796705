//! Disks that fail, directories that can't be used and files that are too new, on the real binary: each is a clear message with
//! exit status 1 where the server can't start, and a state that /readyz and the statistics tell where it is running; reads go on,
//! nothing acknowledged is lost, and what can be mended is, without a restart where that is safe.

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

fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::new(&server.url()).unwrap()).unwrap()
}

fn ask(server: &Server, line: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n").as_bytes());
    connection.read_response()
}

/// The problem code that a call was answered with.
#[track_caller]
fn code<T>(result: Result<T, kvd_client::Error>) -> String {
    let error = result.err().expect("it is refused");
    error.problem().unwrap_or_else(|| panic!("{error} is no answer")).code().to_owned()
}

/// What a command says that fails.
#[track_caller]
fn failure(output: Output) -> String {
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!((output.status.code(), output.stdout.is_empty()), (Some(1), true), "{error}");
    error
}

/// All files but the log, with what is in them. A socket is none.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    paths.filter(|path| path.is_file()).map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// The journal of this server has failed, for this reason: it says so, reads go on, and nothing is written.
fn is_failed(server: &Server, reason: &str) {
    let client = client(server);
    assert_eq!(code(client.set("refused", "1")), "journal-failed");
    assert_eq!(code(client.delete("before")), "journal-failed");
    assert_eq!(client.get("before").unwrap().unwrap().bytes, "1");
    assert!(client.get("refused").unwrap().is_none());
    let ready = ask(server, "GET /readyz");
    let problem: Value = serde_json::from_slice(&ready.body).unwrap();
    assert_eq!((ready.status, &problem["code"]), (503, &Value::from("journal-failed")));
    let told = client.stats().unwrap().durability.error.unwrap();
    for text in [problem["detail"].as_str().unwrap(), &told] {
        assert!(text.contains(reason) && text.contains(".journal") && text.contains("os error 5"), "{text}");
    }
    assert_eq!(ask(server, "GET /healthz").status, 200);
}

/// `kvd stop` leaves a server alone that may have more than its disk, and `kvd status` tells why it is not ready.
fn does_not_stop(server: &Server) {
    let kvd = |command| {
        Launch::default().command("kvd").args([command, "--data-dir"]).arg(server.data_dir()).output().unwrap()
    };
    let error = failure(kvd("stop"));
    let export = format!("`kvcli --url {} export --db all -f FILE` saves that", server.url());
    assert!(error.contains(&export) && error.contains("--force"), "{error}");
    let status = kvd("status");
    let told = String::from_utf8(status.stdout).unwrap();
    let reason = client(server).stats().unwrap().durability.error.unwrap();
    assert!(told.starts_with(&format!("kvd is not ready: {reason}\n")), "{told}");
    assert_eq!(status.status.code(), Some(4));
    assert_eq!(client(server).get("before").unwrap().unwrap().bytes, "1");
}

#[test]
fn a_failed_sync_ends_writes_until_restart_and_nothing_acknowledged_is_lost() {
    let faults = Faults::build();
    let mut server = Server::launched(faults.of_syncs(&["--fsync", "always"]));
    let before = client(&server);
    before.set("before", "1").unwrap();
    faults.break_syncs();
    assert_eq!(code(before.set("during", "1")), "outcome-unknown");
    assert!(before.get("during").unwrap().is_none(), "nobody reads what is not on disk");
    is_failed(&server, "can't sync");
    // The kernel may have thrown the pages away: a disk that is well again makes no difference.
    faults.mend_syncs();
    is_failed(&server, "can't sync");
    does_not_stop(&server);
    assert_eq!(server.stop().code(), Some(1), "the stop is not in order");
    let log = server.log();
    for text in ["Reads go on, writes are refused until kvd is restarted", "the journal can't be ended in order"] {
        assert!(log.contains(text), "{log}");
    }
    server.restart();
    let after = client(&server);
    assert_eq!((ask(&server, "GET /readyz").status, after.stats().unwrap().durability.error), (200, None));
    assert_eq!(after.get("before").unwrap().unwrap().bytes, "1");
    after.set("during", "2").unwrap();
    assert!(server.stop().success());
}

#[test]
fn a_failed_write_ends_writes_until_restart_and_leaves_no_hole() {
    let faults = Faults::build();
    let mut server = Server::launched(faults.of_writes_from(64 << 10, &[]));
    let before = client(&server);
    before.set("before", "1").unwrap();
    // Acknowledged at once, and written a little later.
    let count = (0_u64..).find(|number| before.set(format!("key{number}"), vec![7; 1_000]).is_err()).unwrap();
    assert!(count > 50, "{count}");
    is_failed(&server, "can't write");
    assert_eq!(server.stop().code(), Some(1), "the stop is not in order");
    server.launch_mut().env.clear();
    server.restart();
    let after = client(&server);
    assert_eq!(after.get("before").unwrap().unwrap().bytes, "1");
    let is_there = |number: &u64| after.get(format!("key{number}")).unwrap().is_some();
    let there = (0..count).take_while(is_there).count() as u64;
    assert!(there > 50 && after.stats().unwrap().keys == there + 1, "{there} keys, and others behind a hole");
}

/// As a thin volume does that has run out.
#[test]
fn a_disk_that_breaks_its_promise_of_room_refuses_writes_and_is_not_left_with_less_than_the_server_has() {
    let faults = Faults::build();
    for fsync in ["interval", "always"] {
        let mut server = Server::launched(faults.of_full_writes_from(64 << 10, &["--fsync", fsync]));
        let before = client(&server);
        before.set("before", "1").unwrap();
        let set = |number: &u64| before.set(format!("key{number}"), vec![7; 1_000]);
        let (count, refused) = (0..).find_map(|number| Some((number, set(&number).err()?))).unwrap();
        assert!(count > 50, "{count}");
        if fsync == "always" {
            assert_eq!(code::<()>(Err(refused)), "outcome-unknown", "it was under way");
        }
        assert_eq!(code(before.set("refused", "1")), "disk-full");
        assert_eq!(code(before.delete("before")), "disk-full");
        let told = before.stats().unwrap().durability.error.unwrap();
        assert!(told.contains("only in memory") && told.contains("os error 28"), "{told}");
        assert_eq!(ask(&server, "GET /readyz").status, 503);
        does_not_stop(&server);
        server.kill();
        server.launch_mut().env.clear();
        server.restart();
        let after = client(&server);
        let there = (0..count).take_while(|number| after.get(format!("key{number}")).unwrap().is_some()).count() as u64;
        assert!(there > 50 && after.stats().unwrap().keys == there + 1, "{there} keys, and others behind a hole");
        assert!(fsync != "always" || there == count, "{there} of {count} that were answered");
        after.set("after", "1").unwrap();
    }
}

#[test]
fn a_server_without_open_files_refuses_writes_until_it_has_some() {
    let mut server = Server::start();
    let client = client(&server);
    let value = vec![7; 60 << 20];
    client.set("before", "1").unwrap();
    let pid = Pid::from_raw(server.pid() as i32);
    let before = prlimit(pid, Resource::Nofile, getrlimit(Resource::Nofile)).unwrap();
    let open = fs::read_dir(format!("/proc/{}/fd", server.pid())).unwrap().count() as u64;
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(open), ..before }).unwrap();
    // The journal has room for one of them.
    let refused = (0..3).find_map(|number| client.set(format!("key{number}"), value.clone()).err());
    assert_eq!(code::<()>(Err(refused.expect("there is no file for the next segment"))), "busy");
    let told = client.stats().unwrap().durability.error.unwrap();
    assert!(told.contains("os error 24") && told.contains("LimitNOFILE"), "{told}");
    assert_eq!(client.get("before").unwrap().unwrap().bytes, "1");
    prlimit(pid, Resource::Nofile, before).unwrap();
    client.set("after", value).unwrap();
    assert_eq!(client.stats().unwrap().durability.error, None);
    assert!(server.stop().success());
    server.restart();
    let after = self::client(&server);
    assert!(after.get("after").unwrap().is_some() && after.get("before").unwrap().is_some());
}

#[test]
fn a_journal_that_is_removed_while_it_is_in_use_is_made_anew() {
    for is_stopped in [false, true] {
        let mut server = Server::start_with(&["--fsync", "always"]);
        client(&server).set("before", "1").unwrap();
        let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "journal");
        files(&server.data_dir()).into_keys().filter(is_segment).for_each(|path| fs::remove_file(path).unwrap());
        if is_stopped {
            assert!(server.stop().success());
        } else {
            // Missed within a second; then it is answered when it can be found again.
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
fn a_server_whose_directory_is_removed_goes_on_for_reads_until_it_is_saved() {
    let server = Server::start_with(&["--fsync", "always"]);
    let client = client(&server);
    client.set("before", "1").unwrap();
    fs::remove_dir_all(server.data_dir()).unwrap();
    // Missed within a second.
    while client.set("during", "1").is_ok() {}
    assert_eq!(code(client.set("after", "1")), "journal-failed");
    let error = client.stats().unwrap().durability.error.unwrap();
    assert!(error.contains("someone has removed it while it was in use"), "{error}");
    assert_eq!(client.get("before").unwrap().unwrap().bytes, "1");
}

#[test]
fn what_was_removed_under_a_server_is_back_after_a_stop() {
    let mut server = Server::start();
    client(&server).set("before", "1").unwrap();
    server.stop();
    server.restart();
    client(&server).set("after", "1").unwrap();
    // The one in use is another since the restart.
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
        let whole = fs::read(&path).unwrap();
        let mut newer = whole.clone();
        newer[8] = 1 + FORMAT as u8;
        fs::write(&path, newer).unwrap();
        let left = files(&server.data_dir());
        let name = path.file_name().unwrap().to_str().unwrap();
        let says = format!(
            "{name} has format {}, this kvd reads up to {FORMAT}: start it with the newer kvd that wrote it",
            1 + FORMAT
        );
        for output in [server.failing_start(), kvd(&server, "check")] {
            let error = failure(output);
            assert!(error.contains(&says), "{error}");
        }
        let dump = kvd(&server, "dump");
        assert!(!dump.status.success() && String::from_utf8_lossy(&dump.stderr).contains(&says), "{dump:?}");
        assert!(files(&server.data_dir()) == left, "nothing was changed");
        fs::write(&path, whole).unwrap();
    }
    server.restart();
    assert_eq!(client(&server).stats().unwrap().keys, 1);
}

fn kvd(server: &Server, command: &str) -> Output {
    let under = Launch { under: server.launch().under.clone(), ..Launch::default() };
    under.command("kvd").arg(command).arg(server.data_dir()).output().unwrap()
}

/// The directory's mode, and that of all its files; the directory's is enough to make, rename or remove any.
fn set_modes(dir: &Path, of_dir: u32, of_files: u32) {
    for file in fs::read_dir(dir).unwrap() {
        fs::set_permissions(file.unwrap().path(), Permissions::from_mode(of_files)).unwrap();
    }
    fs::set_permissions(dir, Permissions::from_mode(of_dir)).unwrap();
}

#[test]
fn a_directory_without_permission_is_told_with_what_to_do() {
    let under = match without_override() {
        Ok(under) => under,
        Err(why) => return not_tested(&format!("a data directory without permission: {why}")),
    };
    let mut server = Server::launched(Launch { under, ..Launch::default() });
    let dir = server.data_dir();
    client(&server).set("key", "1").unwrap();

    // While it runs: no snapshot can be made, which is told and tried again; everything else goes on.
    set_modes(&dir, 0o500, 0o600);
    let refused = client(&server).snapshot().unwrap_err();
    let problem = refused.problem().unwrap();
    assert!(problem.detail().starts_with("can't create snapshot.new: Permission denied"), "{refused}");
    assert_eq!(ask(&server, "GET /readyz").status, 200);
    let error = client(&server).stats().unwrap().durability.error.unwrap();
    assert!(error.starts_with("no snapshot: can't create snapshot.new"), "{error}");
    client(&server).set("key", "2").unwrap();
    set_modes(&dir, 0o700, 0o600);
    assert_eq!(client(&server).snapshot().unwrap().0, 2);
    // Logged after the answer, and before the next snapshot.
    assert!(server.log().contains("Give the directory and its files to the user that kvd runs as"), "{}", server.log());
    assert_eq!(client(&server).stats().unwrap().durability.error, None);
    server.stop();

    set_modes(&dir, 0o500, 0o600);
    let left = files(&dir);
    let error = failure(server.failing_start());
    let says = format!("can't use the data directory {}: Permission denied", dir.display());
    assert!(error.contains(&says) && error.contains("give it to the user that kvd runs as"), "{error}");
    // Looking needs no more than the right to read.
    set_modes(&dir, 0o500, 0o400);
    let check = kvd(&server, "check");
    assert!(check.status.success() && check.stdout.ends_with(b"ok\n"), "{check:?}");
    assert!(kvd(&server, "dump").status.success());
    set_modes(&dir, 0o700, 0o000);
    for output in [server.failing_start(), kvd(&server, "check")] {
        let error = failure(output);
        assert!(error.contains("Permission denied") && error.contains("to the user that kvd runs as"), "{error}");
    }
    set_modes(&dir, 0o700, 0o600);
    assert!(files(&dir) == left, "nothing was changed");
    server.restart();
    assert_eq!(client(&server).get("key").unwrap().unwrap().bytes, "2");
    server.stop();
}

#[test]
fn a_second_server_is_refused_also_where_the_pid_file_is_gone() {
    let server = Server::start();
    client(&server).set("key", "1").unwrap();
    let error = failure(server.failing_start());
    let says = format!("kvd is already running with the data directory {} (pid ", server.data_dir().display());
    assert!(error.contains(&says), "{error}");
    fs::remove_file(server.data_dir().join("kvd.pid")).unwrap();
    let error = failure(server.failing_start());
    assert!(error.contains(&says), "{error}");
    let says = format!("{} is in use by another kvd: stop that one", server.data_dir().display());
    for command in ["check", "dump"] {
        let error = failure(kvd(&server, command));
        assert!(error.contains(&says), "{error}");
    }
    let saved = server.data_dir().join("saved");
    let mut salvage = Launch::default().command("kvd");
    let error = failure(salvage.arg("salvage").args([server.data_dir(), saved.clone()]).output().unwrap());
    assert!(error.contains(&says) && !saved.exists(), "{error}");
    client(&server).set("key", "2").unwrap();
    assert_eq!(client(&server).get("key").unwrap().unwrap().bytes, "2");
}

#[test]
fn a_directory_without_data_is_not_whole() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("notes.txt"), "not kvd's").unwrap();
    for command in [&["check"][..], &["dump"], &["check", "--data-dir"]] {
        let error = failure(Launch::default().command("kvd").args(command).arg(dir.path()).output().unwrap());
        assert!(
            error.contains(&format!("there is no data of kvd in {}", dir.path().display())),
            "{command:?}: {error}"
        );
    }
}

#[test]
fn a_salvage_to_where_nothing_can_be_written_asks_for_another_place() {
    let mut server = Server::start();
    server.stop();
    let mut salvage = Launch::default().command("kvd");
    let error = failure(salvage.arg("salvage").arg(server.data_dir()).arg("/proc/saved").output().unwrap());
    assert!(
        error.contains("/proc/saved") && error.contains("; name another") && !error.contains("--data-dir"),
        "{error}"
    );
}

#[test]
fn what_is_saved_stays_when_a_signal_comes_before_all_is_said() {
    let mut server = Server::start();
    client(&server).set("key", "1").unwrap();
    server.stop();
    // The first line finds room for what it says, the second waits.
    let (mut said, mut saying) = io::pipe().unwrap();
    fcntl_setfl(&saying, OFlags::NONBLOCK).unwrap();
    let room = iter::from_fn(|| saying.write(&[0; 4096]).ok()).sum::<usize>();
    said.read_exact(&mut vec![0; room]).unwrap();
    let taken = room - 70;
    saying.write_all(&vec![0; taken]).unwrap();
    fcntl_setfl(&saying, OFlags::empty()).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let mut salvage = Launch::default().command("kvd");
    let mut salvage = salvage.arg("salvage").arg(server.data_dir()).arg(dir.path()).stdout(saying).spawn().unwrap();
    while ioctl_fionread(&said).unwrap() == taken as u64 {
        thread::yield_now();
    }
    kill_process(Pid::from_child(&salvage), Signal::TERM).unwrap();
    assert_eq!(wait_for_exit(&mut salvage).signal(), Some(Signal::TERM.as_raw()));
    let check = Launch::default().command("kvd").arg("check").arg(dir.path()).output().unwrap();
    assert!(check.status.success(), "{check:?}");
}

#[test]
fn a_damaged_way_back_is_told_and_keeps_no_server_from_starting() {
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
    let says = format!("damaged    {}: ", older.file_name().unwrap().to_str().unwrap());
    assert!(check.contains(&says) && check.ends_with("ok\n"), "{check}");
    server.restart();
    assert_eq!(client(&server).stats().unwrap().keys, 1);
}

#[test]
fn looking_at_a_copy_leaves_nothing_in_it() {
    let mut server = Server::start();
    client(&server).set("key", "1").unwrap();
    server.stop();
    fs::remove_file(server.data_dir().join("journal.lock")).unwrap();
    let left = files(&server.data_dir());
    for command in ["check", "dump"] {
        assert!(kvd(&server, command).status.success());
        assert!(files(&server.data_dir()) == left, "{command} changes nothing");
    }
}
