"""Runs the tests of libraries against Redis or Valkey and against kvd, and compares the results test by test."""

import argparse
import collections
import json
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from xml.etree import ElementTree

from clients.libraries.install import HERE, WORK_DIR
from clients.libraries.suites import KNOWN, SUITES
from harness import commands
from harness.checks import Failure
from harness.network import in_new_namespaces
from harness.programs import program

PART_SECONDS_MAX = 600

# Client libraries strip the leading "ERR".
LEFT_OUT = re.compile(r"kvd does not support (modules)")

Result = collections.namedtuple("Result", "state text")
NOT_RUN = Result("not run", "")


class Broken(Exception):
    """A part of a suite did not run to completion."""


def read_junit(report):
    results = {}
    for case in ElementTree.parse(report).iter("testcase"):
        name = f"{case.get('classname')}.{case.get('name')}"
        failures = case.findall("failure") + case.findall("error")
        if failures:
            # A test whose teardown also fails appears twice in the report.
            texts = [f"{failure.get('message')}\n{failure.text}" for failure in failures]
            results[name] = Result("failed", results.get(name, NOT_RUN).text + "\n".join(texts))
        else:
            results.setdefault(name, Result("passed" if case.find("skipped") is None else "skipped", ""))
    return results


def read_php(log):
    text = log.read_text()
    states = re.findall(r"^(test\w+) .*?\[(PASSED|FAILED|SKIPPED)\]", text, re.MULTILINE | re.DOTALL)
    return {name: Result(state.lower(), "\n".join(re.findall(rf".*\({name}\).*", text))) for name, state in states}


def run(part, server, directory):
    """Runs a part against a new server, and returns the results by test name."""
    directory.mkdir(parents=True)
    report, log = directory / "report.xml", directory / "output.log"
    # No other environment variables are inherited, because they could point the tests at another server.
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": directory,
        "LANG": "C.UTF-8",
        "SERVER_URL": f"redis://127.0.0.1:{part.port}",
        "PYTHONPYCACHEPREFIX": WORK_DIR / "bytecode",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        **part.environment,
    }
    tests = [str(word).replace("{report}", str(report)) for word in part.command]
    command = in_new_namespaces("bash", HERE / "isolated.sh", server, directory, part.port, *tests)
    with open(log, "w") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        try:
            subprocess.run(command, cwd=part.directory, env=environment, timeout=PART_SECONDS_MAX, check=True, **streams)
        except subprocess.SubprocessError as error:
            raise Broken(f"the tests or their server did not exit cleanly: see {log}") from error
    if part.runner != "php" and not report.exists():
        raise Broken(f"the tests wrote no report: see {log}")
    return read_php(log) if part.runner == "php" else read_junit(report)


def judge(part, tests):
    """Classifies each test by its results against the peer and kvd, and returns one line of the summary."""
    line = collections.defaultdict(dict, tests=len(tests), pass_on_both=0)
    for name, (redis, kvd) in tests.items():
        missing = LEFT_OUT.search(kvd.text)
        function = name.split("[")[0].split(".")[-1]
        known = next((reason for reason, shown, names in KNOWN if function in names and shown in kvd.text), None)
        first_line = kvd.text.partition("\n")[0]
        if kvd.state == "passed":
            kind = "pass_on_both" if redis.state == "passed" else f"pass_on_kvd_{redis.state}_on_redis"
            line[kind] = line.get(kind, 0) + 1
        elif kvd.state == redis.state == "skipped":
            line["skipped_on_both"] = line.get("skipped_on_both", 0) + 1
        elif missing:
            line["left_out"][missing[1]] = line["left_out"].get(missing[1], 0) + 1
        elif first_line and first_line == redis.text.partition("\n")[0] and not part.is_scenario:
            line["fail_alike_on_both"][name] = first_line[:200]
        elif known:
            line["known"][known] = line["known"].get(known, 0) + 1
        else:
            line["unexplained"][name] = f"{part.peer}: {redis.state}, kvd: {kvd.state} {first_line[:200]}"
    if not any(kvd.state == "passed" for _, kvd in tests.values()):
        line["unexplained"]["all"] = "no test passed against kvd"
    return line


def run_on_both(part, kvd, directory):
    servers = (program(part.peer), kvd)
    with ThreadPoolExecutor() as pool:
        sides = list(pool.map(lambda server: run(part, server, directory / server.name), servers))
    return {name: [side.get(name, NOT_RUN) for side in sides] for name in sides[0] | sides[1]}


def compare(suite, part, kvd):
    directory = WORK_DIR / "runs" / suite / part.name
    if directory.exists():
        shutil.rmtree(directory)
    try:
        tests = run_on_both(part, kvd, directory)
        line = judge(part, tests)
        # Many library tests depend on timing and occasionally fail on either server. The summary lists each retry.
        if not part.is_scenario and (failed := line.get("unexplained", {}).keys() & tests):
            again = run_on_both(part, kvd, directory / "again")
            line = judge(part, tests | {name: again[name] for name in failed & again.keys()}) | {"repeated": sorted(failed)}
    except Broken as error:
        line = {"unexplained": {"all": str(error)}}
    by_name = ("fail_alike_on_both", "unexplained", "repeated")
    counts = [f"{kind.replace('_', ' ')}: {len(n) if kind in by_name else n}" for kind, n in line.items()]
    details = "".join(f"\n    {name}: {what}" for name, what in line.get("unexplained", {}).items())
    print(f"{suite} {part.name}: {', '.join(counts)}{details}", flush=True)
    origin = "scenarios written for kvd" if part.is_scenario else "the library's own tests"
    return {"suite": suite, "version": part.version, "part": part.name, "origin": origin, "peer": part.peer, **line}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suites", nargs="*", help=f"default: all of {', '.join(SUITES)}")
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="directory that contains kvd")
    parser.add_argument("--summary", type=Path, default="bench/results/libraries.json", help="written by a run of all suites")
    parser.add_argument("--jobs", type=int, default=4, help="number of parts to run in parallel; they mostly wait")
    options = parser.parse_args()
    kvd = (options.bin_dir / "kvd").resolve()
    if unknown := set(options.suites) - set(SUITES):
        parser.error(f"there is no suite {unknown.pop()}; choose from {', '.join(SUITES)}")
    if not kvd.exists():
        parser.error(f"{kvd} is missing: build it, or give --bin-dir")
    for name in ("redis-cli", "unshare", "ip"):
        program(name)
    if commands.run(*in_new_namespaces("true")).returncode != 0:
        sys.exit("error: the suites need network namespaces: allow user namespaces, or run this as root")

    parts = [(suite, part) for suite in dict.fromkeys(options.suites or SUITES) for part in SUITES[suite]()]
    peers = {part.peer: program(part.peer) for _, part in parts}
    with ThreadPoolExecutor(options.jobs) as pool:
        lines = list(pool.map(lambda entry: compare(*entry, kvd), parts))
    if not options.suites:
        versions = {name: re.search(r"v=(\S+)", commands.output(path, "--version"))[1] for name, path in peers.items()}
        summary = {"kvd": commands.output(kvd, "--version"), **versions, "parts": lines}
        options.summary.write_text(json.dumps(summary, indent=1) + "\n")
    if count := sum(len(line.get("unexplained", ())) for line in lines):
        sys.exit(f"error: {count} results are not explained; the logs are in {WORK_DIR / 'runs'}")
    print(f"{sum(line['tests'] for line in lines)} tests, no unexplained difference")


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"error: {failure}")
