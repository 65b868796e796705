//! Tests that a leading `~` expands to the home directory in every path. Earlier versions did not expand it and created
//! stores in directories named `~`; kvd still finds those stores and prints a warning.

use std::fs;

use kvd_testkit::binary;
use serde_json::Value;

use crate::process::sandbox::{Outcome, Sandbox};

/// Runs `kvd` in a working directory other than the home directory.
fn kvd(sandbox: &Sandbox, args: &[&str]) -> Outcome {
    let folder = sandbox.dir.path().join("folder");
    fs::create_dir_all(&folder).unwrap();
    Outcome::of(sandbox.bare_command(args).current_dir(folder).output().unwrap())
}

fn data_dir_of(sandbox: &Sandbox, args: &[&str]) -> String {
    let ready: Value =
        kvd(sandbox, &[&["start", "--listen", "127.0.0.1:0", "--log-format", "json"], args].concat()).ready();
    kvd(sandbox, &["stop", "--data-dir", ready["data_dir"].as_str().unwrap()]).exits_with(0);
    ready["data_dir"].as_str().unwrap().to_owned()
}

#[test]
fn a_tilde_is_the_home_directory_in_each_place_that_names_a_path() {
    let sandbox = Sandbox::new();
    let home_dir = sandbox.dir.path();
    let in_home = |name: &str| home_dir.join(name).to_str().unwrap().to_owned();
    fs::write(home_dir.join("kvd.toml"), "storage.dir = \"~/from file\"\n").unwrap();

    assert_eq!(data_dir_of(&sandbox, &["--data-dir=~/data"]), in_home("data"));
    assert_eq!(data_dir_of(&sandbox, &["--set", "storage.dir=~/set"]), in_home("set"));
    assert_eq!(data_dir_of(&sandbox, &["--config=~/kvd.toml"]), in_home("from file"));

    for command in ["check", "dump"] {
        kvd(&sandbox, &[command, "--data-dir=~/data"]).exits_with(0);
    }
    kvd(&sandbox, &["salvage", "~/data", "~/saved"]).exits_with(0);
    kvd(&sandbox, &["config", "init", "~/new/kvd.toml"]).exits_with(0);
    kvd(&sandbox, &["man", "~/man"]).exits_with(0);
    for name in ["saved/00000000000000000001.journal", "new/kvd.toml", "man/kvd.1", "man/kvd-serve.1"] {
        assert!(home_dir.join(name).is_file(), "{name}");
    }

    let socket =
        kvd(&sandbox, &["start", "--data-dir=~/data", "--listen=unix:~/kvd.sock", "--resp", "off"]).exits_with(0);
    assert!(socket.stdout.contains(&in_home("kvd.sock")), "{}", socket.stdout);
    kvd(&sandbox, &["stop", "--listen=unix:~/kvd.sock"]).exits_with(0);
    assert_eq!(fs::read_dir(home_dir.join("folder")).unwrap().count(), 0, "no directory named ~ may be created");
}

#[test]
fn the_home_directory_of_another_user_is_not_guessed() {
    let sandbox = Sandbox::new();
    for args in [&["start", "--data-dir=~you/data"][..], &["status", "--config=~you/kvd.toml"], &["check", "~you/data"]]
    {
        let refused = kvd(&sandbox, args);
        assert!(refused.code != Some(0) && refused.stderr.contains("~user is not supported"), "{}", refused.stderr);
    }
    assert_eq!(fs::read_dir(sandbox.dir.path().join("folder")).unwrap().count(), 0);
}

#[test]
fn store_in_a_directory_named_tilde_is_found_with_a_warning() {
    let sandbox = Sandbox::new();
    // Create a store where a version without tilde expansion would have put it.
    let literal = sandbox.dir.path().join("folder/~/data");
    let first_start =
        kvd(&sandbox, &["start", "--listen", "127.0.0.1:0", "--data-dir", "./~/data", "--log-format", "json"]).ready();
    let set = std::process::Command::new(binary("kvcli"))
        .args(["set", "a=1", "--url", &format!("http://{}", first_start["listen"][0].as_str().unwrap())])
        .status();
    assert!(set.unwrap().success());

    // The running server is found through `~/data` too.
    kvd(&sandbox, &["status", "--data-dir=~/data"]).exits_with(0);
    kvd(&sandbox, &["stop", "--data-dir=~/data"]).exits_with(0);

    let ready =
        kvd(&sandbox, &["start", "--listen", "127.0.0.1:0", "--data-dir=~/data", "--log-format", "json"]).ready();
    kvd(&sandbox, &["stop", "--data-dir=~/data"]).exits_with(0);
    assert_eq!((&ready["keys"], &ready["data_dir"]), (&1.into(), &literal.to_str().into()));
    let warning = ready["mended"][0].as_str().unwrap();
    assert!(warning.contains(&format!("Replace ~/data with {}", literal.display())), "{warning}");

    // Once the user follows the advice in the warning, the warning no longer appears.
    let ready = kvd(
        &sandbox,
        &["start", "--listen", "127.0.0.1:0", "--data-dir", literal.to_str().unwrap(), "--log-format", "json"],
    );
    let ready = ready.ready();
    kvd(&sandbox, &["stop", "--data-dir", literal.to_str().unwrap()]).exits_with(0);
    assert_eq!((&ready["keys"], ready.get("mended")), (&1.into(), None));
}
