//! `cargo xtask mistakes` runs the engine's tests under a model checker. The injected bugs are kept in
//! `crates/kvd-engine/mistakes.patch` and applied to a copy of the sources, so the engine's hot paths contain no test
//! code.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fs, io};

use anyhow::{Context, ensure};
use clap::ValueEnum;

use crate::tidy;

const PATCH: &str = "crates/kvd-engine/mistakes.patch";

#[derive(clap::Args)]
pub(crate) struct Options {
    checker: Checker,
    /// Run only the tests whose names contain this text
    tests: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Checker {
    /// Explore every schedule of the engine's synchronization primitives (takes minutes)
    Loom,
    /// Explore random schedules of complete operations (takes seconds)
    Shuttle,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let (root, files) = tidy::sources()?;
    let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |dir| root.join(dir));
    let staged = tempfile::tempdir().context("cannot create a directory")?;
    for (path, bytes) in files {
        write(&staged.path().join(path), &bytes)?;
    }
    // Stop git from finding an enclosing repository and applying the patch relative to it.
    let mut apply = Command::new("git");
    apply.arg("apply").arg(root.join(PATCH)).current_dir(staged.path()).env("GIT_CEILING_DIRECTORIES", env::temp_dir());
    let is_applied = apply.status().context("cannot run git")?.success();
    ensure!(is_applied, "{PATCH} no longer applies; see CONTRIBUTING.md for how to update it");
    let copy = target.join("mistakes");
    replace(staged.path(), &copy)?;
    let (name, profile) = match options.checker {
        Checker::Loom => ("loom", Some("--release")),
        Checker::Shuttle => ("shuttle", None),
    };
    let mut test = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // The checker is a dependency, and it runs for minutes.
    test.args(["--config", r#"profile.dev.package."*".opt-level=2"#]);
    test.args(["test", "--locked", "-p", "kvd-engine", "--test", name]).args(profile).args(&options.tests);
    test.env("RUSTFLAGS", format!("--cfg kvd_{name}")).env("CARGO_TARGET_DIR", target.join(name)).current_dir(copy);
    let has_passed = test.status().context("cannot run cargo")?.success();
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Mirrors `from` to `to`. Unchanged files are not touched, so cargo does not rebuild them.
fn replace(from: &Path, to: &Path) -> anyhow::Result<()> {
    let wanted = files_below(from)?;
    for path in files_below(to)?.difference(&wanted) {
        fs::remove_file(to.join(path)).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    for path in &wanted {
        let bytes = fs::read(from.join(path))?;
        if fs::read(to.join(path)).ok().is_none_or(|old| old != bytes) {
            write(&to.join(path), &bytes)?;
        }
    }
    Ok(())
}

fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let directory = path.parent().context("a file is in a directory")?;
    fs::create_dir_all(directory)
        .and_then(|()| fs::write(path, bytes))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Lists the files under `root` recursively, as relative paths. A missing directory counts as empty.
fn files_below(root: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    let (mut files, mut open) = (BTreeSet::new(), vec![root.to_owned()]);
    while let Some(directory) = open.pop() {
        let entries = match fs::read_dir(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
        };
        for entry in entries {
            let path = entry?.path();
            if path.is_dir() {
                open.push(path);
            } else {
                files.insert(path.strip_prefix(root)?.to_owned());
            }
        }
    }
    Ok(files)
}
