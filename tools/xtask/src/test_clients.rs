//! `cargo xtask test-clients` tests a real server with redis-cli, redis-py and redis-benchmark, over RESP2, RESP3 and
//! TLS. It also tests a lock, a rate limiter and a subscriber from three Python libraries. Missing tools are installed.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Output, Stdio};

use anyhow::{Context, ensure};
use serde::Deserialize;

use crate::packages;

/// The Python packages to install with pip. Debian's redis-py is too old for RESP3.
const PACKAGES: [&str; 3] = ["redis>=5,<9", "limits==5.8.0", "coredis==5.7.0"];

const LIBRARIES: &str = "tests/clients/three_libraries.py";

const SESSIONS: &str = "tests/clients/redis_py.py";

/// The script that tests the clients with TLS and tokens.
const SECURE: &str = "tests/clients/secure.sh";

/// The number of requests in each redis-benchmark test.
const REQUESTS: &str = "20000";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the kvd binary
    #[arg(long, default_value = "target/debug")]
    bin_dir: PathBuf,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    // Use any existing installation, and install the Debian package only as a fallback.
    let is_installed = |program: &str, arguments: &[&str]| {
        Command::new(program).args(arguments).output().is_ok_and(|output| output.status.success())
    };
    let needs = [
        ("redis-tools", is_installed("redis-cli", &["--version"]) && is_installed("redis-benchmark", &["--version"])),
        ("curl", is_installed("curl", &["--version"])),
        ("openssl", is_installed("openssl", &["version"])),
        ("python3-venv", is_installed("python3", &["-c", "import venv, ensurepip"])),
    ];
    let missing: Vec<_> =
        needs.into_iter().filter(|(_, is_installed)| !is_installed).map(|(package, _)| package).collect();
    packages::install_missing(&missing, "these tests need")?;

    let work_dir = options.bin_dir.parent().unwrap_or(Path::new(".")).join("test-clients");
    if work_dir.join("data").exists() {
        fs::remove_dir_all(work_dir.join("data")).context("cannot remove the data of an earlier run")?;
    }
    fs::create_dir_all(&work_dir).with_context(|| format!("cannot create {}", work_dir.display()))?;
    let python = python(&work_dir)?;
    let server = Server::start(&options.bin_dir, &work_dir)?;

    redis_cli(&server)?;
    let url = format!("redis://127.0.0.1:{}", server.port());
    run_to_completion(Command::new(&python).args(["-W", "ignore", SESSIONS, &url]), "redis-py")?;
    run_to_completion(Command::new(&python).args(["-W", "ignore", LIBRARIES, &url]), LIBRARIES)?;
    for arguments in [&["-P", "1"][..], &["-P", "16"], &["-P", "64", "-r", "10000", "-3"], &["-c", "200", "-d", "4096"]]
    {
        redis_benchmark(&server, arguments)?;
    }
    anstream::println!("redis-cli, redis-py and redis-benchmark passed");

    let mut secure = Command::new("bash");
    run_to_completion(secure.arg(SECURE).args([&options.bin_dir, &work_dir.join("secure"), &python]), SECURE)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the interpreter of a virtual environment that has the client libraries, creating it if needed.
fn python(work_dir: &Path) -> anyhow::Result<PathBuf> {
    let environment = work_dir.join("python");
    let python = environment.join("bin/python");
    let has_client = |python: &Path| {
        let output = Command::new(python)
            .args(["-c", "import coredis, limits, redis; assert int(redis.__version__.split('.')[0]) >= 5"])
            .output();
        output.is_ok_and(|output| output.status.success())
    };

    if !has_client(&python) {
        run_to_completion(Command::new("python3").args(["-m", "venv"]).arg(&environment), "python3 -m venv")?;
        run_to_completion(Command::new(&python).args(["-m", "pip", "install", "--quiet"]).args(PACKAGES), "pip")?;
    }
    Ok(python)
}

