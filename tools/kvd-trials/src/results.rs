//! Writes the raw data of the benchmarks to JSON files, which have one entry for each benchmark.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use anyhow::Context as _;
use serde_json::{Map, Value};

/// Saves one benchmark's results in the file, replacing its earlier results.
pub(crate) fn record(file: &Path, name: String, part: Value) -> anyhow::Result<()> {
    let mut parts: Map<String, Value> = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Map::new(),
        text => serde_json::from_slice(&text?).with_context(|| format!("{} is not a results file", file.display()))?,
    };
    parts.insert(name, part);
    fs::write(file, serde_json::to_string_pretty(&parts)? + "\n")
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Returns the first line that a program prints for `--version`.
pub(crate) fn version(program: &Path) -> anyhow::Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}
