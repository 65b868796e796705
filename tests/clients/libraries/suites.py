"""Defines the library tests to run and their known differences. Each suite installs its dependencies and returns its parts."""

import json
import os
from dataclasses import dataclass, field
from pathlib import Path

from clients.libraries import install
from clients.libraries.install import FOR_REDIS, FOR_VALKEY
from harness.commands import output
from harness.programs import program

# Tests that may fail without the error for a feature that kvd leaves out: the reason, text that the failure must contain, and
# the test names.
KNOWN = [
    (
        "an invalidation can arrive after the writer's answer",
        " in [b'barbar'",
        ["test_get_from_given_cache", "test_hash_get_from_given_cache"],
    ),
    (
        "a key can stay readable for about 5 ms after its expiry time",
        "assert 'value' is None",
        ["test_check_and_set_with_int_ttl"],
    ),
    (
        "the test clears its flag after it has sent the task, so it fails on any server if the worker is faster",
        "assert assertion_result",
        ["test_replaced_task_nesting_level_0", "test_replaced_task_nesting_level_1"],
    ),
]


@dataclass
class Part:
    """One test process, which gets its own server."""

    name: str
    version: str
    runner: str
    directory: Path
    command: list
    # Scenarios are written for kvd. All other tests are the library's own.
    is_scenario: bool = False
    # The server with which kvd is compared.
    peer: str = "redis-server"
    port: int = 6379
    environment: dict = field(default_factory=dict)


PYTEST = ("-m", "pytest")
# Python waits for its child processes when it exits, so a failed test that leaves a worker running would make pytest hang.
PYTEST_WITHOUT_WAITING = ("-u", "-c", "import os, pytest; os._exit(pytest.main())")


def pytest_command(*arguments, launcher=PYTEST, family=FOR_REDIS):
    plugins = ["pytest_asyncio.plugin", "pytest_mock", "pytest_timeout"]
    options = ["-oaddopts=", "-ocache_dir={report}.cache", "-ofilterwarnings=ignore", "--timeout=60", "--tb=short"]
    options += [f"-p{plugin}" for plugin in plugins]
    return [program(family.python), *launcher, "--junitxml={report}", *options, *arguments]


def pytest(package, name, *arguments, fixtures="", launcher=PYTEST, family=FOR_REDIS, **more):
    directory = install.python_source(package, fixtures, family)
    command = pytest_command(*arguments, launcher=launcher, family=family)
    return Part(name, install.python_version(package, family), "pytest", directory, command, peer=family.peer, **more)


def pytest_scenarios(version, tests, family=FOR_REDIS):
    # The settings and fixtures in tests/ belong to another virtual environment.
    command = pytest_command("--noconftest", f"--config-file={os.devnull}", "--rootdir=.", tests, family=family)
    return Part("scenarios", version, "pytest", family.directory, command, is_scenario=True, peer=family.peer)


def python_scenarios(package, group):
    return pytest_scenarios(install.python_version(package, FOR_REDIS), f"scenarios.py::{group}")


def valkey_scenarios(package, file):
    return pytest_scenarios(install.python_version(package, FOR_VALKEY), file, FOR_VALKEY)


def node_scenarios(package, file, family=FOR_REDIS):
    command = ["node", "--test", "--test-timeout=500000", "--test-reporter=junit", "--test-reporter-destination={report}", file]
    version = json.loads((program(family.node_packages) / package / "package.json").read_text())["version"]
    return Part("scenarios", version, "node", family.directory, command, is_scenario=True, peer=family.peer)


# The tests of redis-py that are named after a command on collections, or after a kind of collection.
COLLECTION_TESTS = " or ".join(
    f"test_{prefix}"
    for prefix in (
        "h z x bz bl br pf geodist_units sort scan type lindex linsert llen lmove lmpop lpop lpos lpush lrange lrem "
        "lset ltrim rpop rpush sadd scard sdiff sinter sismember smembers smismember smove spop srandmember srem sscan "
        "sunion binary_lists client_unblock "
    ).split()
)


def redis_py():
    def part(name, protocol, *tests):
        return pytest("redis", f"{name}-resp{protocol}", f"--protocol={protocol}", "-m", "not onlycluster", *tests)

    for protocol in (2, 3):
        for name in ("lock", "pipeline", "scripting", "pubsub"):
            yield part(name, protocol, f"tests/test_{name}.py")
        yield part("collections", protocol, "tests/test_commands.py", "tests/test_hash.py", "-k", COLLECTION_TESTS)
    yield part("asyncio", 3, *(f"tests/test_asyncio/test_{name}.py" for name in ("lock", "pipeline", "scripting")))
    yield part("cache", 3, "tests/test_cache.py::TestCache")
    yield python_scenarios("redis", "TestRedisPy")


def django_redis():
    # Django reads its settings once in a process. The other settings need sentinels or a socket, or only encode values differently.
    for name, settings in (("default", "sqlite"), ("herd", "sqlite_herd"), ("sharded", "sqlite_sharding")):
        chosen = f"[{settings}] or [{settings}- or -{settings}]"
        if name == "sharded":
            # This client does not support sorted sets with any server.
            chosen = f"({chosen}) and not sorted_sets"
        yield pytest("django-redis", name, "-pxdist.plugin", "-k", chosen, "tests")
    yield python_scenarios("django-redis", "TestDjangoRedis")


