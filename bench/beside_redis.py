#!/usr/bin/env python3
"""Compares kvd with redis-server on scripts, bits, messages and GET. Runs alternate between the servers, and results are medians.

Both keep a journal and sync it every second. Each server has one serving thread, and all its threads share one core. The load comes from
the other cores. The load generator can limit the throughput, so compare the server's CPU time per request.
"""

import argparse
import contextlib
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

CONNECTIONS, KEYS, BITS, SUBSCRIBERS = 50, 1_000, 8_192, 100
VALUE = "v" * 64
NAMES = [f"key:{n:012}" for n in range(KEYS)]
LIMITER = """local count = redis.call('incr', KEYS[1])
if count == 1 then redis.call('expire', KEYS[1], ARGV[1]) end
return count <= tonumber(ARGV[2]) and 1 or 0"""
CORES = sorted(os.sched_getaffinity(0))


def expect(what, found, expected):
    if found != expected:
        sys.exit(f"error: {what}: found {str(found)[:200]}, expected {str(expected)[:200]}")


def encode(*words):
    return (f"*{len(words)}\r\n" + "".join(f"${len(str(word))}\r\n{word}\r\n" for word in words)).encode()


def output(*command):
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


class Server:
    """A server with a new data directory. Closing `stack` stops the server and removes the directory."""

    def __init__(self, stack, program, has_journal=True):
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        if program == "redis-server":
            # An AOF rewrite would run in another process, whose CPU time is not counted. kvd takes no snapshot either.
            arguments = ["--bind", "127.0.0.1", "--port", str(self.port), "--dir", directory, "--save", ""]
            arguments += ["--appendonly", "yes" if has_journal else "no", "--appendfsync", "everysec", "--auto-aof-rewrite-percentage", "0"]
            ready = "Ready to accept"
        else:
            arguments = ["serve", "--listen", "127.0.0.1:0", "--resp", f"127.0.0.1:{self.port}", "--data-dir", directory]
            arguments += ["--workers", "1", "--set", "storage.snapshot_journal_bytes=64GiB"]
            arguments += ["--fsync", "interval"] if has_journal else ["--in-memory"]
            arguments += ["--log-level", "warn", "--log-format", "json"]
            ready = '"resp"'
        command = ["taskset", "--cpu-list", str(CORES[0]), program, *arguments]
        environment = {"PATH": os.environ["PATH"], "KVD_CONFIG": "/dev/null"}
        self.process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment))
        stack.callback(self.process.kill)
        if not any(ready in line for line in self.process.stdout):
            sys.exit(f"error: {program} did not start")

    def ask(self, *words):
        return output("redis-cli", "-e", "-p", str(self.port), *words)

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.port), timeout=60)

    def cpu_seconds(self):
        """Reads the process's CPU clock (see clock_getcpuclockid(3)), which includes threads that have exited."""
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def timed(self, requests, load):
        cpu, begun = self.cpu_seconds(), time.monotonic()
        load()
        seconds = time.monotonic() - begun
        return {"cpu_us": round((self.cpu_seconds() - cpu) * 1e6 / requests, 3), "per_second": round(requests / seconds)}

    def benchmark(self, requests, depth, spread, *words):
        """Runs redis-benchmark, which fails on the first error response."""
        options = ["-q", "-p", self.port, "-c", CONNECTIONS, "-n", requests, "-P", depth, "-r", spread]
        return self.timed(requests, lambda: output("redis-benchmark", *map(str, options), *words))


def limiter(server, requests, depth):
    sha = server.ask("SCRIPT", "LOAD", LIMITER)
    expect("a limit of 2", [server.ask("EVALSHA", sha, "1", "probe", "3600", "2") for _ in range(3)], ["1", "1", "0"])
    figures = server.benchmark(requests, depth, KEYS, "EVALSHA", sha, "1", "key:__rand_int__", "3600", "100")
    expect("requests that the limiter counted", sum(map(int, server.ask("MGET", *NAMES).split())), requests)
    return figures


