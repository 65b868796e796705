#!/usr/bin/env python3
"""Compares the CPU time and memory of collections and large strings with the newest Valkey and Redis.

The servers run as in peers.py. For each type and size, the servers are filled once, and the rounds then alternate between them.
Names and values have 14 bytes. A ratio is the median of kvd's result divided by that of each round's better peer.
"""

import argparse
import contextlib
import os
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from peers import CORES, INSTALL, Program, Server, encode, expect, newest, output, wait_until

NAME, VALUE, REQUESTS, PER_COMMAND = "m:__rand_int__", "v:__rand_int__", 160_000, 100

# Collections smaller than this are repeated under other keys, so that the servers' fixed buffers do not distort their memory.
MEMBERS_MIN = 5_000_000

JOBS = 1_000

# Each program enqueues JOBS jobs at the port in its first argument, runs them, and prints how many have finished.
RQ_JOBS = f"""import sys, redis, rq
queue = rq.Queue(connection=redis.Redis(port=int(sys.argv[1])))
for number in range({JOBS}): queue.enqueue("math.sqrt", number)
rq.SimpleWorker([queue], connection=queue.connection).work(burst=True, logging_level="ERROR")
print(queue.finished_job_registry.count)"""
BULLMQ_JOBS = f"""import {{ Queue, Worker }} from 'bullmq';
const connection = {{ host: '127.0.0.1', port: Number(process.argv[1]) }}, queue = new Queue('jobs', {{ connection }});
for (let number = 0; number < {JOBS}; number++) await queue.add('job', {{ number }});
const worker = new Worker('jobs', async (job) => job.data.number, {{ connection, concurrency: 10 }});
let finished = 0;
await new Promise((resolve) => worker.on('completed', () => ++finished === {JOBS} && resolve()));
console.log(await queue.getCompletedCount());
await Promise.all([worker.close(), queue.close()]);"""


@dataclass(frozen=True)
class DataType:
    name: str
    # The command that adds members, and its arguments for one member. `%012d` stands for the member's number.
    add: str
    member: list[str]
    length: str
    # The commands to measure. `@` stands for the key, and `;` separates commands that are sent in turn.
    read: str
    write: str


TYPES = [
    DataType("hash", "HSET", ["m:%012d", "v:%012d"], "HLEN", f"HGET @ {NAME}", f"HSET @ {NAME} {VALUE}"),
    DataType("set", "SADD", ["m:%012d"], "SCARD", f"SISMEMBER @ {NAME}", f"SREM @ {NAME} ; SADD @ {NAME}"),
    DataType("zset", "ZADD", ["%012d", "m:%012d"], "ZCARD", f"ZSCORE @ {NAME}", f"ZADD @ __rand_int__ {NAME}"),
    DataType("list", "RPUSH", ["m:%012d"], "LLEN", "LRANGE @ 0 9", f"LPUSH @ {NAME} ; RPOP @"),
    DataType("stream", "XADD", ["*", "f", "v:%012d"], "XLEN", "XRANGE @ - + COUNT 10", f"XADD @ * f {VALUE}"),
]