def django_valkey():
    # The other settings need sentinels, a cluster or a socket, or only change how keys and values are encoded.
    plugins = ["-ppytest_django.plugin", "-panyio.pytest_plugin"]
    for name, settings, tests in (
        ("default", "sqlite", ["tests", "--ignore=tests/tests_async", "--ignore=tests/tests_cluster"]),
        ("async", "sqlite_async", ["tests/tests_async"]),
    ):
        yield pytest("django-valkey", name, *plugins, f"--ds=tests.settings.{settings}", *tests, family=FOR_VALKEY)
    yield valkey_scenarios("django-valkey", "django_scenarios.py")


def dogpile():
    # With this variable set, a broken server fails the tests. Without it, they are skipped.
    tests = ["tests/cache/test_redis_backend.py", "-k", "not RedisConnectionTest"]
    yield pytest("dogpile.cache", "backend", *tests, environment={"DOGPILE_REDIS_PORT": "6379"})


def aiocache():
    yield pytest("aiocache", "acceptance", "-m", "redis", "tests/acceptance")


# The tests of `limits` start a server through Docker. This fixture skips that step, because the server is already running.
NO_DOCKER = """

@pytest.fixture(scope="session")
def docker_services():
    import types

    return types.SimpleNamespace(start=lambda name: None)
"""


def limits():
    options = ["-ppytest_lazy_fixtures.plugin", "-m", "redis", "-k", "not uds"]
    for name, tests in (
        ("sync", ["tests/test_storage.py", "tests/test_strategy.py"]),
        ("async", ["tests/aio/test_storage.py", "tests/aio/test_strategy.py"]),
        ("concurrency", ["tests/integration"]),
    ):
        yield pytest("limits", name, *options, *tests, fixtures=NO_DOCKER, port=7379)


def celery():
    environment = {"TEST_BROKER": "redis://127.0.0.1:6379/2", "TEST_BACKEND": "redis://127.0.0.1:6379/1", "C_FORCE_ROOT": "1"}
    canvas = [f"t/integration/test_canvas.py::test_{name}" for name in ("link_error", "result_set", "group")]
    # These test the worker's log and its control messages, and fail with redis-server too.
    tasks = ["t/integration/test_tasks.py", "-k", "not test_trace_log_arguments and not test_revoked_by_headers_complex_canvas"]
    for name, tests in (("tasks", tasks), ("canvas", canvas)):
        yield pytest("celery", name, "-pcelery.contrib.pytest", *tests, environment=environment)


def kombu():
    # Some test classes need a Sentinel.
    tests = ["t/integration/test_redis.py", "t/integration/test_redis_brpop_qos.py", "-k", "not Sentinel"]
    yield pytest("kombu", "transport", *tests)


def rq():
    # The tests start `rq` as a program.
    environment = {"PATH": f"{program('libraries-python').parent}:{os.environ['PATH']}"}
    # The pool's tests are last. If one of them fails, it leaves a worker that takes the jobs of later tests.
    workers = ["tests/test_worker.py", "tests/test_spawn_worker.py", "tests/test_worker_pool.py"]
    yield pytest("rq", "workers", *workers, launcher=PYTEST_WITHOUT_WAITING, environment=environment)
    yield pytest("rq", "queues", "tests", *(f"--ignore={file}" for file in workers), environment=environment)


def huey():
    yield pytest("huey", "storage", "huey/tests/test_storage.py", "-k", "Redis")


def channels_redis():
    yield pytest("channels_redis", "layers", "tests/test_core.py", "tests/test_pubsub.py")


def sidekiq():
    ruby = program("sidekiq")
    yield pytest_scenarios(output(ruby, "-rsidekiq", "-e", "print Sidekiq::VERSION"), "sidekiq_scenarios.py")


def php_sessions():
    version = output(program("php"), "-r", "echo phpversion('redis');")
    directory = install.phpredis_source(version)
    command = [program("php"), "tests/TestRedis.php", "--nocolors", "--test", "testSession"]
    # Without arguments, the processes that the tests start look for a module that was built in the source tree.
    yield Part("sessions", version, "php", directory, command, environment={"TEST_PHP_ARGS": "-q"})


# The slowest come first. The packages of npm, Litestar and streaQ have no tests, so those libraries get scenarios.
SUITES = {
    "celery": celery,
    "rq": rq,
    "kombu": kombu,
    "php-sessions": php_sessions,
    "limits": limits,
    "django-redis": django_redis,
    "django-valkey": django_valkey,
    "dogpile.cache": dogpile,
    "aiocache": aiocache,
    "redis-py": redis_py,
    "huey": huey,
    "channels_redis": channels_redis,
    "bullmq": lambda: [node_scenarios("bullmq", "bullmq.mjs")],
    "sidekiq": sidekiq,
    "rate-limiter-flexible": lambda: [node_scenarios("rate-limiter-flexible", "flexible.mjs")],
    "express-rate-limit": lambda: [node_scenarios("express-rate-limit", "express.mjs")],
    "node-redis": lambda: [node_scenarios("redis", "node_redis.mjs")],
    "streaq": lambda: [valkey_scenarios("streaq", "streaq_scenarios.py")],
    "litestar": lambda: [valkey_scenarios("litestar", "litestar_scenarios.py")],
    "rate-limiter-flexible-valkey": lambda: [node_scenarios("rate-limiter-flexible", "flexible.mjs", FOR_VALKEY)],
}