def setbit(server, requests, depth):
    """Changes a bit with every request, because redis-server logs only changes. redis-benchmark cannot vary the offset."""
    bitmaps, batches = requests // BITS + 1, []
    for first in range(0, requests, depth):
        batches.append(b"".join(encode("SETBIT", f"bits:{n % bitmaps}", n // bitmaps, 1) for n in range(first, first + depth)))
    for bitmap in range(bitmaps):
        server.ask("SETBIT", f"bits:{bitmap}", str(BITS - 1), "0")
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(server.connect()) for _ in range(CONNECTIONS)]

        def load():
            for turn in range(len(batches) + CONNECTIONS):
                connection = connections[turn % CONNECTIONS]
                if turn >= CONNECTIONS:
                    receive(connection, b":0\r\n" * depth)
                if turn < len(batches):
                    connection.sendall(batches[turn])

        figures = server.timed(requests, load)
    expect("bits that are set", sum(int(server.ask("BITCOUNT", f"bits:{n}")) for n in range(bitmaps)), requests)
    return figures


def receive(connection, expected):
    while expected:
        part = connection.recv(len(expected))
        expect("an answer", part, expected[: len(part) or None])
        expected = expected[len(part) :]


def publish(server, requests, depth):
    """Publishes in batches, and waits until every subscriber has received the exact bytes before sending the next batch."""
    with contextlib.ExitStack() as stack:
        publisher, *subscribers = [stack.enter_context(server.connect()) for _ in range(SUBSCRIBERS + 1)]
        for subscriber in subscribers:
            subscriber.sendall(encode("SUBSCRIBE", "news"))
            receive(subscriber, b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n")

        def load():
            for first in range(0, requests, depth):
                texts = [f"{n:064}" for n in range(first, first + depth)]
                publisher.sendall(b"".join(encode("PUBLISH", "news", text) for text in texts))
                receive(publisher, b":%d\r\n" % SUBSCRIBERS * depth)
                messages = b"".join(encode("message", "news", text) for text in texts)
                for subscriber in subscribers:
                    receive(subscriber, messages)

        return server.timed(requests, load)


def get(server, requests, depth):
    server.ask("MSET", *(word for name in NAMES for word in (name, VALUE)))
    figures = server.benchmark(requests, depth, KEYS, "GET", "key:__rand_int__")
    expect("hits", int(server.ask("INFO", "stats").split("keyspace_hits:")[1].split()[0]), requests)
    expect("a value", server.ask("GET", NAMES[0]), VALUE)
    return figures


# Name, workload, pipeline depth, and a request count that takes one or two seconds.
CASES = [
    ("EVALSHA, fixed-window limiter", limiter, 1, 80_000),
    ("EVALSHA, fixed-window limiter", limiter, 16, 240_000),
    ("SETBIT in 1 KiB", setbit, 1, 64_000),
    ("SETBIT in 1 KiB", setbit, 16, 320_000),
    ("PUBLISH to 100 subscribers", publish, 1, 1_600),
    ("PUBLISH to 100 subscribers", publish, 16, 16_000),
    ("GET", get, 1, 100_000),
    ("GET", get, 16, 1_200_000),
]


def measure(programs, rounds, load, requests, depth):
    runs, names = {name: [] for name in programs}, list(programs)
    for _ in range(rounds):
        for name in names:
            with contextlib.ExitStack() as stack:
                runs[name].append(load(Server(stack, programs[name]), requests, depth))
        names.append(names.pop(0))

    def spread(values):
        return {"median": statistics.median(values), "min": min(values), "max": max(values)}

    return {name: {figure: spread([run[figure] for run in own]) for figure in own[0]} for name, own in runs.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="where kvd is")
    parser.add_argument("--older", type=Path, help="an older kvd binary, which takes part in GET")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of requests")
    parser.add_argument("--only", choices=sorted({case[1].__name__ for case in CASES}), help="one load; writes no file")
    parser.add_argument("--output", type=Path, default="docs/bench/redis.json")
    options = parser.parse_args()
    both = {"redis-server": "redis-server", "kvd": (options.bin_dir / "kvd").resolve()}
    programs = both | ({"older kvd": options.older.resolve()} if options.older else {})
    versions = {name: output(program, "--version") for name, program in programs.items()}
    os.sched_setaffinity(0, CORES[1:] or CORES)

    print("| request | depth |" + "".join(f" {name}: CPU, us | requests/s |" for name in programs))
    print("|---|--:|" + "--:|--:|" * len(programs))
    cases = []
    for name, load, depth, requests in CASES:
        if options.only not in (None, load.__name__):
            continue
        whole = CONNECTIONS * depth
        requests = max(1, round(requests * options.scale / whole)) * whole
        servers = measure(programs if load is get else both, options.rounds, load, requests, depth)
        cases.append({"name": name, "depth": depth, "requests": requests, "servers": servers})
        cells = "".join(f" {own['cpu_us']['median']:.2f} | {own['per_second']['median']:,.0f} |" for own in servers.values())
        print(f"| {name} | {depth} |{cells}" + " | |" * (len(programs) - len(servers)), flush=True)
    if not options.only:
        summary = {"versions": versions, "cores": len(CORES), "rounds": options.rounds, "cases": cases}
        options.output.write_text(json.dumps(summary, indent=1) + "\n")


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
