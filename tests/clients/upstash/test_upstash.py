"""Tests Upstash's clients and rate limiters on a standalone server, through a follower and with partitions.

Usage: run.py KVD SCRIPT. SCRIPT is a copy of clients.mjs in a directory that has the packages of package.json.
"""

import contextlib
import ipaddress
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from upstash_ratelimit import FixedWindow, Ratelimit, SlidingWindow, TokenBucket
from upstash_redis import Redis
from upstash_redis.errors import UpstashError

ROUTE = "/v1/redis"

# The flags of `kvd cluster init` in each mode.
MODES: dict[str, list[str] | None] = {"a standalone server": None, "a follower": [], "partitions": ["--partitions=2"]}

# No window ends during a test.
WINDOW_DAYS = 10_000
LIMIT = 3

# Only a test that fails waits this long.
TIMEOUT_SECONDS = 600

PEER_PORTS = itertools.count(17_490)


def unique_peer_address() -> str:
    """Returns a loopback address that only this process uses. Its port is below the ephemeral range."""
    return f"{ipaddress.IPv4Address(0x7F40_0000 + os.getpid())}:{next(PEER_PORTS)}"


class Store:
    """A store that requires a token. `url` is that of its last server. Closing `stack` stops the servers."""

    def __init__(self, stack: contextlib.ExitStack, kvd: str, init_flags: list[str] | None) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.stack = stack
        self.kvd = kvd
        self.environment = {"KVD_CONFIG": "/dev/null", "KVD_SECURITY__TOKENS": str(directory / "tokens.toml")}
        # With the default timeout, a busy machine would cause elections.
        self.environment["KVD_CLUSTER__ELECTION_TIMEOUT"] = "5s"

        first = directory / "first"
        self.token = self.run(first, "token", "create", "all", "--write")
        self.prefix_token = self.run(first, "token", "create", "app", "--write=app:")
        if init_flags is None:
            self.url = self.serve(first)
            return

        leader_address = unique_peer_address()
        self.run(first, "cluster", "init", leader_address, *init_flags)
        self.serve(first)

        second = directory / "second"
        second.mkdir()
        shutil.copy(first / "cluster.secret", second)
        self.url = self.serve(second, "--cluster", unique_peer_address(), "--join", leader_address)

        # A request can fail while the replicas and leaders of partitions move to the new node.
        status = [str(Path(kvd).with_name("kvcli")), "--url", self.url.removesuffix(ROUTE), "status", "--wait", "--quiet"]
        subprocess.run(status, env={**self.environment, "KVD_TOKEN": self.token}, stdout=subprocess.DEVNULL, check=True)

    def run(self, data_dir: Path, *words: str) -> str:
        command = [self.kvd, *words, f"--data-dir={data_dir}"]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            sys.exit(f"error: kvd {' '.join(words)} failed: {done.stderr}")
        return done.stdout.strip()

    def serve(self, data_dir: Path, *flags: str) -> str:
        """Starts a server, waits until it is ready, and returns the URL for Upstash's clients."""
        command = [self.kvd, "serve", "--listen=127.0.0.1:0", "--resp=off", "--log-format=json", "--log-level=error"]
        process = subprocess.Popen([*command, f"--data-dir={data_dir}", *flags], env=self.environment, stdout=subprocess.PIPE)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)

        assert process.stdout
        startup = process.stdout.readline() or sys.exit(f"error: kvd exited with status {process.wait()}")
        return f"http://{json.loads(startup)['listen'][0]}{ROUTE}"


def expect(found: object, expected: object) -> None:
    assert found == expected, f"expected {expected!r}, found {found!r}"


def expect_error(call: Callable[[], object], text: str) -> None:
    try:
        result = call()
    except UpstashError as error:
        assert text in str(error), f"expected an error with {text!r}, found {error}"
    else:
        raise AssertionError(f"expected an error with {text!r}, found {result!r}")


def commands(redis: Redis) -> None:
    expect(redis.set("text", "Zürich", ex=3_600), True)
    expect(redis.set("status", "OK"), True)
    expect(redis.mget("text", "status", "none"), ["Zürich", "OK", None])
    expect(redis.ping(), "PONG")
    redis.hset("user", values={"name": "Ada", "age": 36})
    expect(redis.hgetall("user"), {"name": "Ada", "age": "36"})
    redis.zadd("scores", {"ada": 1.5, "bob": 2})
    expect(redis.zrange("scores", 0, 0, rev=True, withscores=True), [("bob", 2.0)])
    expect(redis.incrby("large", 2**63 - 1), 2**63 - 1)

    for count, batch in enumerate((redis.pipeline(), redis.multi()), start=1):
        batch.incr("counter").hget("user", "name")
        expect(batch.exec(), [count, "Ada"])
    expect(redis.eval("return {redis.call('incr', KEYS[1]), {ARGV[1]}}", ["counter"], ["nested"]), [3, ["nested"]])
    expect_error(lambda: redis.incr("user"), "WRONGTYPE")


def rate_limiters(redis: Redis) -> None:
    for limiter in (
        FixedWindow(LIMIT, WINDOW_DAYS, "d"),
        SlidingWindow(LIMIT, WINDOW_DAYS, "d"),
        TokenBucket(max_tokens=LIMIT, refill_rate=1, interval=WINDOW_DAYS, unit="d"),
    ):
        ratelimit = Ratelimit(redis, limiter, prefix=type(limiter).__name__)
        expect([ratelimit.limit("ada").allowed for _ in range(2 * LIMIT)], LIMIT * [True] + LIMIT * [False])
        expect(ratelimit.get_remaining("ada"), 0)
        expect(ratelimit.limit("bob").remaining, LIMIT - 1)


def check(store: Store, mode: str, script: str) -> None:
    redis = Redis(store.url, store.token)
    commands(redis)
    rate_limiters(redis)
    expect_error(lambda: Redis(store.url, "wrong").get("a"), "invalid token")
    expect_error(lambda: Redis(store.url, store.prefix_token).get("other"), "NOPERM")

    environment = {
        **os.environ,
        "UPSTASH_REDIS_REST_URL": store.url,
        "UPSTASH_REDIS_REST_TOKEN": store.token,
        "KVD_PREFIX_TOKEN": store.prefix_token,
        "KVD_MODE": mode,
    }
    subprocess.run(["node", script], env=environment, check=True)


def main() -> None:
    kvd, script = sys.argv[1:]
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"error: the test has not ended after {TIMEOUT_SECONDS} s"))
    signal.alarm(TIMEOUT_SECONDS)

    for mode, init_flags in MODES.items():
        with contextlib.ExitStack() as stack:
            check(Store(stack, kvd, init_flags), mode, script)
        print(f"Upstash's clients and rate limiters work with {mode}", flush=True)


if __name__ == "__main__":
    main()
