#!/usr/bin/env python3
"""Compares kvd with the newest Valkey and Redis that are installed.

Every server runs on one core with its default settings, except that Valkey and Redis get an append-only file that is synced as
often as kvd's journal. The load comes from the other cores. Runs alternate between the servers. A result is the median of the
rounds, and a ratio is the median of kvd's result divided by that of each round's better peer.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

CONNECTIONS, KEYS, BITS, SUBSCRIBERS = 50, 200_000, 8_192, 100
KEY, VALUE = "key:__rand_int__", "v" * 64
LIMITER = """local count = redis.call('incr', KEYS[1])
if count == 1 then redis.call('expire', KEYS[1], ARGV[1]) end
return count <= tonumber(ARGV[2]) and 1 or 0"""
CORES = sorted(os.sched_getaffinity(0))
INSTALL = """Install the peers from conda-forge, or add the directories of other builds to PATH:
    micromamba create -p target/peers/valkey -c conda-forge valkey-server
    micromamba create -p target/peers/redis -c conda-forge redis-server"""


@dataclass(frozen=True)
class Program:
    name: str
    version: str
    path: Path


def output(*command: object) -> str:
    return subprocess.run([str(word) for word in command], capture_output=True, text=True, check=True).stdout.strip()


def newest(name: str, directories: Iterable[Path]) -> Program:
    """Finds the newest server of a product. Valkey also installs itself as redis-server, so the version text decides."""
    paths = [directory / f"{name.lower()}-server" for directory in directories]
    matches = [(re.match(rf"{name} server v=([\d.]+)", output(path, "--version")), path) for path in paths if path.is_file()]
    found = [Program(name, match[1], path) for match, path in matches if match]
    if not found:
        sys.exit(f"error: {name} is not installed. {INSTALL}")
    return max(found, key=lambda program: [int(part) for part in program.version.split(".")])


def processor() -> list[str]:
    """Returns the processor's model name, if the kernel reports one."""
    return re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[:1]


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        sys.exit(f"error: {what}: found {str(found)[:200]}, expected {str(expected)[:200]}")


def encode(*words: object) -> bytes:
    return (f"*{len(words)}\r\n" + "".join(f"${len(str(word))}\r\n{word}\r\n" for word in words)).encode()


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not is_done():
        if time.monotonic() > deadline:
            sys.exit(f"error: timed out waiting for {what}")
        time.sleep(0.02)


def thread_cpu_seconds(pid: int) -> float:
    """Returns the CPU time of all threads of a process (see clock_getcpuclockid(3))."""
    return time.clock_gettime(~pid << 3 | 2)


def children(pid: int) -> list[int]:
    """Returns the processes that the main thread has started and not yet reaped."""
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def ticks(pid: int) -> tuple[int, int]:
    """Returns the CPU time of a process and that of its reaped children, in clock ticks."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user, system, children_user, children_system = map(int, fields[11:15])
    return user + system, children_user + children_system


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of all threads of a process, and of its running and exited children."""
    while True:
        running = children(pid)
        # If the process reaps a child in the meantime, the child's time moves, so the reading is repeated.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            child_ticks = ticks(pid)[1] + sum(sum(ticks(child)) for child in running)
            if children(pid) == running:
                return thread_cpu_seconds(pid) + child_ticks / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def suspended(pids: Iterable[int]) -> Iterator[None]:
    """Stops servers and their children for a while. Even an idle server takes CPU time and cache from the one being measured."""

    def send(pid: int, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)

    with contextlib.ExitStack() as stack:
        for pid in pids:
            for process in [pid, *children(pid)]:
                stack.callback(send, process, signal.SIGCONT)
                send(process, signal.SIGSTOP)
        yield


def check_commits(commits: int, commits_min: int) -> None:
    """Fails unless kvd has made enough commits. A write that changes nothing makes none, and is cheap for every server."""
    if commits < commits_min:
        sys.exit(f"error: expected at least {commits_min} commits, found {commits}: the writes must change their keys")