def pipe(server: Server, chunks: Iterable[bytes]) -> None:
    """Sends encoded commands, and fails if any reply is an error."""
    command = [str(server.tools / "valkey-cli"), "-p", str(server.port), "--pipe"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as client:
        assert client.stdin is not None
        client.stdin.writelines(chunks)
    expect("the exit status of valkey-cli --pipe", client.returncode, 0)


def additions(kind: DataType, key: str, size: int) -> Iterator[bytes]:
    """Returns the encoded commands that add `size` members."""
    count = 1 if kind.add == "XADD" else PER_COMMAND
    words = [word.replace("%012d", "#" * 12) for word in kind.member] * count
    template = encode(kind.add, key, *words).replace(b"#" * 12, b"%012d")
    places = sum("%" in word for word in kind.member)
    for first in range(0, size, count):
        yield template % tuple(number for number in range(first, first + count) for _ in range(places))


def fill(server: Server, kind: DataType, size: int, commands: list[bytes], keys: int) -> float:
    """Fills a server, and returns its resident memory per member."""
    before = server.resident_bytes()
    pipe(server, commands)
    expect("members", server.ask(kind.length, f"key{keys - 1}"), str(size))
    server.wait_for_background_work()
    # Give the server time to return its buffers.
    time.sleep(3)
    return (server.resident_bytes() - before) / (size * keys)


def print_row(title: str, size: int, unit: str, results: list[list[float]]) -> None:
    ratio = statistics.median(ours / min(theirs) for ours, *theirs in zip(*results, strict=True))
    medians = map(statistics.median, results)
    cells = "".join((f" {median:,.0f}" if median >= 100 else f" {median:#.3g}") + f" {unit} |" for median in medians)
    print(f"| {title} | {size:,} |{cells} {ratio:.2f} |", flush=True)


def alternate(servers: list[Server], rounds: int, measure: Callable[[Server], float]) -> list[list[float]]:
    results: list[list[float]] = [[] for _ in servers]
    for turn in range(rounds):
        for offset in range(len(servers)):
            at = (turn + offset) % len(servers)
            with servers[at].alone(servers):
                results[at].append(measure(servers[at]))
    return results


def compare_type(servers: list[Server], kind: DataType, size: int, rounds: int) -> None:
    # A stream takes a command for each entry, so small streams are repeated less often.
    keys = max(1, MEMBERS_MIN // size // (5 if kind.add == "XADD" else 1))
    commands = [command for key in range(keys) for command in additions(kind, f"key{key}", size)]
    memory = [[fill(server, kind, size, commands, keys)] for server in servers]
    print_row(f"Memory per member of a {kind.name}", size, "B", memory)
    cases = [(kind.read, 1), (kind.write, 1)] + ([(kind.write, 2)] if keys > 1 else [])
    for sequence, used in cases:
        # With two keys, consecutive commands never have the same key.
        load = " ; ".join(command.replace("@", f"key{key}") for command in sequence.split(" ; ") for key in range(used))

        # The writes of one key in a pipeline can share a commit.
        commits_min = 0 if sequence == kind.read else REQUESTS // (32 if used == 1 else 4)

        def measure(server: Server, load: str = load, commits_min: int = commits_min) -> float:
            with server.committing(commits_min):
                return server.cpu_us(REQUESTS, lambda: server.benchmark(REQUESTS, 16, *load.split(), keys=size))

        title = " and ".join(command.split()[0] for command in sequence.split(" ; "))
        print_row(title + (", two keys in turn" if used > 1 else ""), size, "us", alternate(servers, rounds, measure))


def compare_strings(servers: list[Server], rounds: int) -> None:
    def append(server: Server, depth: int) -> float:
        server.ask("DEL", "log")
        with server.committing(20_000):
            return server.cpu_us(20_000, lambda: server.benchmark(20_000, depth, "APPEND", "log", "x" * 32, connections=1))

    def setbit(server: Server) -> float:
        server.ask("SETBIT", "bits", 2**26, 1)
        words = ["SETBIT", "bits", 2**25, 1, ";", "SETBIT", "bits", 2**25, 0]
        with server.committing(16_000):
            return server.cpu_us(32_000, lambda: server.benchmark(32_000, 16, *words))

    print_row("APPEND of 32 bytes, not pipelined", 20_000, "us", alternate(servers, rounds, lambda server: append(server, 1)))
    print_row("APPEND of 32 bytes", 20_000, "us", alternate(servers, rounds, lambda server: append(server, 16)))
    print_row("SETBIT", 2**26, "us", alternate(servers, rounds, setbit))


def compare_jobs(servers: list[Server], libraries: Path, rounds: int) -> None:
    if not (libraries / "python").is_dir():
        sys.exit(f"error: {libraries} has no libraries. Install them with: make test-libraries")
    programs = {
        "RQ": [str(libraries.absolute() / "python/bin/python"), "-c", RQ_JOBS],
        "BullMQ": ["node", "--input-type=module", "--eval", BULLMQ_JOBS],
    }
    for name, program in programs.items():

        def measure(server: Server, program: list[str] = program) -> float:
            def load() -> None:
                printed = subprocess.check_output([*program, str(server.port)], cwd=libraries / "node", text=True)
                expect("finished jobs", printed.strip(), str(JOBS))

            server.ask("FLUSHALL")
            # Adding a job and finishing it are separate commits.
            with server.committing(2 * JOBS):
                return server.cpu_us(JOBS, load)

        print_row(f"A job through {name}", JOBS, "us", alternate(servers, rounds, measure))


def longest_get_ms(server: Server, work: Callable[[], object]) -> float:
    """Returns the longest latency of consecutive GETs of a small key while `work` runs."""
    worker, longest = threading.Thread(target=work), 0.0
    with socket.create_connection(("127.0.0.1", server.port)) as connection:
        worker.start()
        while worker.is_alive():
            begun = time.perf_counter()
            connection.sendall(encode("GET", "other"))
            expect("the reply to GET", connection.recv(16), b"$-1\r\n")
            longest = max(longest, time.perf_counter() - begun)
            time.sleep(0.000_2)
    return longest * 1e3


def report_delays(server: Server, size: int) -> None:
    def remove(*words: object) -> None:
        expect("the reply", server.ask(*words), "1")
        time.sleep(3)

    commands = list(additions(TYPES[0], "big", size))
    print(f"\n| Longest GET of another key, beside a hash of {size:,} fields | Latency |\n|---|--:|")
    cases: list[tuple[str, bool, Callable[[], object]]] = [
        ("Nothing else, for 3 seconds", True, lambda: time.sleep(3)),
        ("Snapshot", False, lambda: server.ask("SAVE")),
        ("DEL", False, lambda: remove("DEL", "big")),
        ("Expiry", True, lambda: remove("PEXPIRE", "big", 100)),
    ]
    for title, needs_fill, work in cases:
        if needs_fill:
            pipe(server, commands)
            time.sleep(3)
            wait_until("the snapshot", lambda: "rdb_bgsave_in_progress:1" not in server.ask("INFO", "persistence"))
        print(f"| {title} | {longest_get_ms(server, work):.1f} ms |", flush=True)


def report_scaling(kvd: Program, tools: Path, rounds: int) -> None:
    """Two clients each overwrite the fields of a hash of their own. They send prepared bytes, and share the server's cores."""
    size = 100_000
    writes = [
        b"".join(encode("HSET", f"key{key}", f"m:{number * 7_919 % size:012}", f"v:{number:012}") for number in range(4 * size))
        for key in range(2)
    ]

    def rate(cores: list[int]) -> float:
        os.sched_setaffinity(0, cores)
        with contextlib.ExitStack() as stack:
            server = Server(stack, kvd, tools, cores=cores)
            clients = [threading.Thread(target=pipe, args=(server, [commands])) for commands in writes]
            # The writes of one key in a pipeline can share a commit.
            with server.committing(len(clients)):
                begun = time.monotonic()
                for client in clients:
                    client.start()
                for client in clients:
                    client.join()
                took = time.monotonic() - begun
            expect("fields", [server.ask("HLEN", f"key{key}") for key in range(2)], [str(size)] * 2)
            return 1 / took

    ratio = statistics.median(rate(CORES[:2]) / rate(CORES[:1]) for _ in range(rounds))
    print(f"\nHSET on two hashes with two cores, relative to one core: {ratio:.2f}")


def main() -> None:
    parts = [kind.name for kind in TYPES] + ["string", "jobs", "delays", "scaling"]
    parser = argparse.ArgumentParser(description=__doc__, epilog=INSTALL, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd")
    parser.add_argument("--peers", type=Path, default="target/peers", help="a directory whose */bin is searched, like PATH")
    parser.add_argument("--libraries", type=Path, default="target/test-libraries", help="as installed by make test-libraries")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--sizes", type=int, nargs="+", default=[100, 100_000, 5_000_000], help="multiples of 100")
    parser.add_argument("--only", nargs="+", choices=parts, default=parts, help="the parts to run")
    options = parser.parse_args()
    directories = [*options.peers.glob("*/bin"), *map(Path, os.get_exec_path())]
    path, valkey = (options.bin_dir / "kvd").resolve(), newest("Valkey", directories)
    programs = [Program("kvd", output(path, "--version").split()[-1], path), valkey, newest("Redis", directories)]
    tools = valkey.path.parent
    os.sched_setaffinity(0, CORES[1:])

    print("| Work | Size |" + "".join(f" {program.name} {program.version} |" for program in programs) + " kvd / better peer |")
    print("|---|" + "--:|" * (len(programs) + 2))
    for kind in (kind for kind in TYPES if kind.name in options.only):
        for size in options.sizes:
            with contextlib.ExitStack() as stack:
                compare_type([Server(stack, program, tools) for program in programs], kind, size, options.rounds)
    if "string" in options.only:
        with contextlib.ExitStack() as stack:
            compare_strings([Server(stack, program, tools) for program in programs], options.rounds)
    if "jobs" in options.only:
        with contextlib.ExitStack() as stack:
            compare_jobs([Server(stack, program, tools) for program in programs], options.libraries, options.rounds)
    if "delays" in options.only:
        with contextlib.ExitStack() as stack:
            report_delays(Server(stack, programs[0], tools, cores=CORES), 2 * max(options.sizes))
    if "scaling" in options.only:
        report_scaling(programs[0], tools, options.rounds)


if __name__ == "__main__":
    main()
