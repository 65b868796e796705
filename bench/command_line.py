"""Times kvcli's get, set, import and export as whole processes, beside valkey-cli and an earlier release.

Each client talks to its own server, and all share the cores. valkey-cli imports commands with `--pipe`, and exports a snapshot
with `--rdb`. Each measurement has a new server, and checks the result of its last command.
"""

import argparse
import os
import random
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import driver
from driver import CORES, Program, expect_equal
from workloads.store import NUMBERED_KEY, NUMBERED_VALUE, Store, encode_sets

from harness.checks import expect
from harness.commands import ENVIRONMENT, TARGET_DIR
from harness.process import temporary_lab
from harness.server import Settings

KEY = "key"
# A short command is repeated until it has run for this long, and its median counts.
REPEAT_S = 0.2


@dataclass(frozen=True)
class Client:
    """The command line client of one server."""

    store: Store

    @property
    def output_file(self) -> Path:
        return self.store.lab.directory / "output"

    def input_file(self, contents: bytes) -> Path:
        path = self.store.lab.directory / "input"
        path.write_bytes(contents)
        return path

    def median_ms(self, arguments: Sequence[object], stdin: Path = Path(os.devnull)) -> float:
        if self.store.peer:
            client = [self.store.program.path.with_name("valkey-cli"), "-p", self.store.resp_port]
        else:
            client = [self.store.lab.kvcli, "--url", self.store.url]
        command = [str(word) for word in [*client, *arguments]]

        times_s: list[float] = []
        while sum(times_s) < REPEAT_S:
            times_s.append(self._run_s(command, stdin))
        return statistics.median(times_s) * 1e3

    def _run_s(self, command: list[str], stdin: Path) -> float:
        """Times a command with posix_spawn, because the overhead of `subprocess` is significant in a run of 2 ms."""
        errors_file = self.store.lab.directory / "errors"
        self.output_file.unlink(missing_ok=True)
        files = [
            (os.POSIX_SPAWN_OPEN, 0, stdin, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, self.output_file, os.O_WRONLY | os.O_CREAT, 0o600),
            (os.POSIX_SPAWN_OPEN, 2, errors_file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
        ]

        start = time.perf_counter()
        _, status = os.waitpid(os.posix_spawn(command[0], command, ENVIRONMENT, file_actions=files), 0)
        seconds = time.perf_counter() - start

        expect(status == 0, f"`{' '.join(command)}` has failed: {errors_file.read_text()[-500:]}")
        return seconds


def random_text(size: int) -> bytes:
    return random.Random(size).randbytes(size // 2).hex().encode()


def get_ms(client: Client, size: int) -> float:
    value = random_text(size)
    client.store.call("SET", KEY, value)

    result = client.median_ms(["get", KEY])
    expect_equal("the printed value", client.output_file.read_bytes().removesuffix(b"\n"), value)
    return result


def set_ms(client: Client, size: int) -> float:
    value = random_text(size)
    arguments = ["-x", "set", KEY] if client.store.peer else ["set", KEY, "-"]

    result = client.median_ms(arguments, client.input_file(value))
    expect_equal("the stored value", client.store.call("GET", KEY), value)
    return result


def import_ms(client: Client, keys: int) -> float:
    if client.store.peer:
        result = client.median_ms(["--pipe"], client.input_file(encode_sets(range(keys))))
    else:
        lines = "".join(f"{NUMBERED_KEY % key}\t{NUMBERED_VALUE % key}\n" for key in range(keys))
        result = client.median_ms(["import", client.input_file(lines.encode())])

    expect_equal("the imported keys", client.store.call("DBSIZE"), keys)
    return result


def export_ms(client: Client, keys: int) -> float:
    client.store.fill(range(keys))

    result = client.median_ms(["--rdb", "-"] if client.store.peer else ["export"])
    expect_equal("the exported keys", client.output_file.read_bytes().count(b"key:"), keys)
    return result


CASES: dict[str, tuple[Callable[[Client, int], float], int]] = {
    "`get` of 64 bytes": (get_ms, 64),
    "`get` of 10 MB": (get_ms, 10_000_000),
    "`set` of 64 bytes": (set_ms, 64),
    "`set` of 10 MB": (set_ms, 10_000_000),
    "`import` of 100 keys": (import_ms, 100),
    "`import` of 300,000 keys": (import_ms, 300_000),
    "`export` of 100 keys": (export_ms, 100),
    "`export` of 300,000 keys": (export_ms, 300_000),
}


def measure(build: Program, title: str, options: argparse.Namespace) -> float:
    work, size = CASES[title]
    bin_dir = build.path.parent if build.is_kvd else options.bin_dir
    # By default, Valkey waits for 5 s before it sends a snapshot.
    settings: Settings | None = None if build.is_kvd else {"repl-diskless-sync-delay": 0}

    with temporary_lab(bin_dir, options.work) as lab:
        return work(Client(Store(lab, build, settings, cores=CORES)), size)


def main() -> None:
    parser = driver.new_parser(__doc__, rounds=5, has_peers=True)
    add = parser.add_argument
    add("--baseline", type=driver.absolute_path, help="Set the directory of an earlier kvd and kvcli to compare with")
    add("--work", type=driver.absolute_path, default=TARGET_DIR, help="Set a directory on a disk for the servers' data")
    options = parser.parse_args()

    others = [driver.find_peer("Valkey", options.peers)]
    if options.baseline:
        others.append(driver.find_kvd(options.baseline, "baseline"))
    kvd = driver.find_kvd(options.bin_dir)
    programs = [kvd, *others]

    driver.print_header("Run time", *(build.name for build in programs), *(f"kvd / {build.name}" for build in others))
    for title in CASES:
        results = driver.alternate(options.rounds, programs, partial(measure, title=title, options=options))
        times = [driver.median_cell(results[build], "ms") for build in programs]
        driver.print_row(title, *times, *(driver.ratio(results[kvd], results[build]) for build in others))
    driver.print_setup(programs, options.rounds)


if __name__ == "__main__":
    driver.run(main)