class Server:
    """A server with a new data directory in `parent`. Closing `stack` stops it. `tools` is the directory of client programs."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        program: Program,
        tools: Path,
        *,
        syncs_always: bool = False,
        settings: Iterable[str] = (),
        cores: Iterable[int] = CORES[:1],
        parent: Path | None = None,
        threads: int | None = None,
    ) -> None:
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=parent)))
        self.stack = stack
        self.program = program
        self.tools = tools
        with socket.create_server(("127.0.0.1", 0)) as free, socket.create_server(("127.0.0.1", 0)) as other:
            self.port: int = free.getsockname()[1]
            self.http_port: int = other.getsockname()[1]

        arguments = self.arguments(syncs_always, settings, threads)
        self.command = ["taskset", "--cpu-list", ",".join(map(str, cores)), str(program.path), *arguments]
        self.start()

    def arguments(self, syncs_always: bool, settings: Iterable[str], threads: int | None) -> list[str]:
        if self.program.name == "kvd":
            arguments = ["serve", "--listen", f"127.0.0.1:{self.http_port}", "--resp", f"127.0.0.1:{self.port}"]
            arguments += ["--data-dir", str(self.directory), *(f"--set={setting}" for setting in settings)]
            arguments += ["--fsync", "always"] if syncs_always else []
            arguments += ["--workers", str(threads)] if threads else []
        else:
            arguments = ["--bind", "127.0.0.1", "--port", str(self.port), "--dir", str(self.directory), "--appendonly", "yes"]
            arguments += ["--appendfsync", "always" if syncs_always else "everysec"]
            arguments += ["--io-threads", str(threads)] if threads else []
        return arguments

    def start(self) -> None:
        """Starts the process, and waits until it has loaded the data directory."""
        log = self.directory / "output"
        environment = {"PATH": os.environ["PATH"], "KVD_CONFIG": "/dev/null"}
        with log.open("w") as file:
            self.process = self.stack.enter_context(subprocess.Popen(self.command, stdout=file, stderr=file, env=environment))
        self.stack.callback(self.process.kill)

        # The interval is short because it limits the precision of restart times.
        while not self.is_ready(log.read_text()):
            if self.process.poll() is not None:
                sys.exit(f"error: {self.program.name} did not start: {log.read_text()}")
            time.sleep(0.002)

    def is_ready(self, log: str) -> bool:
        return bool(re.search("Ready to accept|is ready:", log))

    def alone(self, servers: Iterable["Server"]) -> contextlib.AbstractContextManager[None]:
        """Suspends the other servers."""
        return suspended(server.process.pid for server in servers if server is not self)

    def ask(self, *words: object) -> str:
        return output(self.tools / "valkey-cli", "-e", "-p", self.port, *words)

    def fill(self, keys: range) -> None:
        """Sets 16-byte keys to 64-byte values. The names are those that valkey-benchmark generates."""
        template = encode("SET", KEY, VALUE).replace(b"__rand_int__", b"%012d")
        command = [str(self.tools / "valkey-cli"), "-p", str(self.port), "--pipe"]
        subprocess.run(command, input=b"".join(template % key for key in keys), capture_output=True, check=True)
        expect("keys", self.ask("DBSIZE"), str(keys.stop))
        self.wait_for_background_work()

    def wait_for_background_work(self) -> None:
        while re.search("(rdb_bgsave_in_progress|aof_rewrite_(in_progress|scheduled)):1", self.ask("INFO", "persistence")):
            time.sleep(0.1)

    def thread_cpu_seconds(self) -> float:
        return thread_cpu_seconds(self.process.pid)

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.process.pid)

    def revision(self) -> int:
        """Returns the number of kvd's commits."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.http_port}/v1/stats", timeout=60) as response:
            return int(json.load(response)["revision"])

    @contextlib.contextmanager
    def committing(self, commits_min: int) -> Iterator[None]:
        """Fails unless kvd makes this many commits."""
        before = self.revision() if self.program.name == "kvd" else None
        yield
        if before is not None:
            check_commits(self.revision() - before, commits_min)

    def resident_bytes(self) -> int:
        return int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def cpu_us(self, requests: int, load: Callable[[], object]) -> float:
        """Returns the CPU time per request, including that of any snapshot or log rewrite that the load starts."""
        before = self.cpu_seconds()
        load()
        self.wait_for_background_work()
        return (self.cpu_seconds() - before) * 1e6 / requests

    def benchmark(self, requests: int, depth: int, *words: object, connections: int = CONNECTIONS, keys: int = KEYS) -> None:
        """Runs valkey-benchmark, which fails on the first error reply."""
        options = ["-q", "-p", self.port, "-c", connections, "-n", requests, "-P", depth, "-r", keys]
        output(self.tools / "valkey-benchmark", *options, *words)


