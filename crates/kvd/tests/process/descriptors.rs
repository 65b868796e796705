//! Tests that a background server keeps only the inherited file descriptors that its configuration names.

use std::fs::File;

use super::sandbox::Sandbox;

#[test]
fn background_server_does_not_hold_the_lock_of_its_caller() {
    let sandbox = Sandbox::new();
    let lock = File::create(sandbox.dir.path().join("lock")).unwrap();

    for command in ["start --listen 0", "restart"] {
        // The command inherits the lock as its standard input, and the shell moves it to other descriptors.
        let held = File::open(sandbox.dir.path().join("lock")).unwrap();
        held.lock().unwrap();
        let script = format!("kvd {command} --data-dir data 3<&0 200<&0 </dev/null");
        assert!(sandbox.shell(&script).stdin(held).output().unwrap().status.success());

        // This waits for other tests' children, which hold the descriptor between fork and exec.
        let (sender, receiver) = std::sync::mpsc::channel();
        let lock = lock.try_clone().unwrap();
        std::thread::spawn(move || sender.send(lock.lock().and_then(|()| lock.unlock())));
        receiver.recv_timeout(std::time::Duration::from_secs(60)).expect(command).unwrap();
    }
}

#[test]
#[cfg(target_os = "linux")]
fn descriptor_that_the_configuration_names_stays_open() {
    let sandbox = Sandbox::new();
    sandbox.write("own.toml", "");
    sandbox.sh("kvd start --listen 0 --data-dir data --config /dev/fd/7 7<own.toml").exits_with(0);

    sandbox.write("own.toml", "slow_log.entries_max = 77");
    sandbox.kvd(&["reload"]).exits_with(0);
    assert!(sandbox.parameter("slowlog-max-len").contains("77"));
}
