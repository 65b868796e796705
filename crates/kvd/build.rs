//! Passes options to the linker that make a release binary smaller without changing its code. kvd and kvcli share this script.

use std::path::Path;
use std::process::Command;
use std::{env, fs, io};

/// The first option needs glibc 2.36 or newer. The second merges identical functions, and needs a linker such as lld.
const OPTIONS: [&str; 2] = ["-Wl,-z,pack-relative-relocs", "-Wl,--icf=all"];

#[allow(clippy::print_stdout, reason = "cargo reads the standard output of a build script")]
fn main() -> io::Result<()> {
    // The path must exist relative to both packages, because cargo rebuilds a package every time if a watched file is missing.
    println!("cargo::rerun-if-changed=../kvd/build.rs");

    // A cross-compiled program cannot be run to test an option.
    if variable("PROFILE") != "release" || variable("HOST") != variable("TARGET") {
        return Ok(());
    }

    for option in OPTIONS {
        if is_supported(option)? {
            println!("cargo::rustc-link-arg-bins={option}");
        }
    }
    Ok(())
}

/// Returns whether an empty program links with `option`, and then runs.
fn is_supported(option: &str) -> io::Result<bool> {
    let program = Path::new(&variable("OUT_DIR")).join("probe");
    let source = program.with_extension("rs");
    fs::write(&source, "fn main() {}")?;

    let mut rustc = Command::new(variable("RUSTC"));
    rustc.args(variable("CARGO_ENCODED_RUSTFLAGS").split('\x1f').filter(|flag| !flag.is_empty()));
    rustc.args(env::var("RUSTC_LINKER").ok().map(|linker| format!("-Clinker={linker}")));
    rustc.arg(format!("-Clink-arg={option}")).arg("-o").arg(&program).arg(&source);

    Ok(rustc.output()?.status.success() && Command::new(&program).output().is_ok_and(|run| run.status.success()))
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|error| panic!("cargo should set {name}: {error}"))
}