/// Runs redis-cli in its various modes and checks its output.
fn redis_cli(server: &Server) -> anyhow::Result<()> {
    let cli = |options: &[&str], input: &[u8]| -> anyhow::Result<Vec<u8>> {
        let mut command = Command::new("redis-cli");
        command.args(["-h", "127.0.0.1", "-p", &server.port()]).args(options);
        let output = with_input(&mut command, input)?;
        ensure!(output.status.success(), "redis-cli {options:?} failed with {}", output.status);
        Ok(output.stdout)
    };

    let binary: Vec<u8> = (0..=255).collect();
    let session = b"MULTI\nSET k 1\nINCR k\nEXEC\nGET k\nNOSUCH\n";
    let pipe: Vec<u8> = (0..1_000).flat_map(|n| format!("SET piped:{n} {n}\r\n").into_bytes()).collect();
    for (options, input, expected) in [
        (&["SET", "greeting", "hello world"][..], &b""[..], &b"OK\n"[..]),
        (&["GET", "greeting"], b"", b"hello world\n"),
        (&["--no-raw", "GET", "greeting"], b"", b"\"hello world\"\n"),
        (&["-3", "--no-raw", "CONFIG", "GET", "save"], b"", b"1# \"save\" => \"\"\n"),
        (&["-x", "SET", "binary"], &binary, b"OK\n"),
        (&["-r", "3", "INCR", "n"], b"", b"1\n2\n3\n"),
        (&[], session, b"OK\nQUEUED\nQUEUED\nOK\n2\n2\nERR unknown command 'NOSUCH', with args beginning with: \n\n"),
    ] {
        let printed = cli(options, input)?;
        ensure!(
            printed == expected,
            "redis-cli {options:?} printed {:?}, expected {:?}",
            String::from_utf8_lossy(&printed),
            String::from_utf8_lossy(expected)
        );
    }

    let read = cli(&["GET", "binary"], b"")?;
    ensure!(read == [&binary[..], b"\n"].concat(), "redis-cli read other bytes than it wrote");

    let piped = String::from_utf8_lossy(&cli(&["--pipe"], &pipe)?).into_owned();
    ensure!(piped.contains("errors: 0, replies: 1000"), "redis-cli --pipe printed {piped:?}");

    let scanned = cli(&["--scan", "--pattern", "piped:*"], b"")?;
    let lines = scanned.split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"piped:")).count();
    ensure!(lines == 1_000, "redis-cli --scan printed {lines} keys");

    let biggest = String::from_utf8_lossy(&cli(&["--bigkeys", "-i", "0"], b"")?).into_owned();
    ensure!(
        biggest.contains("Biggest string found '\"binary\"' has 256 bytes"),
        "redis-cli --bigkeys printed {biggest}"
    );
    Ok(())
}

/// Runs redis-benchmark on the supported commands. Its output is searched for errors, because it continues after them.
fn redis_benchmark(server: &Server, options: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new("redis-benchmark");
    command
        .args(["-h", "127.0.0.1", "-p", &server.port(), "-q", "-n", REQUESTS, "-t", "ping,set,get,incr,mset"])
        .args(options);
    let output = with_input(&mut command, b"")?;

    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let tests = printed.matches("requests per second").count();
    let is_clean = !["ERR", "rror", "WARNING"].iter().any(|word| printed.contains(word));
    ensure!(output.status.success() && is_clean && tests >= 6, "redis-benchmark {options:?} printed:\n{printed}");
    Ok(())
}

/// Runs a command with this input and captures its output.
fn with_input(command: &mut Command, input: &[u8]) -> anyhow::Result<Output> {
    let name = command.get_program().to_string_lossy().into_owned();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot run {name}"))?;

    let mut stdin = child.stdin.take().expect("stdin is piped");
    let input = input.to_vec();
    let writer = std::thread::spawn(move || stdin.write_all(&input));
    let output = child.wait_with_output()?;
    writer.join().expect("the thread only writes").with_context(|| format!("{name} does not read its input"))?;
    Ok(output)
}

/// Runs a command with inherited output, and fails if the command fails.
fn run_to_completion(command: &mut Command, name: &str) -> anyhow::Result<()> {
    let status = command.status().with_context(|| format!("cannot run {name}"))?;
    ensure!(status.success(), "{name} failed ({status})");
    Ok(())
}

/// A server on a free port that is killed on drop.
struct Server {
    child: Child,
    address: SocketAddr,
}

/// The server's JSON startup line.
#[derive(Deserialize)]
struct Startup {
    resp: Vec<SocketAddr>,
}

impl Server {
    fn start(bin_dir: &Path, work_dir: &Path) -> anyhow::Result<Server> {
        let mut command = Command::new(bin_dir.join("kvd"));
        command.args([
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--resp",
            "127.0.0.1:0",
            "--log-format",
            "json",
            "--data-dir",
        ]);
        command
            .arg(work_dir.join("data"))
            .args(["--log-level", "warn"])
            .env("KVD_CONFIG", "/dev/null")
            .stdout(Stdio::piped());
        let mut child = command.spawn().context("cannot start kvd")?;

        let mut line = String::new();
        let stdout = child.stdout.take().expect("stdout is piped");
        BufReader::new(stdout).read_line(&mut line)?;
        // Create the guard now, so that the child is killed if parsing fails.
        let mut server = Server { child, address: ([0, 0, 0, 0], 0).into() };
        let startup: Startup =
            serde_json::from_str(&line).with_context(|| format!("kvd printed an invalid startup line: {line:?}"))?;
        server.address = *startup.resp.first().with_context(|| format!("kvd reported no RESP address: {line:?}"))?;
        Ok(server)
    }

    fn port(&self) -> String {
        self.address.port().to_string()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The data is discarded, so a graceful shutdown is unnecessary.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
