"""compare.py OLDER_DIR BIN_DIR [PATTERN]: runs the kvcli of a release and that of this version on the same lines.

Both use the kvd in BIN_DIR. Each line runs without a terminal, and as part of a script on a terminal. A difference fails unless
upgrading.toml names the line under Upgrading in the changelog that announces it. PATTERN selects the lines that it matches.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import tomllib
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path

import terminal
from compare_cases import COMPAT, FILES, SEED, Case, Output, command_cases, file_cases, split
from terminal import Terminal

import kvd
from kvd import Refused, Server

CHANGELOG = COMPAT.parents[1] / "CHANGELOG.md"
EXCERPT_LENGTH = 300

# The slow log must stay empty, because its entries depend on the load of the machine.
SERVER_OPTIONS = ["--history", "2", "--workers", "1", "--fsync", "off", "--set", "slow_log.threshold=none"]

# These values differ between two servers or two runs.
VARYING = [
    (re.compile(r"\d{8}T\d{6}\.\d+Z-[0-9a-f]{8}"), "BACKUP"),
    (re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?"), "TIME"),
    (re.compile(r"\b[0-9a-f]{32}\b"), "ID"),
    (re.compile(r'("ttl_ms":\s*)\d+'), r"\1TTL"),
]
UNIX_TIME_MS = re.compile(r"\b\d{13}\b")


@dataclass(frozen=True)
class Difference:
    name: str
    aspect: str
    older: str
    newer: str

    def __str__(self) -> str:
        return f"{self.name}: the {self.aspect} was {excerpt(self.older, self.newer)}, and is {excerpt(self.newer, self.older)}"


def excerpt(text: str, other: str) -> str:
    """Quotes the lines of a text that the other text lacks, or the whole text if only their order differs."""
    lines = text.splitlines(keepends=True)
    other_lines = other.splitlines(keepends=True)
    changed = lines if set(lines) == set(other_lines) else [line for line in lines if line not in other_lines]
    return repr("".join(changed)[:EXCERPT_LENGTH])


class Side:
    """One version of kvcli, with its own server."""

    def __init__(self, kvcli: Path, server: Server, source: Server, home: Path) -> None:
        self.kvcli = kvcli
        self.server = server
        self.source = source
        self.home = home
        self.redis = server.redis()

    def revision(self) -> int:
        return int(self.server.ask("GET", "/v1/info")["revision"])

    def call(self, *commands: str) -> None:
        for command in commands:
            self.redis.send(command)
        for command in commands:
            reply = self.redis.read()
            assert not isinstance(reply, Refused), f"{command} failed: {reply}"

    def clear(self) -> None:
        response = self.server.ask("PUT", "/v1/admin/access", {"mode": "read-write"})
        assert response.status == 204, response.body
        self.call("CONFIG SET maxmemory 0", "FUNCTION FLUSH", "SET a 0", "FLUSHALL")

    def prepare(self, case: Case, revision: int) -> dict[str, str]:
        """Fills the store, starting at `revision`, and the working directory. Returns the values of the placeholders."""
        seed = split(SEED)
        self.call(*["INCR a"] * (revision - self.revision()), "SELECT 1", *seed, "SELECT 0", *seed)

        work = self.home / "work"
        shutil.rmtree(work, ignore_errors=True)
        shutil.copytree(self.home / "template", work)
        os.chdir(work)
        if case.file:
            Path(case.file[0]).write_bytes(case.file[1])
        Path("kvd/cli.toml").write_text(f'[profile.one]\nurl = "{self.server.url}"\ndb = 1\n')

        last_revision = self.revision()
        return {
            "url": self.server.url,
            "source": self.source.url,
            "redis_source": f"redis://127.0.0.1:{self.source.resp_port}",
            "revision": str(last_revision),
            "start_revision": str(revision + 1),
            "earlier_revision": str(last_revision - len(seed) + 1),
            "tx": self.server.ask("POST", "/v1/tx", {"mode": "read-write"})["id"] if "{tx}" in case.line else "",
        }

    def run(self, case: Case, revision: int, started_ms: int, tty: Terminal | None, screen: Terminal | None) -> dict[str, str]:
        """Runs a case, and returns what a script can observe."""
        values = self.prepare(case, revision)
        line, _, input_file = case.line.format_map(values).partition(" < ")
        words = [word for word in line.split() if not word.startswith("KVD_")]
        variables = dict(word.split("=") for word in line.split() if word.startswith("KVD_"))
        defaults = {"KVD_URL": self.server.url, "XDG_CONFIG_HOME": os.getcwd(), "VISUAL": "sed -i s/1/edited/", "TERM": "xterm"}

        def drive(process: subprocess.Popen[bytes], stdout: bytes) -> None:
            if "subscribe" in words:
                self.call("PUBLISH news text")
            if "watch" in words and stdout.endswith(b"\n") and b"last" in stdout:
                process.kill()

        result = terminal.run(
            tty,
            [str(self.kvcli), *words],
            kvd.ENV | defaults | variables,
            stdin=Path(input_file).read_bytes() if input_file else None,
            screen=screen,
            answer=b"y\n",
            meanwhile=drive,
            timeout_s=20,
        )

        # The data before the commit shows whether the command has bypassed the transaction.
        data = self.stored_data()
        if values["tx"]:
            self.server.ask("POST", f"/v1/tx/{values['tx']}/commit")
            data += self.stored_data()

        return {
            "question": "asked" if result.has_asked else "not asked",
            "exit code": str(result.code),
            "output": self.normalize(result.stdout.decode(errors="backslashreplace"), started_ms),
            "data": self.normalize(data, started_ms),
        }

    def stored_data(self) -> str:
        export = self.server.ask("GET", "/v1/export?db=all")
        assert export.status == 200, export.body
        records = [json.loads(line) for line in export.body.splitlines()]
        keys = [json.dumps({name: value for name, value in record.items() if name != "revision"}) for record in records[1:-1]]

        access = self.server.ask("GET", "/v1/admin/access")["mode"]
        libraries = sorted(self.server.ask("GET", "/v1/functions")["sources_b64"])
        return "\n".join([*sorted(keys), access, *libraries, str(self.redis("CONFIG GET maxmemory"))])

    def normalize(self, text: str, started_ms: int) -> str:
        text = text.replace(str(self.server.epoch), "EPOCH").replace(f"127.0.0.1:{self.server.port}", "SERVER")
        for pattern, replacement in VARYING:
            text = pattern.sub(replacement, text)

        # Each TTL of the cases is a multiple of a minute, so the rounding hides only the duration of a case.
        return UNIX_TIME_MS.sub(lambda match: f"NOW{round((int(match[0]) - started_ms) / 60_000):+}min", text)


def sort_items(output: str) -> str:
    return "\n".join(sorted(re.split(r"[\n\0\[\]]|(?<=\}),", output)))


def words_of(report: str) -> set[str]:
    without_measurements = re.sub(r"\b\d[\d.,]*( ?([KMG]i)?B\b| ?[nµum]?s\b|\w*)", "", report)
    return set(re.findall(r"[^\W\d]\w*", without_measurements))


def comparable(older: str, newer: str, output: Output) -> tuple[str, str]:
    """Reduces two outputs to the parts that must be equal."""
    match output:
        case Output.EXACT:
            return older, newer
        case Output.UNORDERED:
            return sort_items(older), sort_items(newer)
        case Output.REPORT:
            return " ".join(sorted(words_of(older))), " ".join(sorted(words_of(older) & words_of(newer)))
        case Output.HELP:
            return "a text" if older else "", "a text" if newer else ""


def compare(older: Path, newer: Path, cases: list[Case], is_on_terminal: bool) -> list[Difference]:
    """Runs all cases in one setting. This function changes the process's terminal and directory, so it needs its own process."""
    mode = "terminal" if is_on_terminal else "no terminal"
    tty = terminal.attach() if is_on_terminal else None
    screen = Terminal() if is_on_terminal else None

    home = Path(kvd.ENV["HOME"], mode.replace(" ", "-"))
    template = home / "template"
    (template / "kvd").mkdir(parents=True)
    for name, content in FILES.items():
        (template / name).write_bytes(content)

    differences = []
    with ExitStack() as cleanup:
        source, *servers = [cleanup.enter_context(Server(*SERVER_OPTIONS)) for _ in range(3)]
        sides = [Side(kvcli, server, source, home) for kvcli, server in zip([older, newer], servers, strict=True)]

        source.redis()("SET saved/a 1")
        backup: list[str | Path] = [older, "backup", "create", template / "saved", "--url", source.url]
        subprocess.run(backup, env=kvd.ENV, capture_output=True, check=True)

        for case in cases:
            for side in sides:
                side.clear()

            # Both stores start at the same revision, so the revisions in the outputs are comparable.
            revision = max(side.revision() for side in sides)
            started_ms = int(time.time() * 1000)
            name = f"{case.line} ({mode})"
            try:
                before, after = (side.run(case, revision, started_ms, tty, screen) for side in sides)
            except terminal.Hang as hang:
                differences.append(Difference(name, "state", "expected to end", str(hang)))
                continue

            before["output"], after["output"] = comparable(before["output"], after["output"], case.output)
            for aspect in before:
                if before[aspect] != after[aspect]:
                    differences.append(Difference(name, aspect, before[aspect], after[aspect]))
    return differences


