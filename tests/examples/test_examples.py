"""Runs each example in both languages, against a standalone server and against a partitioned one that needs a token."""

import json
import secrets
import sys
import threading
from dataclasses import dataclass
from itertools import islice
from subprocess import PIPE, Popen
from urllib.parse import quote

import pytest
import requests

from harness.checks import TIMEOUT_S, wait_until
from harness.cluster import Mode, new_cluster
from harness.commands import ENVIRONMENT, ROOT, output
from harness.process import Lab
from harness.programs import program
from harness.server import Server

pytestmark = pytest.mark.parametrize("mode", [Mode.STANDALONE, Mode.PARTITIONS])

EXAMPLES = ROOT / "examples"

# This command holds a lock until its standard input is closed.
HOLD = ["sh", "-c", 'echo "$FENCING_TOKEN"; cat; exit 7']


@dataclass(frozen=True)
class Examples:
    """Runs the examples of one language against a server."""

    language: str
    server: Server

    def command(self, example: str, *arguments: str) -> list[str]:
        if self.language == "python":
            return [sys.executable, "-B", f"python/{example}.py", *arguments]

        program("example-packages")
        return [str(program("node")), f"typescript/{example}.ts", *arguments]

    def output(self, example: str, *arguments: str) -> str:
        return output(*self.command(example, *arguments), environment=self.server.client_environment(), directory=EXAMPLES)

    def start(self, example: str, *arguments: str) -> Popen[str]:
        """Starts an example with a pipe for each stream. It is killed at the end of the test, or at a deadline."""
        command = self.command(example, *arguments)
        environment = ENVIRONMENT | self.server.client_environment()
        process = Popen(command, cwd=EXAMPLES, env=environment, stdin=PIPE, stdout=PIPE, stderr=PIPE, encoding="utf-8")
        cleanup = self.server.lab.cleanup
        cleanup.enter_context(process)
        cleanup.callback(process.kill)

        deadline = threading.Timer(TIMEOUT_S, process.kill)
        deadline.start()
        cleanup.callback(deadline.cancel)
        return process


@pytest.fixture
def server(lab: Lab, mode: Mode) -> Server:
    token = secrets.token_hex(32) if mode is Mode.PARTITIONS else ""
    return new_cluster(lab, mode, {"server.workers": 1}, size=1, partitions=4, token=token).start_and_wait().nodes[0]


@pytest.fixture(params=["python", "typescript"])
def language(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def examples(language: str, server: Server) -> Examples:
    return Examples(language, server)


def read_line(process: Popen[str], *, from_stderr: bool = False) -> str:
    stream = process.stderr if from_stderr else process.stdout
    assert stream is not None
    line: str = stream.readline()
    assert line, f"the example has ended, or has reached the test's deadline:\n{process.communicate()[1]}"
    return line.rstrip("\n")


def get(server: Server, target: str) -> requests.Response:
    """Returns a response with its headers. Its body is read on demand, so it can be a watch."""
    headers = {"Authorization": f"Bearer {server.token}"} if server.token else {}
    return server.lab.cleanup.enter_context(requests.get(server.url + target, headers=headers, stream=True, timeout=TIMEOUT_S))


def is_missing(server: Server, route: str, key: str) -> bool:
    return server.exchange("GET", f"/v1/{route}/{quote(key)}")[0] == 404


def test_config_follows_changes(examples: Examples, server: Server) -> None:
    server.call("SET", "New York/city", "Zürich")
    server.call("SET", "New+York/other", "another prefix")
    config = examples.start("config", "New York/")
    versions = (json.loads(line) for line in iter(lambda: read_line(config), None))
    assert next(versions) == {"city": "Zürich"}

    server.call("SET", "New York/motd", "two\nlines")
    assert next(versions) == {"city": "Zürich", "motd": "two\nlines"}

    server.call("DEL", "New York/city")
    assert next(versions) == {"motd": "two\nlines"}

    server.call("FLUSHDB")
    assert next(versions) == {}


def test_counter_is_exact(examples: Examples) -> None:
    assert examples.output("counter", "page views?") == "1"
    assert examples.output("counter", "page views?", str(2**53)) == str(2**53 + 1)


def test_errors_have_the_servers_explanation(examples: Examples, server: Server) -> None:
    server.call("SET", "text", "no number")
    counter = examples.start("counter", "text")

    assert "not-an-integer" in counter.communicate()[1]
    assert counter.returncode == 1


def test_lock_has_one_holder(examples: Examples, server: Server) -> None:
    first = examples.start("lock", "nightly report", *HOLD)
    first_token = int(read_line(first))
    assert "Kvd-TTL" in get(server, "/v1/keys/nightly%20report").headers
    second = examples.start("lock", "nightly report", *HOLD)
    assert read_line(second, from_stderr=True) == "waiting for the lock"

    first.communicate()
    assert first.returncode == 7
    assert int(read_line(second)) > first_token

    second.communicate()
    assert is_missing(server, "keys", "nightly report")


def test_lost_lock_is_not_released(examples: Examples, server: Server) -> None:
    holder = examples.start("lock", "lost", *HOLD)
    read_line(holder)
    server.call("SET", "lost", "the next holder")

    assert "the lock was lost" in holder.communicate()[1]
    assert holder.returncode == 1
    assert server.request("GET", "/v1/keys/lost") == "the next holder"


def test_worker_resumes_and_acknowledges_jobs(examples: Examples, server: Server) -> None:
    active = "{new images}:active:worker 1"
    server.call("RPUSH", active, "unfinished")
    worker = examples.start("job_queue", "new images", "work", "worker 1")
    assert read_line(worker) == "working on unfinished"

    watch = get(server, f"/v1/watch?key={quote(active)}")
    jobs = ["resize Zürich", "crop 8", "crop 8"]
    examples.output("job_queue", "new images", "add", *jobs)
    for job in jobs:
        assert read_line(worker) == f"working on {job}"

    is_moved = any(b"crop 8" in line for line in islice(watch.iter_lines(), 50))
    assert is_moved, "a job must be in the worker's list until it is acknowledged"
    wait_until("the acknowledgements", lambda: is_missing(server, "members", active))
    assert is_missing(server, "members", "new images")
