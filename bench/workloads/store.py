"""A standalone kvd, Valkey or Redis, with the settings and the means to measure that all comparisons share."""

import contextlib
import itertools
import re
import secrets
import subprocess
from collections.abc import Callable, Iterable, Iterator, Sequence

from driver import CORES, Program, alternate, expect_equal

from harness import usage
from harness.checks import expect, wait_until
from harness.commands import output
from harness.process import Lab
from harness.programs import program
from harness.resp import Argument
from harness.server import Server, Settings

CONNECTIONS = 50
# valkey-benchmark replaces __rand_int__ with a 12-digit number, so keys have 16 bytes.
KEY = "key:__rand_int__"
VALUE = "v" * 64
# `kvd-bench load` reads the same keys, and expects each value to begin with the number of its key.
NUMBERED_KEY = "key:%012d"
NUMBERED_VALUE = "%010d" + "v" * 54

# These intervals are short, because they limit the precision of restart times and of other elapsed times.
START_INTERVAL_S = 0.002
POLL_INTERVAL_S = 0.02

KVD_WITHOUT_SNAPSHOTS: Settings = {"storage.snapshot_journal_bytes": "64GiB"}
PEER_WITHOUT_SNAPSHOTS: Settings = {"save": "", "auto-aof-rewrite-percentage": 0}

SERIAL = itertools.count(1)


class Store(Server):
    """A running server with an empty data directory. Valkey and Redis sync an append-only file as often as kvd its journal.

    With `is_secure`, kvd requires a token, and also serves the Redis protocol with TLS on `tls_port`.
    """

    def __init__(
        self,
        lab: Lab,
        build: Program,
        settings: Settings | None = None,
        *,
        cores: Sequence[int] = CORES[:1],
        threads: int = 0,
        syncs_always: bool = False,
        takes_snapshots: bool = True,
        is_secure: bool = False,
    ) -> None:
        self.program = build
        self.seeds = itertools.count(1)
        is_kvd = build.is_kvd
        token = secrets.token_hex() if is_secure else ""
        name = f"{build.name.replace(' ', '-')}-{next(SERIAL)}"
        super().__init__(lab, name, peer=None if is_kvd else build.path, token=token, cpus=cores)

        if not is_kvd:
            self.configure({"appendonly": "yes", "appendfsync": "everysec"})
        if syncs_always:
            self.configure({"storage.fsync" if is_kvd else "appendfsync": "always"})
        if threads:
            self.configure({"server.workers" if is_kvd else "io-threads": threads})
        if not takes_snapshots:
            self.configure(KVD_WITHOUT_SNAPSHOTS if is_kvd else PEER_WITHOUT_SNAPSHOTS)
        if is_secure:
            self._listen_with_tls()
        self.configure(settings or {})

        self.start_and_wait(START_INTERVAL_S)

    def _listen_with_tls(self) -> None:
        self.tls_port = self.lab.reserve_port()
        self.certificates = self.lab.directory / f"{self.name}-tls"
        output(self.lab.kvd, "cert", "new", self.certificates, "--host", self.host.address)

        self.configure({"resp.listen": [self.resp_address, f"tls:{self.host.address}:{self.tls_port}"]})
        self.configure({"tls.cert": str(self.certificates / "server.pem"), "tls.key": str(self.certificates / "server.key")})

    def alone(self, servers: Iterable[Server]) -> contextlib.AbstractContextManager[None]:
        """Suspends the other servers."""
        return usage.suspended(server.pid for server in servers if server is not self)

    def info(self, section: str) -> dict[str, int]:
        """Returns the integer fields of a section of INFO."""
        fields = re.findall(r"(\w+):(\d+)\r", self.call("INFO", section).decode())
        return {name: int(value) for name, value in fields}

    def fill(self, keys: range) -> None:
        """Adds 16-byte keys with 64-byte values, and waits for any snapshot or log rewrite that the writes start."""
        pipe(self, [encode_sets(keys)])
        expect_equal("keys", self.call("DBSIZE"), keys.stop)
        self.wait_for_background_work()

    def has_background_work(self) -> bool:
        """Returns whether a snapshot or a rewrite of the append-only file is in progress or about to start."""
        state = self.info("persistence")
        return any(state.get(name) for name in ("rdb_bgsave_in_progress", "aof_rewrite_in_progress", "aof_rewrite_scheduled"))

    def wait_for_background_work(self) -> None:
        wait_until(f"the snapshot or log rewrite of {self.name}", lambda: not self.has_background_work())

    def cpu_seconds(self) -> float:
        return usage.cpu_seconds(self.pid)

    def cpu_us(self, requests: int, load: Callable[[], object]) -> float:
        """Returns the CPU time per request, including that of any snapshot or log rewrite that the load starts."""
        before = self.cpu_seconds()
        load()
        self.wait_for_background_work()
        return (self.cpu_seconds() - before) * 1e6 / requests

    def revision(self) -> int:
        """Returns the number of kvd's commits."""
        return int(self.get_json("/v1/stats")["revision"])

    @contextlib.contextmanager
    def committing(self, commits_min: int) -> Iterator[None]:
        """Fails unless kvd makes this many commits."""
        before = None if self.peer else self.revision()
        yield
        if before is not None:
            check_commits(self.revision() - before, commits_min)

    def benchmark(self, requests: int, depth: int, *words: Argument, connections: int = CONNECTIONS, keys: int = 200_000) -> None:
        """Sends a command for random keys, in pipelines of `depth`."""
        # The default seed is the time XOR the process ID, which can repeat. The writes of such a run would change nothing.
        seed = next(self.seeds)
        valkey_benchmark(self, "-q", "--seed", seed, "-c", connections, "-n", requests, "-P", depth, "-r", keys, *words)


def alternate_alone(
    rounds: int, stores: Sequence[Store], measure: Callable[[Store], float], bystanders: Sequence[Store] = ()
) -> list[list[float]]:
    """Returns each store's results by round. During a measurement, the other stores and the bystanders are suspended."""

    def measure_alone(store: Store) -> float:
        with store.alone([*stores, *bystanders]):
            return measure(store)

    return list(alternate(rounds, stores, measure_alone).values())


def encode_sets(keys: range) -> bytes:
    template = f"*3\r\n$3\r\nSET\r\n$16\r\n{NUMBERED_KEY}\r\n$64\r\n{NUMBERED_VALUE}\r\n"
    return "".join(template % (key, key) for key in keys).encode()


def check_commits(commits: int, commits_min: int) -> None:
    """Fails unless kvd has made enough commits. A write that changes nothing makes none, and is cheap for every server."""
    expect(commits >= commits_min, f"expected at least {commits_min} commits, found {commits}: the writes must change their keys")


def valkey_benchmark(server: Server, *arguments: object) -> str:
    """Runs valkey-benchmark, which fails on the first error reply, and returns its output."""
    return output(program("valkey-benchmark"), "-p", server.resp_port, *arguments, timeout_s=None)


def pipe(server: Server, chunks: Iterable[bytes]) -> None:
    """Sends encoded commands through valkey-cli, and fails if any reply is an error."""
    command = [str(program("valkey-cli")), "-p", str(server.resp_port), "--pipe"]
    if server.token:
        command += ["--no-auth-warning", "-a", server.token]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as client:
        assert client.stdin is not None
        client.stdin.writelines(chunks)
    expect_equal("the exit status of valkey-cli --pipe", client.returncode, 0)
