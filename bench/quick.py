#!/usr/bin/env python3
"""Measures the README's three headline results on kvd and redis-server, using redis-benchmark.

Each server has one core and a million 16-byte keys with 64-byte values. Runs alternate between the servers, and each ratio is the median over the rounds.
"""

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
from pathlib import Path

from beside_redis import CORES, VALUE, Server, encode, expect, output

DEPTH = 16


def resident_bytes(server):
    return int(Path(f"/proc/{server.process.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def fill(server, sets, keys):
    subprocess.run(["redis-cli", "-p", str(server.port), "--pipe"], input=sets, capture_output=True, check=True)
    expect("keys", server.ask("DBSIZE"), str(keys))


def memory(program, sets, keys):
    with contextlib.ExitStack() as stack:
        server = Server(stack, program, has_journal=False)
        before = resident_bytes(server)
        fill(server, sets, keys)
        return (resident_bytes(server) - before) / keys


def row(name, *cells):
    print(f"{name:58}" + "".join(f"{cell:>14}" for cell in cells), flush=True)


def show(name, unit, figures):
    ours, theirs = figures
    ratio = statistics.median(our / their for our, their in zip(ours, theirs))
    row(name, f"{statistics.median(ours):.3g} {unit}", f"{statistics.median(theirs):.3g} {unit}", f"{ratio:.2f}x")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="where kvd is")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    programs, keys = [(options.bin_dir / "kvd").resolve(), "redis-server"], options.keys
    os.sched_setaffinity(0, CORES[1:] or CORES)
    sets = b"".join(encode("SET", f"key:{n:012}", VALUE) for n in range(keys))

    print("Less is better. A row takes up to half a minute on a quiet machine.")
    row("", "kvd", "Redis " + output("redis-server", "--version").split("v=")[1].split()[0], "kvd / Redis")
    with contextlib.ExitStack() as stack:
        servers = [Server(stack, program) for program in programs]
        for server in servers:
            fill(server, sets, keys)
        for name, words in [("a GET", ["GET", "key:__rand_int__"]), ("a SET with a journal", ["SET", "key:__rand_int__", VALUE])]:
            figures = {server: [] for server in servers}
            for turn in range(options.rounds):
                for server in servers[:: 1 if turn % 2 else -1]:
                    figures[server].append(server.benchmark(keys // 2, DEPTH, keys, *words)["cpu_us"])
            show(f"processor time of {name}, {DEPTH} in one packet", "us", figures.values())
        for server in servers:
            expect("misses", server.ask("INFO", "stats").split("keyspace_misses:")[1].split()[0], "0")
    show("memory for a key and its value, without a journal", "B", [[memory(program, sets, keys)] for program in programs])


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
