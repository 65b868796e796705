//! Cargo unifies features across the workspace, so a test-only feature of one crate can reach the server. Only a build with
//! `--features kvd/failpoints` may let the environment inject a bug.

use std::fs;

#[test]
fn only_an_explicit_test_build_reads_the_variable_that_injects_bugs() {
    let binary = fs::read(env!("CARGO_BIN_EXE_kvd")).unwrap();
    let has_variable = String::from_utf8_lossy(&binary).contains("KVD_PLANTED");
    assert_eq!(has_variable, cfg!(feature = "failpoints"));
}
