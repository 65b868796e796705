#!/usr/bin/env python3
"""Measures the server's CPU time for listings by prefix, and the memory and write cost of the ordered index.

The keys are `key:` and a 12-digit number, so a prefix without the last two digits matches 100 keys. KEYS and SCAN are compared
with the newest Valkey and Redis. The servers run as in peers.py, and each time is the median of alternating rounds.
"""

import argparse
import contextlib
import http.client
import json
import os
import random
import socket
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from peers import CORES, INSTALL, Program, Server, encode, expect, newest, output, wait_until

PAGE = 100


class Lister:
    """Lists random prefixes of one server, and checks the size of each result."""

    def __init__(self, stack: contextlib.ExitStack, server: Server, keys: int) -> None:
        self.server, self.keys, self.random = server, keys, random.Random(1)
        self.resp = stack.enter_context(stack.enter_context(socket.create_connection(("127.0.0.1", server.port))).makefile("rwb"))
        self.http = stack.enter_context(contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.http_port)))

    def prefix(self, digits: int = 2) -> str:
        return f"key:{self.random.randrange(self.keys):012}"[:-digits]

    def get(self, path: str) -> Any:
        self.http.request("GET", path)
        return json.load(self.http.getresponse())

    def index_bytes(self) -> int:
        return int(self.get("/v1/stats")["memory"]["index"])

    def page(self) -> None:
        expect("keys", len(self.get(f"/v1/keys?prefix={self.prefix(5)}&limit={PAGE}")["items"]), PAGE)

    def sorted_page(self) -> None:
        expect("keys", len(self.get(f"/v1/keys?prefix={self.prefix()}&sort=key&limit={PAGE}")["items"]), PAGE)

    def folders(self) -> None:
        page = self.get(f"/v1/keys?prefix={self.prefix(4)}&delimiter=7&limit={PAGE}")
        expect("a full page", len(page["items"]) + len(page["prefixes"]), PAGE)

    def send(self, *words: object) -> None:
        self.resp.write(encode(*words))
        self.resp.flush()

    def read_keys(self) -> int:
        count = int(self.resp.readline()[1:])
        for _ in range(2 * count):
            self.resp.readline()
        return count

    def keys_command(self) -> None:
        self.send("KEYS", self.prefix() + "*")
        expect("keys", self.read_keys(), PAGE)

    def scan(self) -> None:
        pattern, cursor, found = self.prefix() + "*", 0, 0
        while True:
            self.send("SCAN", cursor, "MATCH", pattern, "COUNT", 1000)
            cursor = int([self.resp.readline() for _ in range(3)][2])
            found += self.read_keys()
            if cursor == 0:
                return expect("keys", found, PAGE)

    def is_indexed(self) -> bool:
        """Returns whether a SCAN without matches ends at once, which needs the index. The SCAN also asks for the index."""
        self.send("SCAN", 0, "MATCH", "none*")
        return [self.resp.readline() for _ in range(4)][2] == b"0\r\n"

    def cpu_ms(self, request: Callable[["Lister"], None]) -> float:
        """Repeats a request for half a second, and returns the server's CPU time per request."""
        before, until, count = self.server.cpu_seconds(), time.monotonic() + 0.5, 0
        while count == 0 or time.monotonic() < until:
            request(self)
            count += 1
        return (self.server.cpu_seconds() - before) * 1e3 / count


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
    wait_until("the index", lister.is_indexed)
    seconds, per_key = time.monotonic() - begun, (lister.index_bytes() - before_bytes) / lister.keys
    print(f"\n{lister.keys:,} keys: the index was ready after {seconds:.1f} s and takes {per_key:.1f} B per key\n")


def compare(programs: list[Program], tools: Path, keys: int, rounds: int) -> None:
    with contextlib.ExitStack() as stack:
        servers = [Server(stack, programs[0], tools, settings=[f"index.ordered={policy}"]) for policy in ("auto", "never")]
        servers += [Server(stack, peer, tools) for peer in programs[1:]]
        for server in servers:
            for first in range(0, keys, 1_000_000):
                server.fill(range(first, min(keys, first + 1_000_000)))
        listers = [Lister(stack, server, keys) for server in servers]
        with servers[0].alone(servers):
            build_index(listers[0])

        def request_ms(lister: Lister, request: Callable[[Lister], None]) -> float:
            with lister.server.alone(servers):
                return lister.cpu_ms(request)

        print("| CPU time | kvd | kvd without the index |" + "".join(f" {peer.name} {peer.version} |" for peer in programs[1:]))
        print("|---|" + "--:|" * len(listers))
        for title, request, has_peers in REQUESTS:
            times = [[request_ms(lister, request) for lister in listers[: None if has_peers else 2]] for _ in range(rounds)]
            medians = [float(f"{statistics.median(column):.3g}") for column in zip(*times, strict=True)]
            print(f"| {title} |" + "".join(f" {median:g} ms |" for median in medians))

        def insert_us(server: Server, turn: int) -> float:
            command = ["SET", f"key:__rand_int__/{turn}/__rand_int__", "v"]
            with server.alone(servers), server.committing(200_000):
                return server.cpu_us(200_000, lambda: server.benchmark(200_000, 16, *command, keys=keys))

        times = [[insert_us(server, turn) for server in servers[:2]] for turn in range(rounds)]
        cells = "".join(f" {statistics.median(column):.3g} us |" for column in zip(*times, strict=True))
        print(f"| SET of a new key at a random position, 16 pipelined |{cells}", flush=True)
        time.sleep(0.5)
        expect("whether the index has kept up", listers[0].is_indexed(), True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog=INSTALL, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd")
    parser.add_argument("--peers", type=Path, default="target/peers", help="a directory whose */bin is searched, like PATH")
    parser.add_argument("--keys", type=int, nargs="+", default=[1_000_000, 10_000_000], help="multiples of 100,000")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    directories = [*options.peers.glob("*/bin"), *map(Path, os.get_exec_path())]
    kvd, valkey = (options.bin_dir / "kvd").resolve(), newest("Valkey", directories)
    programs = [Program("kvd", output(kvd, "--version").split()[-1], kvd), valkey, newest("Redis", directories)]
    os.sched_setaffinity(0, CORES[1:] or CORES)
    for keys in options.keys:
        compare(programs, valkey.path.parent, keys, options.rounds)


if __name__ == "__main__":
    main()
