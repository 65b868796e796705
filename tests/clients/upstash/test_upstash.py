"""Tests Upstash's clients and rate limiters on a standalone server, through a follower and with partitions."""

import secrets
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from upstash_ratelimit import FixedWindow, Ratelimit, SlidingWindow, TokenBucket
from upstash_redis import Redis
from upstash_redis.errors import UpstashError

from harness.checks import TIMEOUT_S
from harness.cluster import Mode, new_cluster
from harness.commands import output
from harness.process import Lab
from harness.programs import program
from harness.server import Settings

pytestmark = pytest.mark.parametrize("mode", list(Mode), scope="module")

# No window ends during a test.
WINDOW_DAYS = 10_000
LIMIT = 3


@dataclass(frozen=True)
class Endpoint:
    url: str
    # Can write all keys.
    token: str
    # Can write only the keys that begin with `app:`.
    prefix_token: str


@pytest.fixture(scope="module")
def endpoint(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory, mode: Mode) -> Iterator[Endpoint]:
    """The tests of a mode share one store, because its first election takes seconds. They use different keys."""
    with ExitStack() as cleanup:
        lab = Lab(pytestconfig.option.bin_dir.resolve(), tmp_path_factory.mktemp(mode), cleanup)
        yield start_store(lab, mode)


def start_store(lab: Lab, mode: Mode) -> Endpoint:
    """Starts a store that requires a token and has no RESP port. In a cluster, the URL is that of a follower."""
    settings: Settings = {"resp.listen": "off"}
    if mode is not Mode.STANDALONE:
        # With the default timeout, a busy machine would cause elections.
        settings["cluster.election_timeout"] = "5s"
    cluster = new_cluster(lab, mode, settings, size=2, partitions=2, token=secrets.token_hex(16))
    cluster.start_and_wait().wait_until_balanced()

    node = cluster.leader() if mode is Mode.STANDALONE else cluster.follower()
    create_token = [lab.kvd, "token", "create", "--config", node.config]
    token = output(*create_token, "all", "--write")
    prefix_token = output(*create_token, "app", "--write=app:")
    return Endpoint(f"{node.url}/v1/redis", token, prefix_token)


@pytest.fixture
def redis(endpoint: Endpoint) -> Iterator[Redis]:
    """Yields Upstash's Python client. It has no timeout, so an alarm ends a test that hangs."""
    previous_handler = signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"the test has not ended after {TIMEOUT_S} s"))
    signal.alarm(TIMEOUT_S)
    yield Redis(endpoint.url, endpoint.token)
    signal.alarm(0)
    signal.signal(signal.SIGALRM, previous_handler)


def test_python_client(endpoint: Endpoint, redis: Redis) -> None:
    # The annotation of `set` wrongly promises a string.
    assert redis.set("text", "Zürich", ex=3_600) is True  # type: ignore[comparison-overlap]
    assert redis.set("status", "OK") is True  # type: ignore[comparison-overlap]
    assert redis.mget("text", "status", "none") == ["Zürich", "OK", None]
    assert redis.ping() == "PONG"
    redis.hset("user", values={"name": "Ada", "age": 36})
    assert redis.hgetall("user") == {"name": "Ada", "age": "36"}
    redis.zadd("scores", {"ada": 1.5, "bob": 2})
    assert redis.zrange("scores", 0, 0, rev=True, withscores=True) == [("bob", 2.0)]
    assert redis.incrby("large", 2**63 - 1) == 2**63 - 1

    for count, batch in enumerate((redis.pipeline(), redis.multi()), start=1):
        batch.incr("counter").hget("user", "name")
        assert batch.exec() == [count, "Ada"]
    assert redis.eval("return {redis.call('incr', KEYS[1]), {ARGV[1]}}", ["counter"], ["nested"]) == [3, ["nested"]]

    with pytest.raises(UpstashError, match="WRONGTYPE"):
        redis.incr("user")
    with pytest.raises(UpstashError, match="invalid token"):
        Redis(endpoint.url, "wrong").get("a")
    with pytest.raises(UpstashError, match="NOPERM"):
        Redis(endpoint.url, endpoint.prefix_token).get("other")


def test_python_rate_limiters(redis: Redis) -> None:
    for limiter in (
        FixedWindow(LIMIT, WINDOW_DAYS, "d"),
        SlidingWindow(LIMIT, WINDOW_DAYS, "d"),
        TokenBucket(max_tokens=LIMIT, refill_rate=1, interval=WINDOW_DAYS, unit="d"),
    ):
        name = type(limiter).__name__
        ratelimit = Ratelimit(redis, limiter, prefix=name)
        assert [ratelimit.limit("ada").allowed for _ in range(2 * LIMIT)] == LIMIT * [True] + LIMIT * [False], name
        assert ratelimit.get_remaining("ada") == 0, name
        assert ratelimit.limit("bob").remaining == LIMIT - 1, name


@pytest.mark.needs("test-packages")
def test_javascript_client_and_rate_limiters(endpoint: Endpoint, mode: Mode) -> None:
    environment = {
        "UPSTASH_REDIS_REST_URL": endpoint.url,
        "UPSTASH_REDIS_REST_TOKEN": endpoint.token,
        "KVD_PREFIX_TOKEN": endpoint.prefix_token,
        "KVD_MODE": mode,
    }
    output(program("node"), Path(__file__).with_name("clients.mjs"), environment=environment)
