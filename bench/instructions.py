"""Counts the instructions, locked instructions and cache misses per request of kvd's worker thread, with valgrind.

The counts do not depend on the machine's load. The server has a journal. Each case uses random keys and changing values, and a
case of a write fails unless the revision advances. Needs valgrind and a C compiler.

The cases `rest-*` use 50 connections without pipelining. All other cases use one connection.
"""

import itertools
import json
import math
import random
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import driver
from workloads import rest_requests
from workloads.http_pipeline import HttpPipeline, encode_http
from workloads.rest_requests import CONNECTIONS, RestRequest
from workloads.scripts import LIMITER, SCRIPTS, TOKEN_BUCKET, sha
from workloads.store import check_commits

from harness.checks import Failure
from harness.commands import output
from harness.process import Lab, temporary_lab
from harness.programs import program
from harness.resp import Argument, encode
from harness.server import Server, Settings

KEYS = 4_096
VALUE_BYTES = 64
REQUESTS = 1_024
DEPTH = 16

CALLGRIND = ["--quiet", "--tool=callgrind", "--instr-atstart=no", "--collect-bus=yes", "--compress-strings=no"]
# The simulated caches are fixed, so that all machines count the same. The last level has the size of a usual L2 cache.
CACHES = ["--cache-sim=yes", "--I1=32768,8,64", "--D1=32768,8,64", "--LL=1048576,16,64"]

RANDOM = random.Random(0)
SERIAL = itertools.count(1)


def key(name: str, count: int = KEYS) -> str:
    return f"{name}:{RANDOM.randrange(count):06}"


def value() -> str:
    return f"{next(SERIAL):0{VALUE_BYTES}}"


def fill(command: str, name: str, count: int, *words: Argument) -> list[bytes]:
    return [encode(command, f"{name}:{number:06}", *words) for number in range(count)]


def fill_members(command: str, name: str, keys: int, size: int, member: Callable[[int], list[Argument]]) -> list[bytes]:
    """Returns the commands that create collections of `size` members each."""
    requests = []
    for first in range(0, size, 500):
        words = [word for number in range(first, min(first + 500, size)) for word in member(number)]
        requests += fill(command, name, keys, *words)
    return requests


def fill_strings() -> list[bytes]:
    return fill("SET", "key", KEYS, "v" * VALUE_BYTES)


def fill_sessions() -> list[bytes]:
    return fill("SET", "session", 1_024, "v" * 4_000, "EX", 3_600)


def fill_hashes() -> list[bytes]:
    return fill_members("HSET", "hash", KEYS, 10, lambda number: [number, "v" * 14])


def distinct_keys() -> list[str]:
    return [f"key:{number:06}" for number in RANDOM.sample(range(KEYS), 100)]


@dataclass(frozen=True)
class Case:
    name: str
    title: str
    request: Callable[[], bytes] = bytes
    setup: Callable[[], list[bytes]] = list
    # The share of the requests that must commit. Consecutive writes of one collection can share a commit.
    commits_min: float = 0.9
    depth: int = DEPTH
    is_http: bool = False
    # The replies to one request.
    replies: int = 1
    requests: int = REQUESTS
    fsync: str = "interval"
    # A request that many connections send. It replaces `request` and `setup`.
    rest: RestRequest | None = None


def rest_case(request: RestRequest) -> Case:
    commits_min = 0.9 if request.writes else 0
    return Case(f"rest-{request.name}", request.title, commits_min=commits_min, requests=20 * CONNECTIONS, rest=request)


def set_string() -> bytes:
    return encode("SET", key("key"), value())


def get_string() -> bytes:
    return encode("GET", key("key"))


def get_over_http() -> bytes:
    return encode_http(f"GET /v1/keys/{key('key')}")


def put_over_http() -> bytes:
    return encode_http(f"PUT /v1/keys/{key('key')}", value(), "application/octet-stream")


def mset_over_http() -> bytes:
    return encode_http("POST /v1/mset", json.dumps({"items": [{"key": name, "value": value()} for name in distinct_keys()]}))


def count_in_multi() -> bytes:
    counter = key("window")
    return encode("MULTI") + encode("INCR", counter) + encode("EXPIRE", counter, 60) + encode("EXEC")


