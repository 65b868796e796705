"""Measures the server's CPU time for listings by prefix, and the memory and write cost of the ordered index.

The keys are `key:` and a 12-digit number, so a prefix without the last two digits matches 100 keys. KEYS and SCAN are compared
with the newest Valkey and Redis. Each time is the median of alternating rounds.
"""

import contextlib
import http.client
import itertools
import json
import os
import random
import time
from collections.abc import Callable
from typing import Any

import driver
from driver import CORES, Program, expect_equal
from workloads.store import POLL_INTERVAL_S, Store, alternate_alone

from harness.checks import wait_until
from harness.process import Lab, temporary_lab

PAGE = 100
INSERTS = 200_000


class Lister:
    """Lists random prefixes of one server, and checks the size of each result."""

    def __init__(self, store: Store, keys: int) -> None:
        self.store = store
        self.keys = keys
        self.random = random.Random(1)
        self.insert_rounds = itertools.count()
        self.resp = store.lab.cleanup.enter_context(store.connect())
        self.http = store.lab.cleanup.enter_context(contextlib.closing(http.client.HTTPConnection(store.http_address)))

    def prefix(self, digits: int = 2) -> str:
        return f"key:{self.random.randrange(self.keys):012}"[:-digits]

    def get(self, path: str) -> Any:
        self.http.request("GET", path)
        return json.load(self.http.getresponse())

    def index_bytes(self) -> int:
        return int(self.get("/v1/stats")["memory"]["index"])

    def page(self) -> None:
        expect_equal("keys", len(self.get(f"/v1/keys?prefix={self.prefix(5)}&limit={PAGE}")["items"]), PAGE)

    def sorted_page(self) -> None:
        expect_equal("keys", len(self.get(f"/v1/keys?prefix={self.prefix()}&sort=key&limit={PAGE}")["items"]), PAGE)

    def folders(self) -> None:
        page = self.get(f"/v1/keys?prefix={self.prefix(4)}&delimiter=7&limit={PAGE}")
        expect_equal("a full page", len(page["items"]) + len(page["prefixes"]), PAGE)

    def keys_command(self) -> None:
        expect_equal("keys", len(self.resp.call("KEYS", self.prefix() + "*")), PAGE)

    def scan(self) -> None:
        pattern = self.prefix() + "*"
        cursor = b"0"
        found = 0
        while True:
            cursor, keys = self.resp.call("SCAN", cursor, "MATCH", pattern, "COUNT", 1000)
            found += len(keys)
            if cursor == b"0":
                return expect_equal("keys", found, PAGE)

    def is_indexed(self) -> bool:
        """Returns whether a SCAN without matches ends at once, which needs the index. The SCAN also asks for the index."""
        cursor, _ = self.resp.call("SCAN", 0, "MATCH", "none*")
        return bool(cursor == b"0")

    def cpu_ms(self, request: Callable[["Lister"], None]) -> float:
        """Repeats a request for half a second, and returns the server's CPU time per request."""
        before = self.store.cpu_seconds()
        until = time.monotonic() + 0.5
        count = 0
        while count == 0 or time.monotonic() < until:
            request(self)
            count += 1
        return (self.store.cpu_seconds() - before) * 1e3 / count

    def insert_cpu_us(self) -> float:
        # The number of the round makes each round's keys new.
        command = ["SET", f"key:__rand_int__/{next(self.insert_rounds)}/__rand_int__", "v"]
        with self.store.committing(INSERTS):
            return self.store.cpu_us(INSERTS, lambda: self.store.benchmark(INSERTS, 16, *command, keys=self.keys))


# The title of each request, and whether the peers support it.
REQUESTS: list[tuple[str, Callable[[Lister], None], bool]] = [
    ("A page of 100 keys with a prefix", Lister.page, False),
    ("A sorted page of 100 keys", Lister.sorted_page, False),
    ("A page of 100 keys and folders", Lister.folders, False),
    ("KEYS with 100 matches", Lister.keys_command, True),
    ("A whole SCAN with 100 matches and COUNT 1000", Lister.scan, True),
]


def build_index(lister: Lister) -> None:
    """Makes kvd build its index, and prints what that costs."""
    before_bytes = lister.index_bytes()
    begun = time.monotonic()
    wait_until("the index", lister.is_indexed, interval_s=POLL_INTERVAL_S)
    seconds, per_key = time.monotonic() - begun, (lister.index_bytes() - before_bytes) / lister.keys
    print(f"\n{lister.keys:,} keys: the index was ready after {seconds:.1f} s and takes {per_key:.1f} B per key\n")


def compare(lab: Lab, kvd: Program, peers: list[Program], keys: int, rounds: int) -> None:
    kvd_stores = [Store(lab, kvd, {"index.ordered": policy}) for policy in ("auto", "never")]
    peer_stores = [Store(lab, peer) for peer in peers]
    stores = kvd_stores + peer_stores
    for store in stores:
        for first in range(0, keys, 1_000_000):
            store.fill(range(first, min(keys, first + 1_000_000)))

    listers = {store: Lister(store, keys) for store in stores}
    indexed = listers[kvd_stores[0]]
    with indexed.store.alone(stores):
        build_index(indexed)

    driver.print_header("CPU time", "kvd", "kvd without the index", *peers)
    for title, request, has_peers in REQUESTS:

        def measure(store: Store, request: Callable[[Lister], None] = request) -> float:
            return listers[store].cpu_ms(request)

        capable, bystanders = (stores, []) if has_peers else (kvd_stores, peer_stores)
        sides = alternate_alone(rounds, capable, measure, bystanders)
        driver.print_row(title, *(driver.median_cell(times, "ms") for times in sides))

    sides = alternate_alone(rounds, kvd_stores, lambda store: listers[store].insert_cpu_us(), peer_stores)
    driver.print_row("SET of a new key at a random position, 16 pipelined", *(driver.median_cell(times, "us") for times in sides))

    time.sleep(0.5)
    expect_equal("whether the index has kept up", indexed.is_indexed(), True)


def main() -> None:
    parser = driver.new_parser(__doc__, rounds=3, has_peers=True)
    parser.add_argument("--keys", type=int, nargs="+", default=[1_000_000, 10_000_000], help="Set sizes, in multiples of 100,000")
    options = parser.parse_args()
    kvd = driver.find_kvd(options.bin_dir)
    peers = driver.find_peers(options.peers)

    os.sched_setaffinity(0, CORES[1:] or CORES)
    for keys in options.keys:
        with temporary_lab(options.bin_dir) as lab:
            compare(lab, kvd, peers, keys, options.rounds)


if __name__ == "__main__":
    driver.run(main)
