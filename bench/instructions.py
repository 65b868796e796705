"""Counts the instructions, locked instructions and cache misses per request of kvd's worker thread, with valgrind.

The counts do not depend on the machine's load. The server has a journal. Each case uses random keys and changing values, and a
case of a write fails unless the revision advances. Needs valgrind and a C compiler.

The cases `rest-*` use 50 connections without pipelining. All other cases use one connection.

The cases `cluster-*` and `partitions-*` count all threads of one of three nodes, which leads the groups of the keys that are
written. Their counts include timers and heartbeats, so they grow on a busy machine. They simulate no caches, because that
would slow the node down until it loses its leaderships.
"""

import itertools
import json
import random
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import driver
from workloads import rest_requests
from workloads.http_pipeline import HttpPipeline, encode_http
from workloads.rest_requests import CONNECTIONS, RestRequest
from workloads.scripts import TOKEN_BUCKET, sha

from harness.checks import Failure, wait_while
from harness.cluster import SLOTS, Cluster, Mode, slot_of
from harness.commands import output
from harness.process import Lab, temporary_lab
from harness.programs import program
from harness.resp import Argument, encode
from harness.server import UNAVAILABLE, Server, Settings

KEYS = 4_096
VALUE_BYTES = 64
REQUESTS = 1_024
DEPTH = 16
NODES = 3
# With the default of 64, a node under valgrind is too slow to keep its leaderships.
PARTITIONS = 6
# How long nodes may take to form a cluster and place its leaders, under valgrind.
FORMATION_SECONDS = 300
REPORT_SECONDS = 2
# The longest election timeout keeps the slow node in the lead, and has the fewest heartbeats.
ELECTION_SECONDS = 5

# The simulated caches are fixed, so that all machines count the same. The last level has the size of a usual L2 cache.
CACHES = ["--I1=32768,8,64", "--D1=32768,8,64", "--LL=1048576,16,64"]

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
    # The number of partitions of a store with several nodes, 0 for a cluster without partitions, or None for a standalone server.
    partitions: int | None = None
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
        lambda: fill_members("HSET", "hash", KEYS, 10, lambda number: [number, "v" * 14]),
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
    Case("cluster-set-1", "SET in a cluster, not pipelined", set_string, depth=1, requests=512, partitions=0),
    Case("cluster-set", "SET in a cluster", set_string, requests=4_096, partitions=0),
    Case("partitions-set-1", "SET in partitions, not pipelined", set_string, depth=1, requests=512, partitions=PARTITIONS),
    Case("partitions-set", "SET in partitions", set_string, partitions=PARTITIONS),
]


def callgrind(work: Path, *options: str) -> list[str]:
    """Returns the start of a command that writes its profiles to `work`."""
    command = [str(program("valgrind")), "--quiet", "--tool=callgrind", "--instr-atstart=no", "--collect-bus=yes"]
    return [*command, "--compress-strings=no", f"--callgrind-out-file={work}/profile", *options]


def profile(server: Server, send: Callable[[], None], revision: Callable[[], int], commits_min: float) -> list[Path]:
    """Counts one call of `send` in an instrumented process, and returns the profiles."""
    work = server.lab.directory
    for stale in work.glob("profile.*"):
        stale.unlink()

    before = revision()
    # The first run warms up the server and the simulated caches.
    send()
    output("callgrind_control", "--zero", server.pid)
    send()
    output("callgrind_control", "--dump", server.pid)

    commits = revision() - before
    if commits < 2 * commits_min:
        raise Failure(f"expected at least {2 * commits_min:.0f} commits in two runs, found {commits}")
    return list(work.glob("profile.*"))


