//! Finds the servers under test, and builds their command lines.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use anyhow::{Context, ensure};

use super::{Fsync, Setup};

const INSTALL_PEERS: &str = "\
Install the peers from conda-forge, add the directories of other builds to PATH, or pass --without-peers:
    micromamba create -p target/peers/valkey -c conda-forge valkey-server
    micromamba create -p target/peers/redis -c conda-forge redis-server";

/// The Debian package with the source code of fasthttp.
const FASTHTTP_PACKAGE: &str = "golang-github-valyala-fasthttp-dev";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Program {
    Kvd,
    Valkey,
    Redis,
    /// The Go server in bench/fasthttp, which returns the same responses as kvd.
    Fasthttp,
    /// `kvd-bench floor`, a bare epoll loop that serves GETs.
    Floor,
}

/// The executable of a program, and its version.
#[derive(Clone, Debug)]
pub(crate) struct Binary {
    pub(crate) path: PathBuf,
    pub(crate) version: String,
}

/// The programs that take part in a benchmark.
pub(crate) type Installed = BTreeMap<Program, Binary>;

impl Program {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Program::Kvd => "kvd",
            Program::Valkey => "Valkey",
            Program::Redis => "Redis",
            Program::Fasthttp => "fasthttp",
            Program::Floor => "epoll loop",
        }
    }

    /// Builds the command line. Stores keep their default settings, apart from addresses, logging and durability.
    pub(super) fn command(self, setup: &Setup<'_>, port: u16) -> Command {
        let mut command = Command::new(setup.binary);
        match self {
            Program::Kvd => {
                // Ignore the user's configuration file and environment variables.
                command.env_clear().env("KVD_CONFIG", "/dev/null");
                command.args(["serve", "--listen", "127.0.0.1:0", "--resp", "127.0.0.1:0", "--log-format", "json"]);
                command.args(["--set", "log.level=warn", "--data-dir"]).arg(setup.data);
                if setup.fsync == Fsync::Always {
                    command.args(["--fsync", "always"]);
                }
            }
            Program::Valkey | Program::Redis => {
                let fsync = if setup.fsync == Fsync::Always { "always" } else { "everysec" };
                command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir"]).arg(setup.data);
                command.args(["--appendonly", "yes", "--appendfsync", fsync]);
            }
            Program::Fasthttp | Program::Floor => {
                command.args((self == Program::Floor).then_some("floor"));
                command.arg(format!("--keys={}", setup.keys)).arg(format!("--value-bytes={}", setup.value_bytes));
            }
        }
        command
    }
}

/// Finds kvd in `bin_dir`, and the epoll loop.
pub(crate) fn find_own(bin_dir: &Path) -> anyhow::Result<Installed> {
    let path = bin_dir.join("kvd");
    let printed = output(Command::new(&path).arg("--version"))?;
    let kvd = Binary { path, version: printed.trim_start_matches("kvd ").to_owned() };
    let path = env::current_exe().context("cannot find the current executable")?;
    let floor = Binary { path, version: env!("CARGO_PKG_VERSION").to_owned() };
    Ok([(Program::Kvd, kvd), (Program::Floor, floor)].into())
}

/// Finds the newest Valkey and the newest Redis in `peers/*/bin` and `PATH`.
pub(crate) fn find_peers(peers: &Path) -> anyhow::Result<Installed> {
    let mut directories = Vec::new();
    if peers.exists() {
        for entry in fs::read_dir(peers).with_context(|| format!("cannot read {}", peers.display()))? {
            directories.push(entry?.path().join("bin"));
        }
    }
    directories.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    [Program::Valkey, Program::Redis].into_iter().map(|peer| Ok((peer, newest(peer, &directories)?))).collect()
}

fn newest(peer: Program, directories: &[PathBuf]) -> anyhow::Result<Binary> {
    let name = peer.name();
    let paths = directories.iter().map(|directory| directory.join(format!("{}-server", name.to_lowercase())));
    let mut found = Vec::new();
    for path in paths.filter(|path| path.is_file()) {
        let printed = output(Command::new(&path).arg("--version"))?;
        // Valkey also installs itself as redis-server, so the version text decides which product this is.
        let version = printed.strip_prefix(&format!("{name} server v=")).and_then(|rest| rest.split(' ').next());
        found.extend(version.map(|version| Binary { path, version: version.to_owned() }));
    }
    let numbers = |binary: &Binary| binary.version.split('.').map_while(|part| part.parse().ok()).collect::<Vec<u32>>();
    found.into_iter().max_by_key(numbers).with_context(|| format!("{name} is not installed. {INSTALL_PEERS}"))
}

/// Builds the fasthttp server offline from Debian's source package, or returns `None` if the package is not installed.
/// A clean build takes a minute, so the build cache is kept in `parent`.
pub(crate) fn build_fasthttp(parent: &Path) -> anyhow::Result<Option<Binary>> {
    let package =
        match Command::new("dpkg-query").args(["--show", "--showformat=${Version}", FASTHTTP_PACKAGE]).output() {
            Ok(output) => String::from_utf8(output.stdout)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(error).context("cannot run dpkg-query"),
        };
    if package.is_empty() {
        anstream::eprintln!(
            "note: skipping fasthttp; to include it, run `apt-get install golang-go {FASTHTTP_PACKAGE}`"
        );
        return Ok(None);
    }
    let directory = parent.join("bench-fasthttp");
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let directory = directory.canonicalize()?;
    let path = directory.join("fasthttp");
    let mut build = Command::new("go");
    build.args(["build", "-trimpath", "-o"]).arg(&path).arg("main.go").current_dir("bench/fasthttp");
    build.envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode"), ("GOFLAGS", "")]);
    output(build.env("GOCACHE", directory.join("go-cache")))
        .context("cannot build bench/fasthttp; install golang-go and run the benchmark in the repository")?;
    let go = output(Command::new("go").args(["env", "GOVERSION"]))?;
    Ok(Some(Binary { path, version: format!("{package} with {go}") }))
}

/// Prints the versions of the programs, and returns them by program name.
pub(crate) fn announce(installed: &Installed) -> BTreeMap<String, String> {
    for (program, Binary { path, version }) in installed {
        anstream::eprintln!("using {} {version} ({})", program.name(), path.display());
    }
    installed.iter().map(|(program, binary)| (program.name().to_owned(), binary.version.clone())).collect()
}

/// Runs a command and returns its standard output. Fails unless the command succeeds.
fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed with {}: {errors}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
