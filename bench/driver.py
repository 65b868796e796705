"""What all benchmarks share: options, errors, the programs to compare, alternating rounds, ratios, tables and JSON.

A side is one of the things that a benchmark compares. A round measures every side once.
"""

import argparse
import contextlib
import json
import os
import re
import resource
import statistics
import subprocess
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import TypeVar

from harness.checks import Failure, expect
from harness.commands import TARGET_DIR, output
from harness.programs import program

Side = TypeVar("Side")
Result = TypeVar("Result")

# The cores that the benchmark may use, before it pins itself.
CORES = sorted(os.sched_getaffinity(0))

# The name of each peer's default build in the harness's table of programs.
PINNED_PEERS = {"Valkey": "valkey-server", "Redis": "redis-8.8"}


@dataclass(frozen=True)
class Program:
    name: str
    version: str
    path: Path

    def __str__(self) -> str:
        return f"{self.name} {self.version}"


@dataclass(frozen=True)
class Ratio:
    """One side's result divided by another's. It prints as its median, or as a tie with its range."""

    rounds: Sequence[float]

    @property
    def median(self) -> float:
        """The median of the rounds' ratios, which can differ from the ratio of the sides' medians."""
        return statistics.median(self.rounds)

    @property
    def is_tie(self) -> bool:
        """Whether the rounds disagree about the winner. A draw in a round counts as disagreement."""
        return min(self.rounds) <= 1 <= max(self.rounds)

    def with_range(self) -> str:
        result = "tie" if self.is_tie else self._format(self.median)
        return f"{result} ({self._format(min(self.rounds))} to {self._format(max(self.rounds))})"

    def __str__(self) -> str:
        if not self.rounds:
            return ""
        return self.with_range() if self.is_tie else self._format(self.median)

    @staticmethod
    def _format(number: float) -> str:
        return f"{number:,.0f}" if number >= 100 else f"{number:.2f}"