CASES = [
    Case("get-1", "GET, not pipelined", get_string, fill_strings, commits_min=0, depth=1),
    Case("get", "GET", get_string, fill_strings, commits_min=0),
    Case("set-1", "SET, not pipelined", set_string, fill_strings, depth=1),
    Case("set", "SET", set_string, fill_strings),
    Case("set-always", "SET with `--fsync always`", set_string, fill_strings, fsync="always"),
    Case("incr", "INCR", lambda: encode("INCR", key("counter")), lambda: fill("SET", "counter", KEYS, 1)),
    Case("expire", "EXPIRE of 4 KB", lambda: encode("EXPIRE", key("session", 1_024), 3_600 + next(SERIAL)), fill_sessions),
    Case("getex", "GETEX of 4 KB", lambda: encode("GETEX", key("session", 1_024), "EX", 3_600 + next(SERIAL)), fill_sessions),
    Case(
        "hset",
        "HSET among 10 fields",
        lambda: encode("HSET", key("hash"), RANDOM.randrange(10), f"{next(SERIAL):014}"),
        fill_hashes,
    ),
    Case(
        "hset-large",
        "HSET among 50,000 fields",
        lambda: encode("HSET", f"table:{next(SERIAL) % 2:06}", key("field", 50_000), key("value", 1_000_000)),
        lambda: fill_members("HSET", "table", 2, 50_000, lambda number: [f"field:{number:06}", "v" * 12]),
    ),
    Case(
        "zincrby",
        "ZINCRBY among 100,000 members",
        lambda: encode("ZINCRBY", f"scores:{next(SERIAL) % 2:06}", RANDOM.randint(1, 1_000), key("player", 100_000)),
        lambda: fill_members("ZADD", "scores", 2, 100_000, lambda number: [number, f"player:{number:06}"]),
    ),
    Case(
        "lpush",
        "LPUSH",
        lambda: encode("LPUSH", key("list", 256), value()),
        lambda: fill_members("RPUSH", "list", 256, 200, lambda _: ["v" * VALUE_BYTES]),
    ),
    Case(
        "sadd",
        "SADD among 2,000 members",
        lambda: encode("SADD", key("set", 32), f"{next(SERIAL):014}"),
        lambda: fill_members("SADD", "set", 32, 2_000, lambda number: [f"member:{number:07}"]),
    ),
    Case("xadd", "XADD", lambda: encode("XADD", key("stream", 256), "*", "field", value())),
    Case(
        "setbit",
        "SETBIT in 8 KB",
        lambda: encode("SETBIT", key("bits", 256), RANDOM.randrange(64_000), 1),
        lambda: fill("SETBIT", "bits", 256, 63_999, 1),
    ),
    Case(
        "pfadd",
        "PFADD among 5,000 elements",
        lambda: encode("PFADD", key("visitors", 32), f"new:{next(SERIAL)}"),
        lambda: fill_members("PFADD", "visitors", 32, 5_000, lambda number: [number]),
        commits_min=0.7,
    ),
    Case("multi", "INCR and EXPIRE in MULTI", count_in_multi, lambda: fill("SET", "window", KEYS, 1), replies=4),
    Case(
        "script",
        "A token bucket in Lua",
        lambda: encode("EVALSHA", sha(TOKEN_BUCKET), 1, key("bucket", 1_024), 100, 10, next(SERIAL)),
        lambda: [encode("SCRIPT", "LOAD", TOKEN_BUCKET), *fill("HSET", "bucket", 1_024, "tokens", 100, "time", 0)],
    ),
    Case(
        "script-fraction",
        "A token bucket in Lua, with fractions",
        lambda: encode("EVALSHA", sha(TOKEN_BUCKET), 1, key("quota", 1_024), 100_000, 10, next(SERIAL)),
        lambda: [encode("SCRIPT", "LOAD", TOKEN_BUCKET), *fill("HSET", "quota", 1_024, "tokens", 50_000, "time", 0)],
    ),
    Case(
        "script-counter",
        "A fixed window in Lua",
        lambda: encode("EVALSHA", sha(LIMITER), 1, key("count"), 3_600, 100),
        lambda: [encode("SCRIPT", "LOAD", LIMITER), *fill("SET", "count", KEYS, 1)],
    ),
    Case(
        "script-read",
        "HGET in Lua",
        lambda: encode("EVALSHA_RO", sha(SCRIPTS["read_field"]), 1, key("hash"), RANDOM.randrange(10)),
        lambda: [encode("SCRIPT", "LOAD", SCRIPTS["read_field"]), *fill_hashes()],
        commits_min=0,
    ),
    Case("http-get-1", "GET over HTTP, not pipelined", get_over_http, fill_strings, commits_min=0, depth=1, is_http=True),
    Case("http-get", "GET over HTTP", get_over_http, fill_strings, commits_min=0, is_http=True),
    Case("put", "PUT, not pipelined", put_over_http, fill_strings, depth=1, is_http=True),
    Case("put-16", "PUT", put_over_http, fill_strings, is_http=True),
    Case(
        "mget",
        "`mget` of 100 keys as JSON",
        lambda: encode_http("POST /v1/mget", json.dumps({"keys": distinct_keys()})),
        fill_strings,
        commits_min=0,
        depth=1,
        is_http=True,
        requests=64,
    ),
    Case(
        "mset",
        "`mset` of 100 keys as JSON",
        mset_over_http,
        fill_strings,
        depth=1,
        is_http=True,
        requests=64,
    ),
    *map(rest_case, rest_requests.ROUTES + rest_requests.CLIENTS),
]