def read_help(kvcli: Path, *words: str) -> str:
    return subprocess.check_output([kvcli, *words], env=kvd.ENV, text=True)


def commands_of(kvcli: Path, *parents: str) -> Iterator[str]:
    """Returns all commands and subcommands in the help."""
    sections = re.findall(r"^([A-Z][\w ]+):\n((?:  .*\n)+)", read_help(kvcli, *parents, "-h"), re.MULTILINE)
    for title, rows in sections:
        if title == "Commands" or (not parents and title not in ("Examples", "Options")):
            for name in re.findall(r"^  (?!help )([a-z][\w-]*) ", rows, re.MULTILINE):
                yield " ".join([*parents, name])
                yield from commands_of(kvcli, *parents, name)


def options_of(kvcli: Path) -> list[str]:
    """Returns the global options in the help."""
    return re.findall(r"^ +(?:-\w, )?(--(?!help|version)[\w-]+)", read_help(kvcli, "-h"), re.MULTILINE)


def find_gaps(kvcli: Path, cases: list[Case]) -> list[str]:
    """Reports the commands and the global options of a release that no case has."""
    commands = list(commands_of(kvcli))
    options = options_of(kvcli)
    assert "backup create" in commands and "--url" in options, "the layout of kvcli's help has changed"

    lines = [re.sub(r"^(KVD_\S+ )*", "", case.line) + " " for case in cases]
    missing = [name for name in commands + options if not any(line.startswith(f"{name} ") for line in lines)]
    return [f"no case has `{name}`: add it to compare_cases.py" for name in missing]


