//! Tests full and read-only disks with the real binary, each on a separately mounted file system.
//!
//! On a full disk, the server rejects writes without side effects, accepts deletes, and recovers without a restart. If
//! no file system can be mounted, each test reports that it was skipped.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output};

use kvd_client::blocking::Client;
use kvd_testkit::{Launch, Mount, RawConnection, RawResponse, Server, not_tested};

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
fn error_code<T>(result: Result<T, kvd_client::Error>) -> String {
    let error = result.err().expect("the request fails");
    error.problem().unwrap_or_else(|| panic!("expected an error response, found {error}")).code().to_owned()
}

/// Returns a stopped server whose data directory is a separate file system, or `None` if mounting fails.
fn server_on_mount(megabytes: u32, args: &[&str]) -> Option<(Server, Mount)> {
    let mut server = Server::start_with(args);
    server.stop();
    match Mount::new(&server.data_dir(), megabytes) {
        Ok(mount) => {
            server.launch_mut().under = mount.under();
            Some((server, mount))
        }
        Err(reason) => {
            not_tested(&format!("a file system that is full or read-only, since none can be mounted: {reason}"));
            None
        }
    }
}

fn kvd(server: &Server, args: &[&str]) -> Output {
    let under = Launch { under: server.launch().under.clone(), ..Launch::default() };
    let mut kvd: Command = under.command("kvd");
    kvd.args(args).arg("--data-dir").arg(server.data_dir()).output().unwrap()
}

#[test]
fn full_disk_rejects_writes_accepts_deletes_and_recovers_without_a_restart() {
    let Some((mut server, mount)) = server_on_mount(220, &["--fsync", "always"]) else { return };
    let filler = mount.path().join("filler");
    fs::write(&filler, vec![0; 140 << 20]).unwrap();
    server.restart();
    let before = client(&server);

    let assert_disk_full = |error: kvd_client::Error| {
        let problem = error.problem().expect("the server responds").code().to_owned();
        assert_eq!(problem, "disk-full", "{error}");
    };
    let reports_failure =
        || ask(&server, "GET /readyz").status == 503 && before.stats().unwrap().durability.error.is_some();

    let mut count = 0;
    loop {
        match before.set(format!("key{count}"), vec![7; 1 << 20]) {
            Ok(_) => count += 1,
            Err(error) => {
                assert_disk_full(error);
                // Snapshots free space for a few more writes, until live data fills the disk.
                if reports_failure() {
                    break;
                }
            }
        }
    }

    assert!(count > 20, "stored only {count} MiB on a disk with 80 MiB free");
    assert!(before.delete("key0").unwrap().found, "space is reserved for deletes");
    assert_eq!(before.get("key1").unwrap().unwrap().bytes, vec![7; 1 << 20], "reads still work");

    fs::remove_file(&filler).unwrap();
    // Poll without sleeping, since each request already takes a round trip.
    while ask(&server, "GET /readyz").status != 200 {}
    assert!(before.stats().unwrap().durability.error.is_none());
    before.set("after", vec![7; 1 << 20]).unwrap();

    server.kill();
    server.restart();
    let after = client(&server);
    assert_eq!(after.stats().unwrap().keys, count);
    assert!(after.get(format!("key{count}")).unwrap().is_none() && after.get("key0").unwrap().is_none());
    server.stop();

    // A server that starts on a nearly full disk serves its existing data.
    let fillers = (0..).map(|number| mount.path().join(format!("filler{number}")));
    let fillers: Vec<_> = fillers.take_while(|filler| fs::write(filler, vec![0; 4 << 20]).is_ok()).collect();
    fs::remove_file(&fillers[0]).unwrap();
    server.restart();
    let after = client(&server);
    assert_eq!(after.get("after").unwrap().unwrap().bytes, vec![7; 1 << 20]);
    assert!(after.delete("after").unwrap().found);
    server.stop();
}

/// Fills the file system completely, and returns the path of the filler file.
pub(crate) fn fill(mount: &Mount) -> PathBuf {
    let path = mount.path().join("filler");
    let mut filler = File::create(&path).unwrap();
    for len in [1 << 20, 4096] {
        while filler.write_all(&vec![0; len]).is_ok() {}
    }
    path
}

#[test]
fn a_start_after_a_crash_on_a_full_disk_serves_reads_and_deletes_and_recovers() {
    let Some((mut server, mount)) = server_on_mount(100, &["--fsync", "always"]) else { return };
    server.restart();
    for number in 0..20 {
        client(&server).set(format!("key{number}"), vec![7; 1000]).unwrap();
    }
    server.kill();
    let filler = fill(&mount);

    // Restart several times, to check that one start does not use up the space that the next one needs.
    for number in 0..4 {
        server.restart();
        let client = client(&server);
        assert_eq!(client.stats().unwrap().keys, 20 - number);
        assert!(client.delete(format!("key{number}")).unwrap().found);
        assert_eq!(error_code(client.set("large", vec![7; 20 << 20])), "disk-full");
        server.kill();
        fs::write(mount.path().join(format!("more{number}")), vec![0; 100 << 20]).unwrap_err();
    }

    server.restart();
    for file in fs::read_dir(mount.path()).unwrap().map(|file| file.unwrap()) {
        if file.file_name().to_string_lossy().starts_with("more") {
            fs::remove_file(file.path()).unwrap();
        }
    }

    fs::remove_file(filler).unwrap();
    while ask(&server, "GET /readyz").status != 200 {}
    client(&server).set("large", vec![7; 20 << 20]).unwrap();

    server.stop();
    server.restart();
    assert_eq!(client(&server).stats().unwrap().keys, 17);
}