class Session:
    """A standalone server under callgrind, with one connection for each protocol."""

    def __init__(self, lab: Lab, fsync: str, has_tokens: bool) -> None:
        library = lab.directory / "slow_clock.so"
        output("cc", "-O2", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slow_clock.c"))
        # valgrind counts `rep movsb` once for each byte, so glibc must copy with vector instructions instead.
        environment = {"LD_PRELOAD": str(library), "GLIBC_TUNABLES": "glibc.cpu.x86_rep_movsb_threshold=1000000000"}
        wrapper = [str(program("valgrind")), *CALLGRIND, *CACHES]
        wrapper += ["--separate-threads=yes", f"--callgrind-out-file={lab.directory}/profile"]
        settings: Settings = {"server.workers": 1, "storage.fsync": fsync, "storage.snapshot_journal_bytes": "64GiB"}
        self.server = Server(lab, settings=settings, wrapper=wrapper, environment=environment)

        if has_tokens:
            self.server.configure({"security.tokens": str(lab.directory / "tokens.toml")})
            self.server.token = output(lab.kvd, "token", "create", "bench", "--read", "--write", "--config", self.server.config)

        self.server.start_and_wait()
        self.http = HttpPipeline(lab.cleanup, self.server)
        self.resp = lab.cleanup.enter_context(self.server.connect())

    def load(self, requests: list[bytes]) -> None:
        for first in range(0, len(requests), 64):
            pipeline = requests[first : first + 64]
            self.resp.send_encoded(b"".join(pipeline))
            for _ in pipeline:
                self.resp.receive_result()

    def revision(self) -> int:
        [stats] = self.http.exchange([encode_http("GET /v1/stats")])
        return int(json.loads(stats)["revision"])

    def send(self, case: Case) -> None:
        for _ in range(case.requests // case.depth):
            pipeline = [case.request() for _ in range(case.depth)]
            if case.is_http:
                self.http.exchange(pipeline)
                continue

            self.resp.send_encoded(b"".join(pipeline))
            if None in [self.resp.receive_result() for _ in range(case.depth * case.replies)]:
                raise Failure("expected a result, found a null")

    def measure(self, case: Case) -> Path:
        """Runs a case, and returns the profile of the worker thread."""
        if case.rest:
            return self.measure_rest(case, case.rest)

        self.load(case.setup())
        return self.count(case, lambda: self.send(case))

    def measure_rest(self, case: Case, request: RestRequest) -> Path:
        etag = rest_requests.prepare(self.server)
        with ExitStack() as stack:
            connections = [HttpPipeline(stack, self.server) for _ in range(CONNECTIONS)]

            def send() -> None:
                for _ in range(case.requests // CONNECTIONS):
                    for connection in connections:
                        connection.send([request.encode(etag)])
                    for connection in connections:
                        connection.receive(request.status)

            return self.count(case, send)

    def count(self, case: Case, send: Callable[[], None]) -> Path:
        """Counts one call of `send`, and returns the profile of the worker thread."""
        work = self.server.lab.directory
        for stale in work.glob("profile.*"):
            stale.unlink()

        output("callgrind_control", "--instr=on", self.server.pid)
        revision_before = self.revision()
        # The first run warms up the server and the simulated caches.
        send()
        output("callgrind_control", "--zero", self.server.pid)
        send()
        output("callgrind_control", "--dump", self.server.pid)
        check_commits(self.revision() - revision_before, math.ceil(2 * case.commits_min * case.requests))
        output("callgrind_control", "--instr=off", self.server.pid)

        runtimes = [path for path in work.glob("profile.*") if "tokio::runtime::io::driver" in path.read_text()]
        return max(runtimes, key=lambda path: totals(path)["Ir"])


def totals(profile: Path) -> dict[str, int]:
    """Returns the total of each event in a profile, which omits zeros at the end."""
    lines = dict(line.split(": ", 1) for line in profile.read_text().splitlines() if line.startswith(("events: ", "totals: ")))
    counts = itertools.chain(map(int, lines["totals"].split()), itertools.repeat(0))
    return dict(zip(lines["events"].split(), counts, strict=False))


def report(session: Session, case: Case, profiles: Path | None) -> None:
    """Measures a case, and prints its row of the table."""
    try:
        path = session.measure(case)
    except Failure as error:
        raise Failure(f"{case.title}: {error}") from error

    events = totals(path)
    misses = events["ILmr"] + events["DLmr"] + events["DLmw"]
    cells = [f"{count / case.requests:,.0f}" for count in (events["Ir"], events["Ge"], misses)]
    driver.print_row(case.title, *cells)
    if profiles:
        profiles.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, profiles / case.name)


def main() -> None:
    parser = driver.new_parser(__doc__, parts=[case.name for case in CASES])
    parser.add_argument("--tokens", action="store_true", help="Send a token with every request")
    parser.add_argument("--profiles", type=Path, help="Copy each case's profile to this directory, for callgrind_annotate")
    options = parser.parse_args()
    cases = [case for case in CASES if case.name in options.only]

    driver.print_header("Request", "Instructions", "Locked instructions", "L2 misses")
    for fsync, group in itertools.groupby(cases, lambda case: case.fsync):
        with temporary_lab(options.bin_dir) as lab:
            session = Session(lab, fsync, options.tokens)
            for case in group:
                report(session, case, options.profiles)


if __name__ == "__main__":
    driver.run(main)
