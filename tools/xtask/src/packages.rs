//! Installs missing Debian packages. Without root, it prints the installation command instead.

use std::process::Command;

use anyhow::{Context, bail, ensure};
use procfs::process::Process;

/// Installs the missing `packages`. `requirer` is a phrase for messages, such as "these tests need".
pub(crate) fn install_missing(packages: &[&str], requirer: &str) -> anyhow::Result<()> {
    let missing: Vec<&str> = packages.iter().copied().filter(|package| version(package).is_none()).collect();
    if missing.is_empty() {
        return Ok(());
    }

    let install = format!("apt-get update && apt-get install --yes --no-install-recommends {}", missing.join(" "));
    if Process::myself()?.uid()? != 0 {
        bail!("{requirer} Debian packages that are not installed; as root: {install}");
    }

    anstream::eprintln!("installing what {requirer}: {install}");
    let status = Command::new("sh").args(["-c", &install]).status().context("cannot run apt-get")?;
    ensure!(status.success(), "apt-get failed ({status})");
    Ok(())
}

/// Returns a package's version, or `None` if it is not installed.
fn version(package: &str) -> Option<String> {
    let output = Command::new("dpkg-query").args(["--show", "--showformat=${Version}", package]).output().ok()?;
    let version = String::from_utf8(output.stdout).ok()?;
    (output.status.success() && !version.is_empty()).then_some(version)
}