#[test]
fn start_without_free_space_serves_reads_reports_the_need_and_recovers() {
    let Some((mut server, mount)) = server_on_mount(100, &["--fsync", "always"]) else { return };
    server.restart();
    client(&server).set("key", "1").unwrap();
    server.kill();

    // Deallocate the segment's preallocated space, and then fill the disk.
    let segment = fs::read_dir(mount.path()).unwrap().map(|file| file.unwrap().path());
    let segment =
        segment.filter(|path| path.extension().is_some_and(|extension| extension == "journal")).max().unwrap();
    let hole = ["--punch-hole", "--offset", "4096", "--length", "1GiB"];
    let punched = Command::new("fallocate").args(hole).arg(segment).output().unwrap();
    assert!(punched.status.success(), "{punched:?}");
    let filler = fill(&mount);

    server.restart();
    let client = client(&server);
    assert_eq!(client.get("key").unwrap().unwrap().bytes, "1");
    assert_eq!(error_code(client.set("refused", "1")), "disk-full");
    assert_eq!(error_code(client.delete("key")), "disk-full");

    let ready = ask(&server, "GET /readyz");
    let body = String::from_utf8(ready.body).unwrap();
    assert!(ready.status == 503 && body.contains("no space for") && body.contains("Free at least that much"), "{body}");
    assert!(server.log().contains("no space for"), "{}", server.log());

    fs::remove_file(filler).unwrap();
    while ask(&server, "GET /readyz").status != 200 {}
    client.set("after", "1").unwrap();

    server.kill();
    server.restart();
    assert_eq!(self::client(&server).stats().unwrap().keys, 2);
}

#[test]
fn overwritten_values_do_not_keep_the_disk_full() {
    let Some((mut server, _mount)) = server_on_mount(200, &[]) else { return };
    server.restart();
    let client = client(&server);

    let value = vec![7; 500 << 10];
    let mut refused = 0;
    for number in 0..800 {
        // Writes can fill the disk before a snapshot is triggered. Retry until the journal has been purged.
        while let Err(error) = client.set(format!("key{}", number % 2), value.clone()) {
            assert_eq!(error.problem().expect("the server responds").code(), "disk-full", "{error}");
            refused += 1;
            assert!(refused < 200_000, "the disk stays full");
        }
    }
    server.stop();
}

#[test]
fn restart_on_a_full_disk_keeps_the_old_server_running() {
    let Some((server, mount)) = server_on_mount(50, &[]) else { return };
    let started = kvd(&server, &["start", "--listen", "127.0.0.1:0", "--resp", "off"]);

    let filler = mount.path().join("filler");
    fs::write(&filler, vec![0; 50 << 20]).unwrap_err();
    let refused = kvd(&server, &["restart"]);
    let status = kvd(&server, &["status"]);

    fs::remove_file(&filler).unwrap();
    let restarted = kvd(&server, &["restart"]);
    let stopped = kvd(&server, &["stop"]);

    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(error.contains("kvd was not restarted") && error.contains("the disk is full"), "{error}");
    assert!([started, status, restarted, stopped].iter().all(|output| output.status.success()));
}

#[test]
fn server_started_on_a_full_disk_is_found_once_space_is_freed() {
    let Some((mut server, mount)) = server_on_mount(10, &["--in-memory"]) else { return };
    let filler = fill(&mount);
    server.restart();
    assert_eq!(kvd(&server, &["status"]).status.code(), Some(4));

    fs::remove_file(filler).unwrap();
    while !kvd(&server, &["status"]).status.success() {}
    server.stop();
    assert_eq!(fs::read_dir(mount.path()).unwrap().count(), 0, "nothing is left behind");
}

#[test]
fn read_only_file_system_prevents_startup_but_can_be_inspected() {
    let Some((mut server, mount)) = server_on_mount(150, &[]) else { return };
    server.restart();
    client(&server).set("key", "1").unwrap();
    server.stop();
    mount.make_read_only();

    let start = server.failing_start();
    let error = String::from_utf8(start.stderr).unwrap();
    assert_eq!((start.status.code(), start.stdout.is_empty()), (Some(1), true), "{error}");
    let expected = format!("cannot use the data directory {}: Read-only file system", server.data_dir().display());
    assert!(error.contains(&expected) && error.contains("mount it read-write"), "{error}");

    let check = kvd(&server, &["check"]);
    assert!(check.status.success() && check.stdout.ends_with(b"ok\n"), "{check:?}");
    let dump = String::from_utf8(kvd(&server, &["dump"]).stdout).unwrap();
    assert!(dump.contains("put \"key\", 1 bytes: \"1\""), "{dump}");

    // Some file systems become read-only without reporting it. Opening the log is then the first operation to fail.
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(server.data_dir().join("kvd.log"), dir.path().join("kvd.log")).unwrap();
    let under = Launch { under: server.launch().under.clone(), ..Launch::default() };
    let start = under.command("kvd").args(["start", "--data-dir"]).arg(dir.path()).output().unwrap();
    let error = String::from_utf8(start.stderr).unwrap();
    assert!(error.contains("cannot open the log") && error.contains("mount it read-write"), "{error}");
}
