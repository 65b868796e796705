"""Compares the CPU time and memory of collections and large strings with the newest Valkey and Redis.

The servers run as in `make bench-redis`. For each type and size, the servers are filled once, and the rounds then alternate
between them. Names and values have 14 bytes. A ratio is the median of kvd's result divided by that of each round's better peer.
"""

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import driver
from driver import CORES, Program, expect_equal
from workloads.store import Store, pipe

from harness.checks import wait_until
from harness.commands import output
from harness.process import temporary_lab
from harness.programs import TESTS, program
from harness.resp import encode
from harness.usage import resident_bytes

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


def additions(kind: DataType, key: str, size: int) -> Iterator[bytes]:
    """Returns the encoded commands that add `size` members."""
    count = 1 if kind.add == "XADD" else PER_COMMAND
    words = [word.replace("%012d", "#" * 12) for word in kind.member] * count
    template = encode(kind.add, key, *words).replace(b"#" * 12, b"%012d")
    places = sum("%" in word for word in kind.member)
    for first in range(0, size, count):
        yield template % tuple(number for number in range(first, first + count) for _ in range(places))


def fill(server: Store, kind: DataType, size: int, commands: list[bytes], keys: int) -> float:
    """Fills a server, and returns its resident memory per member."""
    before = resident_bytes(server.pid)
    pipe(server, commands)
    expect_equal("members", server.call(kind.length, f"key{keys - 1}"), size)
    server.wait_for_background_work()
    # Give the server time to return its buffers.
    time.sleep(3)
    return (resident_bytes(server.pid) - before) / (size * keys)


def print_row(title: str, size: int, unit: str, results: list[list[float]]) -> None:
    driver.print_row(title, f"{size:,}", *driver.comparison_cells(results, unit))


def alternate(servers: list[Store], rounds: int, measure: Callable[[Store], float]) -> list[list[float]]:
    def measure_alone(server: Store) -> float:
        with server.alone(servers):
            return measure(server)

    return list(driver.alternate(rounds, servers, measure_alone).values())


def compare_type(servers: list[Store], kind: DataType, size: int, rounds: int) -> None:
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

        def measure(server: Store, load: str = load, commits_min: int = commits_min) -> float:
            with server.committing(commits_min):
                return server.cpu_us(REQUESTS, lambda: server.benchmark(REQUESTS, 16, *load.split(), keys=size))

        title = " and ".join(command.split()[0] for command in sequence.split(" ; "))
        print_row(title + (", two keys in turn" if used > 1 else ""), size, "us", alternate(servers, rounds, measure))


def compare_strings(servers: list[Store], rounds: int) -> None:
    def append(server: Store, depth: int) -> float:
        server.call("DEL", "log")
        with server.committing(20_000):
            return server.cpu_us(20_000, lambda: server.benchmark(20_000, depth, "APPEND", "log", "x" * 32, connections=1))

    def setbit(server: Store) -> float:
        server.call("SETBIT", "bits", 2**26, 1)
        words = f"SETBIT bits {2**25} 1 ; SETBIT bits {2**25} 0".split()
        with server.committing(16_000):
            return server.cpu_us(32_000, lambda: server.benchmark(32_000, 16, *words))

    print_row("APPEND of 32 bytes, not pipelined", 20_000, "us", alternate(servers, rounds, lambda server: append(server, 1)))
    print_row("APPEND of 32 bytes", 20_000, "us", alternate(servers, rounds, lambda server: append(server, 16)))
    print_row("SETBIT", 2**26, "us", alternate(servers, rounds, setbit))


def compare_jobs(servers: list[Store], rounds: int) -> None:
    program("test-packages")
    clients: dict[str, list[object]] = {
        "RQ": [program("libraries-python"), "-c", RQ_JOBS],
        "BullMQ": [program("node"), "--input-type=module", "--eval", BULLMQ_JOBS],
    }
    for name, client in clients.items():

        def measure(server: Store, client: list[object] = client) -> float:
            def load() -> None:
                # Node.js resolves the imports of an evaluated module from the working directory.
                expect_equal("finished jobs", output(*client, server.resp_port, directory=TESTS), str(JOBS))

            server.call("FLUSHALL")
            # Adding a job and finishing it are separate commits.
            with server.committing(2 * JOBS):
                return server.cpu_us(JOBS, load)

        print_row(f"A job through {name}", JOBS, "us", alternate(servers, rounds, measure))