class Session:
    """A standalone server under callgrind, with one connection for each protocol."""

    def __init__(self, lab: Lab, fsync: str, has_tokens: bool) -> None:
        library = lab.directory / "slow_clock.so"
        output("cc", "-O2", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slow_clock.c"))
        # valgrind counts `rep movsb` once for each byte, so glibc must copy with vector instructions instead.
        environment = {"LD_PRELOAD": str(library), "GLIBC_TUNABLES": "glibc.cpu.x86_rep_movsb_threshold=1000000000"}
        wrapper = callgrind(lab.directory, "--separate-threads=yes", "--cache-sim=yes", *CACHES)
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
        output("callgrind_control", "--instr=on", self.server.pid)
        threads = profile(self.server, send, self.revision, case.commits_min * case.requests)
        output("callgrind_control", "--instr=off", self.server.pid)

        runtimes = [path for path in threads if "tokio::runtime::io::driver" in path.read_text()]
        return max(runtimes, key=lambda path: totals(path)["Ir"])


class ClusterSession:
    """Three nodes, of which the first runs under callgrind and has the client's connection.

    It uses only settings and routes that release 0.1.2 has, so that it can compare old builds too.
    """

    def __init__(self, lab: Lab, partitions: int) -> None:
        self.partitions = partitions
        settings: Settings = {"server.workers": 1, "cluster.election_timeout": f"{ELECTION_SECONDS}s"}
        self.measured = Server(lab, "measured", settings, wrapper=callgrind(lab.directory, "--fair-sched=yes"))
        self.others = [Server(lab, f"node{number}", settings) for number in range(1, NODES)]
        for node in Cluster([self.measured, *self.others], Mode.PARTITIONS if partitions else Mode.CLUSTER, partitions).nodes:
            node.start()
        self.wait_for("the nodes", self.is_healthy)

        # Instrumenting stalls the node, which can cost it its leaderships.
        output("callgrind_control", "--instr=on", self.measured.pid)
        time.sleep(2 * ELECTION_SECONDS)
        self.wait_for("the instrumented node", self.is_healthy)
        self.wait_for("the leaders", self.are_leaders_placed if partitions else self.take_leadership)

        self.resp = lab.cleanup.enter_context(self.measured.connect())
        # The server closes a new connection that stays silent.
        self.resp.call("PING")

    def wait_for(self, what: str, is_done: Callable[[], bool]) -> None:
        def find_problem() -> str | None:
            self.measured.expect_running()
            try:
                return None if is_done() else f"still waiting for {what}. {self.measured.log_tail()}"
            except UNAVAILABLE as error:
                return f"still waiting for {what}: {error}"

        wait_while(find_problem, FORMATION_SECONDS, interval_s=0.5)

    def call(self, path: str, method: str = "GET") -> Any:
        """Sends a request to a node that is not measured."""
        return json.loads(self.others[0].request(method, f"/v1/{path}", timeout_s=30) or "null")

    def is_healthy(self) -> bool:
        health = self.call("health")
        return bool(health["healthy"] and health["copies"] == NODES)

    def are_leaders_placed(self) -> bool:
        return all(place["leader"] == place["wanted"][0] for place in self.call("partitions")["partitions"])

    def first_member(self) -> Any:
        members = self.call("cluster")["members"]
        return next(member for member in members if member["address"] == self.measured.cluster_address)

    def take_leadership(self) -> bool:
        """Returns whether the first node is the leader, and otherwise asks for a transfer."""
        member = self.first_member()
        if member["role"] == "leader":
            return True

        self.call(f"admin/lead?member={member['id']}", "POST")
        return False

    def led_partitions(self) -> set[int]:
        """Returns the partitions that the first node leads. A cluster without partitions counts as partition 0."""
        member = self.first_member()
        if not self.partitions:
            return {0} if member["role"] == "leader" else set()

        places = self.call("partitions")["partitions"]
        return {place["number"] for place in places if place["leader"] == member["id"]}

    def partition_of(self, request: bytes) -> int:
        name = request.split(b"\r\n")[4]
        return slot_of(name.decode()) * self.partitions // SLOTS

    def revision(self) -> int:
        """Returns the number of commits in all groups."""
        if not self.partitions:
            return int(self.call("stats")["revision"])

        # The revisions of partitions come from the nodes' periodic reports.
        time.sleep(REPORT_SECONDS)
        return sum(place["revision"] for place in self.call("partitions")["partitions"])

    def measure(self, case: Case) -> Path:
        """Runs a case, and returns the profile of all threads of the first node."""
        led = self.led_partitions()
        if not led:
            raise Failure("expected the measured node to be a leader, found a follower")
        requests = (request for request in iter(case.request, None) if self.partition_of(request) in led)

        def send() -> None:
            for _ in range(case.requests // case.depth):
                self.resp.send_encoded(b"".join(itertools.islice(requests, case.depth)))
                self.resp.skip(case.depth)

        try:
            [path] = profile(self.measured, send, self.revision, case.commits_min * case.requests)
        except Failure as error:
            raise Failure(f"{error}\n{self.measured.log_tail()}") from error

        if self.led_partitions() != led:
            raise Failure("a leader changed during the measurement; run it again on a quieter machine")
        return path


def totals(profile: Path) -> dict[str, int]:
    """Returns the total of each event in a profile, which omits zeros at the end."""
    lines = dict(line.split(": ", 1) for line in profile.read_text().splitlines() if line.startswith(("events: ", "totals: ")))
    counts = itertools.chain(map(int, lines["totals"].split()), itertools.repeat(0))
    return dict(zip(lines["events"].split(), counts, strict=False))


def report(subject: Session | ClusterSession, case: Case, profiles: Path | None) -> None:
    """Measures a case, and prints its row of the table."""
    try:
        path = subject.measure(case)
    except Failure as error:
        raise Failure(f"{case.title}: {error}") from error

    events = totals(path)
    misses = events["ILmr"] + events["DLmr"] + events["DLmw"] if "ILmr" in events else None
    cells = ["" if count is None else f"{count / case.requests:,.0f}" for count in (events["Ir"], events["Ge"], misses)]
    driver.print_row(case.title, *cells)
    if profiles:
        profiles.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, profiles / case.name)


def main() -> None:
    parser = driver.new_parser(__doc__, parts=[case.name for case in CASES])
    parser.add_argument("--tokens", action="store_true", help="Send a token with every request, and skip the clusters")
    parser.add_argument("--profiles", type=Path, help="Copy each case's profile to this directory, for callgrind_annotate")
    options = parser.parse_args()
    cases = [case for case in CASES if case.name in options.only]
    if options.tokens:
        cases = [case for case in cases if case.partitions is None]

    driver.print_header("Request", "Instructions", "Locked instructions", "L2 misses")
    for (fsync, partitions), group in itertools.groupby(cases, lambda case: (case.fsync, case.partitions)):
        with temporary_lab(options.bin_dir) as lab:
            subject = Session(lab, fsync, options.tokens) if partitions is None else ClusterSession(lab, partitions)
            for case in group:
                report(subject, case, options.profiles)


if __name__ == "__main__":
    driver.run(main)