def upgrading_notes(changelog: str) -> str:
    """Returns the text of all Upgrading sections on one line."""
    sections = re.findall(r"^### Upgrading\n(.*?)(?=^#{2,3} |\Z)", changelog, re.MULTILINE | re.DOTALL)
    return " ".join(" ".join(sections).split())


def find_unannounced(differences: list[Difference], version: str) -> list[str]:
    """Reports the differences that no release after `version` announces, and the notes that the changelog lacks."""
    changelog = CHANGELOG.read_text()
    later_releases, heading, _ = changelog.partition(f"\n## {version} ")
    assert heading, f"the changelog has no release {version}"

    changes = tomllib.loads((COMPAT / "upgrading.toml").read_text())["change"]
    missing = [change["note"] for change in changes if change["note"] not in upgrading_notes(changelog)]
    failures = [f"upgrading.toml quotes a note that is not under Upgrading: {note}" for note in missing]
    changes = [change for change in changes if change["note"] in upgrading_notes(later_releases)]

    announced: Counter[str] = Counter()
    for difference in differences:
        notes = [
            change["note"]
            for change in changes
            if difference.aspect in change["aspects"]
            and re.search(change["lines"], difference.name)
            and re.search(change.get("newer", ""), difference.newer)
        ]
        announced.update(notes[:1])
        if not notes:
            failures.append(str(difference))

    for note, count in announced.items():
        print(f"{count} differences are announced: {note}")
    return failures


def main() -> None:
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    older, newer = (Path(directory, "kvcli").resolve() for directory in sys.argv[1:3])
    pattern = sys.argv[3] if len(sys.argv) == 4 else ""
    kvd.use(newer.parent)
    version = read_help(older, "--version").split()[1]

    cases = [*command_cases(), *file_cases()]
    failures = find_gaps(older, cases)

    # An earlier release lacks the global options of later ones.
    options = options_of(older)
    cases = [case for case in cases if not case.line.startswith("--") or case.line.split()[0] in options]
    cases = [case for case in cases if re.search(pattern, case.line)]
    if not cases:
        sys.exit(f"error: no line matches {pattern}")

    differences = []
    with ExitStack() as cleanup:
        pools = [cleanup.enter_context(ProcessPoolExecutor(1, get_context("fork"))) for _ in range(2)]
        runs = [pool.submit(compare, older, newer, cases, bool(number)) for number, pool in enumerate(pools)]
        for run in runs:
            differences += run.result()
    failures += find_unannounced(differences, version)

    for failure in failures:
        print(f"FAILED {failure}")
    print(f"{len(cases)} lines compared with kvcli {version}, {len(failures)} failed")
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