# A workload gets a new server and returns one result for each of its rows.
Workload = Callable[[Server], list[float]]


def command(requests: int, depth: int, *words: object) -> Workload:
    """Sends one command for random keys among 200,000. The keys exist already, unless the command counts."""

    def run(server: Server) -> list[float]:
        if words[0] in ("GET", "SET"):
            server.fill(range(KEYS))
        with server.committing(0 if words[0] == "GET" else requests):
            result = server.cpu_us(requests, lambda: server.benchmark(requests, depth, *words))
        if words[0] == "GET":
            expect("misses", re.findall(r"keyspace_misses:(\d+)", server.ask("INFO", "stats")), ["0"])
        return [result]

    return run


def setbit(server: Server) -> list[float]:
    """Sets and clears a bit in turn, because the peers log only changes."""
    requests = 160_000
    server.ask("SETBIT", "bits", BITS - 1, 0)
    words = ["SETBIT", "bits", 0, 1, ";", "SETBIT", "bits", 0, 0]
    with server.committing(requests // 2):
        return [server.cpu_us(requests, lambda: server.benchmark(requests, 16, *words))]


def publish(server: Server) -> list[float]:
    """Publishes to subscribers that are instances of valkey-cli. The time ends when all of them have every message."""
    requests = 6_400
    subscribe = [str(server.tools / "valkey-cli"), "-p", str(server.port), "SUBSCRIBE", "news"]
    # valkey-cli prints the confirmation and each message as three lines.
    expected_bytes = len("subscribe\nnews\n1\n") + requests * len(f"message\nnews\n{VALUE}\n")
    with contextlib.ExitStack() as stack:
        outputs = [stack.enter_context(tempfile.TemporaryFile()) for _ in range(SUBSCRIBERS)]
        for file in outputs:
            stack.callback(stack.enter_context(subprocess.Popen(subscribe, stdout=file)).kill)
        wait_until("the subscriptions", lambda: server.ask("PUBSUB", "NUMSUB", "news").split() == ["news", str(SUBSCRIBERS)])

        def load() -> None:
            server.benchmark(requests, 16, "PUBLISH", "news", VALUE, connections=1)
            wait_until("the messages", lambda: all(os.fstat(file.fileno()).st_size == expected_bytes for file in outputs))

        return [server.cpu_us(requests, load)]


def durable(server: Server) -> list[float]:
    """Returns the elapsed time per write, because waiting for the disk takes no CPU time."""
    requests = 50_000
    with server.committing(requests):
        begun = time.monotonic()
        server.benchmark(requests, 1, "SET", KEY, VALUE, connections=64)
        return [(time.monotonic() - begun) * 1e6 / requests]


def memory(server: Server) -> list[float]:
    """Returns all resident memory per key at 2 million keys, and the growth per key up to 4 million."""
    step, sizes = 2_000_000, []
    for first in (0, step):
        server.fill(range(first, first + step))
        # Give the server time to return its buffers.
        time.sleep(5)
        server.wait_for_background_work()
        sizes.append(server.resident_bytes())
    return [sizes[0] / step, (sizes[1] - sizes[0]) / step]


# The name, workload, unit and row titles of each case. Each request count takes about a second.
CASES: list[tuple[str, Workload, str, list[str]]] = [
    ("get", command(100_000, 1, "GET", KEY), "us", ["GET"]),
    ("get-16", command(1_000_000, 16, "GET", KEY), "us", ["GET, 16 pipelined"]),
    ("set", command(100_000, 1, "SET", KEY, VALUE), "us", ["SET"]),
    ("set-16", command(600_000, 16, "SET", KEY, VALUE), "us", ["SET, 16 pipelined"]),
    ("set-ex", command(600_000, 16, "SET", KEY, VALUE, "EX", 3600), "us", ["SET with EX, 16 pipelined"]),
    ("incr", command(600_000, 16, "INCR", KEY), "us", ["INCR, 16 pipelined"]),
    ("eval", command(200_000, 16, "EVAL", LIMITER, 1, KEY, 3600, 100), "us", ["EVAL of a rate limiter, 16 pipelined"]),
    ("setbit", setbit, "us", ["SETBIT in 1 KiB, 16 pipelined"]),
    ("publish", publish, "us", ["PUBLISH to 100 subscribers, 16 pipelined"]),
    ("durable", durable, "us", ["Elapsed time per SET with an fsync before each reply, 64 clients"]),
    ("memory", memory, "B", ["Resident memory per key, 2 million keys", "Resident memory for each further key, up to 4 million"]),
]


def measure(programs: list[Program], tools: Path, workload: Workload, rounds: int) -> dict[str, list[list[float]]]:
    """Returns each program's results by round."""
    results: dict[str, list[list[float]]] = {program.name: [] for program in programs}
    for turn in range(rounds):
        first = turn % len(programs)
        for program in programs[first:] + programs[:first]:
            with contextlib.ExitStack() as stack:
                results[program.name].append(workload(Server(stack, program, tools, syncs_always=workload is durable)))
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog=INSTALL, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd")
    parser.add_argument("--peers", type=Path, default="target/peers", help="a directory whose */bin is searched, like PATH")
    parser.add_argument("--rounds", type=int, default=7, help="at most three of them measure memory")
    parser.add_argument("--only", nargs="+", choices=[case[0] for case in CASES], help="the cases to run")
    parser.add_argument("--output", type=Path, help="a file for the results of every round, as JSON")
    options = parser.parse_args()
    if len(CORES) < 2:
        sys.exit("error: the benchmark needs two cores, one for the server and one for the load")
    directories = [*options.peers.glob("*/bin"), *map(Path, os.get_exec_path())]
    kvd, valkey = (options.bin_dir / "kvd").resolve(), newest("Valkey", directories)
    programs = [Program("kvd", output(kvd, "--version").split()[-1], kvd), valkey, newest("Redis", directories)]
    os.sched_setaffinity(0, CORES[1:])

    print("| Work |" + "".join(f" {program.name} {program.version} |" for program in programs) + " kvd / better peer |")
    print("|---|" + "--:|" * (len(programs) + 1))
    rows = {}
    for name, workload, unit, titles in CASES:
        if options.only and name not in options.only:
            continue
        results = measure(programs, valkey.path.parent, workload, min(options.rounds, 3) if unit == "B" else options.rounds)
        for index, title in enumerate(titles):
            row = rows[title] = {program: [round(run[index], 3) for run in runs] for program, runs in results.items()}
            ratio = statistics.median(ours / min(theirs) for ours, *theirs in zip(*row.values(), strict=True))
            cells = "".join(f" {statistics.median(runs):#.3g}".rstrip(".") + f" {unit} |" for runs in row.values())
            print(f"| {title} |{cells} {ratio:.2f} |", flush=True)
    if options.output:
        summary = {"versions": {program.name: program.version for program in programs}, "processor": processor(), "rows": rows}
        options.output.write_text(json.dumps(summary, indent=1) + "\n")


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