def run(main: Callable[[], None]) -> None:
    """Runs a benchmark, and reports a failure of a server, a client or a check without a traceback."""
    try:
        main()
    except (Failure, OSError, HTTPException, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")


def expect_equal(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Failure(f"{what}: expected {str(expected)[:200]}, found {str(found)[:200]}")


def new_parser(
    description: str | None, *, rounds: int = 0, parts: Collection[str] = (), has_peers: bool = False, has_output: bool = False
) -> argparse.ArgumentParser:
    """Returns a parser with --bin-dir, and with the other common options that the benchmark supports.

    `rounds` is the default of --rounds. `parts` are the choices of --only, which selects all of them by default.
    """
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument

    add("--bin-dir", type=absolute_path, default=TARGET_DIR / "release", help="Set the directory of kvd and kvcli")
    if has_peers:
        add("--peers", type=absolute_path, help="Add the builds in PEERS/*/bin; the newest Valkey and Redis are used")
    if rounds:
        add("--rounds", type=positive_integer, default=rounds, help=f"Set the number of rounds (default: {rounds})")
    if parts:
        add("--only", nargs="+", choices=list(parts), default=list(parts), help="Select the parts to run")
    if has_output:
        add("--output", type=Path, help="Write the results of every round to this file, as JSON")
    return parser


def add_kvd_bench_option(parser: argparse.ArgumentParser) -> None:
    default = TARGET_DIR / "release/kvd-bench"
    parser.add_argument("--kvd-bench", type=absolute_path, default=default, help="Set the path of the load generator")


def absolute_path(text: str) -> Path:
    return Path(text).resolve()


def positive_integer(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"expected a positive integer, found {text}")
    return int(text)


def identify(name: str, path: Path) -> Program:
    """Returns a program whose `--version` ends with its version."""
    expect(path.exists(), f"{path} is missing: build it, or set BIN_DIR to the directory that has it")
    return Program(name, output(path, "--version").split()[-1], path)


def find_kvd(bin_dir: Path) -> Program:
    return identify("kvd", bin_dir / "kvd")


def find_peer(name: str, other_builds: Path | None = None) -> Program:
    """Returns the newest build of "Valkey" or "Redis", among the pinned one and those in `other_builds`/*/bin."""
    paths = [program(PINNED_PEERS[name])]
    if other_builds:
        expect(other_builds.is_dir(), f"expected the peers' builds in {other_builds}, found no such directory")
        paths += other_builds.glob(f"*/bin/{name.lower()}-server")

    builds = []
    for path in paths:
        # Valkey also installs itself as redis-server, so the version text decides.
        if match := re.match(rf"{name} server v=([\d.]+)", output(path, "--version")):
            builds.append(Program(name, match[1], path))
    return max(builds, key=lambda build: [int(number) for number in build.version.split(".")])


def find_peers(other_builds: Path | None = None) -> list[Program]:
    return [find_peer(name, other_builds) for name in PINNED_PEERS]


def versions(programs: Iterable[Program]) -> dict[str, str]:
    return {each.name: each.version for each in programs}


def processor() -> list[str]:
    """Returns the processor's model name, if the kernel reports one."""
    return re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[:1]


def expect_two_cores() -> None:
    expect(len(CORES) >= 2, "the benchmark needs two cores, one for the server and one for the load")


@contextlib.contextmanager
def pinned(cores: Iterable[int]) -> Iterator[None]:
    """Pins this process, and the processes that it starts in the meantime."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def raise_file_limit() -> int:
    """Raises the limit on open files as far as possible, and returns it. Processes that start later inherit it."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    return files_max


def rotations(rounds: int, sides: Sequence[Side]) -> Iterator[list[Side]]:
    """Yields the order of the sides in each round. The order rotates, so that no side is always first."""
    for number in range(rounds):
        first = number % len(sides)
        yield [*sides[first:], *sides[:first]]


def turns(rounds: int, sides: Sequence[Side]) -> Iterator[Side]:
    """Yields each side once per round."""
    for order in rotations(rounds, sides):
        yield from order


def alternate(rounds: int, sides: Sequence[Side], measure: Callable[[Side], Result]) -> dict[Side, list[Result]]:
    """Measures each side once per round. Returns each side's results by round, in the order of `sides`."""
    results: dict[Side, list[Result]] = {side: [] for side in sides}
    for side in turns(rounds, sides):
        results[side].append(measure(side))
    return results


def best_by_round(sides: Iterable[Sequence[float]], better: Callable[[Sequence[float]], float] = min) -> list[float]:
    return [better(results) for results in zip(*sides, strict=True)]


def ratio(ours: Sequence[float], *others: Sequence[float], better: Callable[[Sequence[float]], float] = min) -> Ratio:
    """Divides each round's result by the best result of the other sides in that round, unless that result is zero."""
    if not ours or not others:
        return Ratio([])
    return Ratio([result / best for result, best in zip(ours, best_by_round(others, better), strict=True) if best])


def median_cell(results: Iterable[float], unit: str) -> str:
    """Formats a median with three significant digits, or as an integer if it has more."""
    median = statistics.median(results)
    number = f"{median:,.0f}" if median >= 100 else f"{median:#.3g}".rstrip(".")
    return f"{number} {unit}"


def comparison_cells(sides: Collection[Sequence[float]], unit: str) -> list[str]:
    """Returns the median of each side, and then the ratio of the first side to the best other side."""
    return [*(median_cell(results, unit) for results in sides), str(ratio(*sides))]


def table(header: Sequence[object], rows: Iterable[Sequence[object]] = (), text_columns: int = 1) -> str:
    """Returns a Markdown table. The columns after the first `text_columns` have numbers, and are aligned right."""
    alignments = "---|" * text_columns + "--:|" * (len(header) - text_columns)
    return "".join([table_row(header), f"|{alignments}\n", *map(table_row, rows)])


def table_row(cells: Sequence[object]) -> str:
    return f"| {' | '.join(map(str, cells))} |\n"


def print_header(*titles: object, text_columns: int = 1) -> None:
    """Starts a table whose rows are printed as soon as they are measured."""
    print(table(titles, text_columns=text_columns), end="", flush=True)


def print_row(*cells: object) -> None:
    print(table_row(cells), end="", flush=True)


def write_json(path: Path | None, results: Mapping[str, object], indent: int | None = 1) -> None:
    """Writes the results and the processor's name, if --output has named a file."""
    if path:
        path.write_text(json.dumps({"processor": processor(), **results}, indent=indent) + "\n")