def longest_get_ms(server: Store, work: Callable[[], object]) -> float:
    """Returns the longest latency of consecutive GETs of a small key while `work` runs."""
    longest = 0.0
    with server.connect() as connection, ThreadPoolExecutor() as threads:
        worker = threads.submit(work)
        while not worker.done():
            begun = time.perf_counter()
            expect_equal("the reply to GET", connection.call("GET", "other"), None)
            longest = max(longest, time.perf_counter() - begun)
            time.sleep(0.000_2)

    worker.result()
    return longest * 1e3


def report_delays(server: Store, size: int) -> None:
    def remove(*words: str | int) -> None:
        expect_equal("the reply", server.call(*words), 1)
        time.sleep(3)

    commands = list(additions(TYPES[0], "big", size))
    print()
    driver.print_header(f"Longest GET of another key, beside a hash of {size:,} fields", "Latency")
    cases: list[tuple[str, bool, Callable[[], object]]] = [
        ("Nothing else, for 3 seconds", True, lambda: time.sleep(3)),
        ("Snapshot", False, lambda: server.call("SAVE")),
        ("DEL", False, lambda: remove("DEL", "big")),
        ("Expiry", True, lambda: remove("PEXPIRE", "big", 100)),
    ]
    for title, needs_fill, work in cases:
        if needs_fill:
            pipe(server, commands)
            time.sleep(3)
            wait_until("the snapshot", lambda: not server.info("persistence")["rdb_bgsave_in_progress"])
        driver.print_row(title, f"{longest_get_ms(server, work):.1f} ms")


def report_scaling(kvd: Program, rounds: int) -> None:
    """Two clients each overwrite the fields of a hash of their own. They send prepared bytes, and share the server's cores."""
    size = 100_000
    writes = [
        b"".join(encode("HSET", f"key{key}", f"m:{number * 7_919 % size:012}", f"v:{number:012}") for number in range(4 * size))
        for key in range(2)
    ]

    def rate(core_count: int) -> float:
        with driver.pinned(CORES[:core_count]), temporary_lab(kvd.path.parent) as lab:
            server = Store(lab, kvd, cores=CORES[:core_count])
            # The writes of one key in a pipeline can share a commit.
            with server.committing(len(writes)), ThreadPoolExecutor(len(writes)) as threads:
                begun = time.monotonic()
                for client in [threads.submit(pipe, server, [commands]) for commands in writes]:
                    client.result()
                took = time.monotonic() - begun

            expect_equal("fields", [server.call("HLEN", f"key{key}") for key in range(2)], [size] * 2)
            return 1 / took

    ratio = driver.ratio(*driver.alternate(rounds, [2, 1], rate).values())
    print(f"\nHSET on two hashes with two cores, relative to one core: {ratio}")


def main() -> None:
    parts = [kind.name for kind in TYPES] + ["string", "jobs", "delays", "scaling"]
    parser = driver.new_parser(__doc__, rounds=5, parts=parts, has_peers=True)
    parser.add_argument("--sizes", type=int, nargs="+", default=[100, 100_000, 5_000_000], help="Set sizes, in multiples of 100")
    options = parser.parse_args()
    driver.expect_two_cores()
    kvd = driver.find_kvd(options.bin_dir)
    programs = [kvd, *driver.find_peers(options.peers)]
    os.sched_setaffinity(0, CORES[1:])

    driver.print_header("Work", "Size", *programs, "kvd / better peer")
    for kind in (kind for kind in TYPES if kind.name in options.only):
        for size in options.sizes:
            with temporary_lab(options.bin_dir) as lab:
                compare_type([Store(lab, build) for build in programs], kind, size, options.rounds)
    for name, compare in (("string", compare_strings), ("jobs", compare_jobs)):
        if name in options.only:
            with temporary_lab(options.bin_dir) as lab:
                compare([Store(lab, build) for build in programs], options.rounds)

    if "delays" in options.only:
        with temporary_lab(options.bin_dir) as lab:
            report_delays(Store(lab, kvd, cores=CORES), 2 * max(options.sizes))
    if "scaling" in options.only:
        report_scaling(kvd, options.rounds)


if __name__ == "__main__":
    driver.run(main)
