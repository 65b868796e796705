"""Runs each example in both languages, against a standalone server and against a partitioned one that needs a token."""

import json
import subprocess
import sys
import threading
import time
import unittest
from collections.abc import Callable
from itertools import groupby, islice
from urllib.parse import quote

from servers import EXAMPLES, TIMEOUT_S, Server, run, serve

# This command holds a lock until its standard input is closed.
HOLD = ["sh", "-c", 'echo "$FENCING_TOKEN"; cat; exit 7']


def read_line(process: subprocess.Popen[str], *, from_stderr: bool = False) -> str:
    stream = process.stderr if from_stderr else process.stdout
    assert stream is not None
    line: str = stream.readline()
    assert line, f"the example has ended, or has reached the test's deadline:\n{process.communicate()[1]}"
    return line.rstrip("\n")


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.05)


class PythonExamples(unittest.TestCase):
    server: Server

    @classmethod
    def setUpClass(cls) -> None:
        cls.server = cls.enterClassContext(serve())

    def command(self, example: str) -> list[str]:
        return [sys.executable, "-B", f"python/{example}.py"]

    def output(self, example: str, *arguments: str) -> str:
        return run([*self.command(example), *arguments], self.server.environment()).rstrip("\n")

    def start(self, example: str, *arguments: str) -> subprocess.Popen[str]:
        """Starts an example, which is killed at the end of the test or at a deadline."""
        process = subprocess.Popen(
            [*self.command(example), *arguments],
            cwd=EXAMPLES,
            env=self.server.environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
        )
        self.enterContext(process)
        self.addCleanup(process.kill)

        deadline = threading.Timer(TIMEOUT_S, process.kill)
        deadline.start()
        self.addCleanup(deadline.cancel)
        return process

    def write(self, method: str, route: str, key: str, body: str = "") -> None:
        self.server.request(method, f"/v1/{route}/{quote(key)}", body).raise_for_status()

    def status(self, route: str, key: str) -> int:
        return self.server.request("GET", f"/v1/{route}/{quote(key)}").status_code

    def test_config_follows_changes(self) -> None:
        self.write("PUT", "keys", "New York/city", "Zürich")
        self.write("PUT", "keys", "New+York/other", "another prefix")
        config = self.start("config", "New York/")
        # A reload that finds no change prints the same settings again.
        versions = (json.loads(line) for line, _ in groupby(iter(lambda: read_line(config), None)))
        self.assertEqual(next(versions), {"city": "Zürich"})

        self.write("PUT", "keys", "New York/motd", "two\nlines")
        self.assertEqual(next(versions), {"city": "Zürich", "motd": "two\nlines"})

        self.write("DELETE", "keys", "New York/city")
        self.assertEqual(next(versions), {"motd": "two\nlines"})

    def test_counter_is_exact(self) -> None:
        self.assertEqual(self.output("counter", "page views?"), "1")
        self.assertEqual(self.output("counter", "page views?", str(2**53)), str(2**53 + 1))

    def test_errors_have_the_servers_explanation(self) -> None:
        self.write("PUT", "keys", "text", "no number")
        counter = self.start("counter", "text")
        self.assertIn("not-an-integer", counter.communicate()[1])
        self.assertEqual(counter.returncode, 1)

    def test_lock_has_one_holder(self) -> None:
        first = self.start("lock", "nightly report", *HOLD)
        first_token = int(read_line(first))
        self.assertIn("Kvd-TTL", self.server.request("GET", "/v1/keys/nightly%20report").headers)
        second = self.start("lock", "nightly report", *HOLD)
        self.assertEqual(read_line(second, from_stderr=True), "waiting for the lock")

        first.communicate()
        self.assertEqual(first.returncode, 7)
        self.assertGreater(int(read_line(second)), first_token)

        second.communicate()
        self.assertEqual(self.status("keys", "nightly report"), 404)

    def test_lost_lock_is_not_released(self) -> None:
        holder = self.start("lock", "lost", *HOLD)
        read_line(holder)
        self.write("PUT", "keys", "lost", "the next holder")

        self.assertIn("the lock was lost", holder.communicate()[1])
        self.assertEqual(holder.returncode, 1)
        self.assertEqual(self.server.request("GET", "/v1/keys/lost").text, "the next holder")

    def test_worker_resumes_and_acknowledges_jobs(self) -> None:
        active = "{new images}:active:worker 1"
        self.write("POST", "add", active, '{"type":"list","members":[{"value":"unfinished"}]}')
        worker = self.start("job_queue", "new images", "work", "worker 1")
        self.assertEqual(read_line(worker), "working on unfinished")

        watch = self.enterContext(self.server.request("GET", f"/v1/watch?key={quote(active)}&types=all"))
        jobs = ["resize Zürich", "crop 8", "crop 8"]
        self.output("job_queue", "new images", "add", *jobs)
        for job in jobs:
            self.assertEqual(read_line(worker), f"working on {job}")

        is_moved = any(b"crop 8" in line for line in islice(watch.iter_lines(), 50))
        self.assertTrue(is_moved, "a job must be in the worker's list until it is acknowledged")
        wait_until(lambda: self.status("members", active) == 404)
        self.assertEqual(self.status("members", "new images"), 404)


class TypeScriptExamples(PythonExamples):
    def command(self, example: str) -> list[str]:
        return ["node", "--import", "tsx", f"typescript/{example}.ts"]


class PythonExamplesWithPartitions(PythonExamples):
    @classmethod
    def setUpClass(cls) -> None:
        cls.server = cls.enterClassContext(serve(needs_token=True, partitions=4))


class TypeScriptExamplesWithPartitions(TypeScriptExamples, PythonExamplesWithPartitions):
    pass
