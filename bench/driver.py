"""What all benchmarks share: options, errors, the programs to compare, alternating rounds, ratios, tables and raw data.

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
from typing import Any, TypedDict, TypeVar

from harness.checks import Failure, expect
from harness.commands import ROOT, TARGET_DIR, output
from harness.programs import program

Side = TypeVar("Side")
Result = TypeVar("Result")

# The results of each side by round. The name of a side begins with `kvd`, unless the side is an alternative to kvd.
Sides = Mapping[str, Sequence[float]]

RESULTS_DIR = ROOT / "bench/results"

# The cores that the benchmark may use, before it pins itself.
CORES = sorted(os.sched_getaffinity(0))

# The name of each peer's default build in the harness's table of programs.
PINNED_PEERS = {"Valkey": "valkey-server", "Redis": "redis-8.8"}


@dataclass(frozen=True)
class Program:
    name: str
    version: str
    path: Path

    @property
    def is_kvd(self) -> bool:
        return self.path.name == "kvd"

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

    def with_range(self, *, names_ties: bool = True) -> str:
        if not self.rounds:
            return ""
        result = "tie" if names_ties and self.is_tie else self._format(self.median)
        return f"{result} ({self._format(min(self.rounds))} to {self._format(max(self.rounds))})"

    def __str__(self) -> str:
        if not self.rounds:
            return ""
        return self.with_range() if self.is_tie else self._format(self.median)

    @staticmethod
    def _format(number: float) -> str:
        return f"{number:,.0f}" if number >= 100 else f"{number:.2f}"


class Part(TypedDict):
    """The raw data of one part of a benchmark. A file in bench/results maps names to such parts."""

    machine: str
    rounds: int
    # The version of each program.
    versions: dict[str, str]
    rows: dict[str, Any]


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
        add("--output", type=Path, help="Update the raw data in this JSON file")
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


def find_kvd(bin_dir: Path, name: str = "kvd") -> Program:
    return identify(name, bin_dir / "kvd")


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


def machine() -> str:
    """Returns the number of cores and the processor's model, which some kernels do not report."""
    fields = dict(re.findall(r"^(model name|cpu family)\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE))
    model = fields.get("model name", os.uname().machine)

    # A virtual machine can have the same name for several generations of a processor.
    if "cpu family" in fields and not re.search(r"\d", model):
        model += f" (family {fields['cpu family']})"
    return f"{len(CORES)} cores of {model}"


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


def ratio(ours: Sequence[float], *others: Sequence[float], better: Callable[[Sequence[float]], float] = min) -> Ratio:
    """Divides each round's result by the best result of the other sides in that round, unless that result is zero."""
    if not ours or not others:
        return Ratio([])

    best_results = [better(results) for results in zip(*others, strict=True)]
    return Ratio([result / best for result, best in zip(ours, best_results, strict=True) if best])


def alternatives(sides: Sides) -> list[Sequence[float]]:
    return [results for name, results in sides.items() if not name.startswith("kvd")]


def peer_ratio(sides: Sides, side: str = "kvd", better: Callable[[Sequence[float]], float] = min) -> Ratio:
    """Compares a side with the best alternative to kvd in each round."""
    return ratio(sides[side], *alternatives(sides), better=better)


def median_cell(results: Sequence[float], unit: str = "") -> str:
    """Formats a median with three significant digits, or as an integer if it has more. No results give an empty cell."""
    if not results:
        return ""

    median = statistics.median(results)
    number = f"{median:,.0f}" if median >= 100 or median == 0 else f"{median:#.3g}".rstrip(".")
    return f"{number} {unit}".rstrip()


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


def new_part(programs: Iterable[Program], rounds: int, rows: dict[str, Any]) -> Part:
    return Part(machine=machine(), rounds=rounds, versions={build.name: build.version for build in programs}, rows=rows)


def setup_line(part: Part) -> str:
    programs = [f"{name} {version}" for name, version in part["versions"].items()]
    return f"Setup: {', '.join(programs)}; {part['machine']}; rounds: {part['rounds']}.\n"


def print_setup(programs: Iterable[Program], rounds: int) -> None:
    """Names the programs and the machine in the output of a benchmark that keeps no raw data."""
    print(f"\n{setup_line(new_part(programs, rounds, {}))}", flush=True)


def read_parts(path: Path) -> dict[str, Part]:
    parts: dict[str, Part] = json.loads(path.read_text())
    return parts


def published(benchmark: str) -> dict[str, Part]:
    return read_parts(RESULTS_DIR / f"{benchmark}.json")


def save_part(path: Path | None, name: str, part: Part) -> None:
    """Replaces one part of the raw data, if --output has named a file. Each part has its own line."""
    if not path:
        return

    parts = read_parts(path) if path.exists() else {}
    parts[name] = part
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in parts.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")
