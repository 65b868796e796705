"""Runs the cases of tests/memory as jobs, with one client and without that test's memory limit."""

import asyncio
import re
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http.client import HTTPConnection
from urllib.parse import quote

from harness.checks import TIMEOUT_S, expect
from harness.server import Server
from memory.case import Case
from memory.cases import CASES
from memory.datasets import NEW_PREFIX, Dataset
from memory.load import Load

from .client import execute
from .job import Job, Run, Unsupported
from .store import Store

UNSUPPORTED = re.compile("ERR (unknown (sub)?command|This instance has cluster support disabled)")

# These cases have nothing large with one client, or repeat another case with HEAD or with a key in base64.
MINOR_CASE = re.compile(r"-pipeline$|^head-|^\w+-[\w-]+64-")


@dataclass(frozen=True)
class MemoryJob(Job):
    case: Case

    def prepare(self, store: Store, cleanup: ExitStack) -> Run:
        if store.entry.peer and self.case.is_http:
            raise Unsupported

        restore(store, self.case.dataset)
        load = Load(self.case, store.entry, [store.entry], cleanup)

        def check() -> None:
            if store.entry.peer and any(map(UNSUPPORTED.match, load.errors)):
                raise Unsupported
            for error in load.errors:
                expect(self.case.errors and re.match(self.case.errors, error), f"expected a result, found {error}")

        return Run(lambda: asyncio.run(load.read(clients=1)), check)


def restore(store: Store, dataset: Dataset) -> None:
    """Removes the keys that the previous case has created, and writes the keys of the dataset that are missing or changed."""
    server = store.entry
    if store.loaded is not dataset or not any(server.call("EXISTS", name) for name in dataset.contents):
        store.reset()
        store.loaded = dataset

    with server.connect() as connection:
        connection.call("SCRIPT", "FLUSH")
        created = connection.call("KEYS", NEW_PREFIX + "*")
        for start in range(0, len(created), 1000):
            connection.call("DEL", *created[start : start + 1000])

        connection.call("SELECT", 1)
        if connection.call("DBSIZE"):
            connection.call("FLUSHDB")

    for name, templates in dataset.contents.items():
        if name not in store.versions or store.versions[name] != version(server, name):
            server.call("DEL", name)
            execute(server, *templates)
            store.versions[name] = version(server, name)


def version(server: Server, name: str) -> object:
    """Returns a key's ETag. Valkey has none, so the key's size and expiry stand in for it."""
    if server.peer:
        with server.connect() as connection:
            return connection.pipeline([("MEMORY", "USAGE", name, "SAMPLES", 0), ("PEXPIRETIME", name)])

    with closing(HTTPConnection(server.host.address, server.http_port, timeout=TIMEOUT_S)) as http:
        http.request("HEAD", f"/v1/keys/{quote(name)}")
        return http.getresponse().getheader("ETag")


MEMORY_JOBS = [MemoryJob(f"memory/{case.name}", case) for case in CASES]
LARGE_MEMORY_JOBS = [job for job in MEMORY_JOBS if not MINOR_CASE.search(job.case.name)]
