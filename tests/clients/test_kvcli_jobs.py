"""Does everyday jobs with kvcli in each mode, with tokens, and through a follower if there is one."""

import json
import secrets
import subprocess
from dataclasses import dataclass

import pytest

from harness.checks import wait_until
from harness.cluster import Cluster, Mode, new_cluster
from harness.commands import output, run
from harness.process import Lab, Process, spawn
from harness.programs import program
from harness.server import Server

pytestmark = [pytest.mark.parametrize("mode", list(Mode)), pytest.mark.needs("redis-cli")]

# The command under a lock records its revision, and runs until the file `done` exists.
HOLD = 'echo "$KVD_LOCK_REVISION" > "$0"; until [ -e done ]; do sleep 0.1; done; exit 42'


@dataclass(frozen=True)
class User:
    """Runs kvcli with a token that may use only the keys and channels that start with `app/`."""

    lab: Lab
    cluster: Cluster[Server]
    entry: Server
    environment: dict[str, str]

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        return run(self.lab.kvcli, *arguments, environment=self.environment)

    def ok(self, *arguments: object) -> str:
        return output(self.lab.kvcli, *arguments, environment=self.environment)

    def as_admin(self, *arguments: object) -> str:
        return output(self.lab.kvcli, *arguments, environment=self.entry.client_environment())

    def start(self, name: str, *arguments: object) -> Process:
        return spawn(self.lab, name, self.lab.kvcli, *arguments, environment=self.environment)

    def read(self, name: str) -> str:
        path = self.lab.directory / name
        return path.read_text() if path.exists() else ""

    def wait_for(self, name: str, text: str) -> None:
        wait_until(f"{text!r} in {name}", lambda: text in self.read(name))


@pytest.fixture
def user(lab: Lab, mode: Mode) -> User:
    cluster = new_cluster(lab, mode, token=secrets.token_hex(16)).start_and_wait()
    cluster.wait_until_balanced()

    entry = cluster.leader() if mode is Mode.STANDALONE else cluster.follower()
    token = output(lab.kvd, "token", "create", "--config", entry.config, "app", "--write=app/")
    urls = [entry.url, *(node.url for node in cluster.nodes if node is not entry)]
    created = User(lab, cluster, entry, {"KVD_URL": ",".join(urls), "KVD_TOKEN": token})
    wait_until("the token to be valid", lambda: created.run("whoami").returncode == 0)
    return created


def test_a_lock_and_a_subscription_outlast_the_leader(user: User, mode: Mode) -> None:
    subscriber = user.start("subscriber", "subscribe", "app/news", "--allow-gaps")
    first = user.start("first", "lock", "app/lock", "--ttl", "20s", "--", "sh", "-c", HOLD, "first.revision")
    user.wait_for("first.revision", "\n")
    user.wait_for("subscriber.log", "subscribed")
    second = user.start("second", "lock", "app/lock", "--", "sh", "-c", HOLD, "second.revision")
    user.wait_for("second.log", "waiting: the lock `app/lock` is held by process")
    assert user.run("lock", "app/lock", "--no-wait", "--", "true").returncode == 5
    assert user.run("lock", "other/lock", "--", "true").returncode == 6

    if mode is not Mode.STANDALONE:
        user.cluster.leader("app/lock").kill()
        user.cluster.leader("app/lock")

    def expiry() -> int:
        result = user.run("ttl", "app/lock", "--json")
        return int(json.loads(result.stdout)["expires_at_ms"]) if result.returncode == 0 else 0

    wait_until("the lock to be readable", expiry)
    before = expiry()
    wait_until("the lock to be renewed", lambda: expiry() > before + 1_000)
    first.expect_running()
    assert user.read("second.revision") == ""

    (user.lab.directory / "done").touch()
    assert (first.wait(), second.wait()) == (42, 42)
    assert int(user.read("first.revision")) < int(user.read("second.revision"))
    assert user.run("exists", "app/lock").returncode == 1

    wait_until("a message to be received", lambda: user.run("publish", "app/news", "after").stdout.strip() == "1")
    user.wait_for("subscriber.log", "app/news\tafter\n")
    subscriber.expect_running()


def test_events_prefixes_and_administration(user: User) -> None:
    check_messages(user)
    check_watch(user)
    check_prefixes(user)
    check_clients(user)
    check_settings_and_hot_keys(user)


def check_messages(user: User) -> None:
    subscriber = user.start("subscriber", "subscribe", "--pattern", "app/*", "--count", 2, "-o", "ndjson")
    user.wait_for("subscriber.log", "subscribed")
    assert user.ok("publish", "app/a,b", "one\ntwo") == "1"
    assert user.entry.call("PUBLISH", "app/bytes", b"\xff") == 1
    subscriber.wait_for_success()

    assert [json.loads(line) for line in user.read("subscriber.log").splitlines()[1:]] == [
        {"channel": "app/a,b", "pattern": "app/*", "message": "one\ntwo"},
        {"channel": "app/bytes", "pattern": "app/*", "message_b64": "/w=="},
    ]
    assert user.run("subscribe", "other").returncode == 6
    assert user.run("publish", "other", "text").returncode == 6


def check_watch(user: User) -> None:
    watch = user.start("watch", "watch", "app/config/", "--", "sh", "-c", "cat >> changed")

    def is_watching() -> bool:
        user.ok("set", "app/config/ready=1")
        return "ready" in user.read("changed")

    wait_until("the watch to start", is_watching)
    user.ok("set", "-k", "app/config/$(touch hacked)", "--value", "1")
    user.wait_for("changed", "app/config/$(touch hacked)\n")
    assert not (user.lab.directory / "hacked").exists()
    watch.kill()


def check_prefixes(user: User) -> None:
    # These are more keys than one batch has.
    file = user.lab.directory / "keys.env"
    file.write_text("".join(f"K{number}={number}\n" for number in range(2_500)))
    user.ok("import", file, "--prefix", "app/old/")
    assert user.ok("diff", "app/old/", "-f", file) == ""
    user.ok("add", "--type", "zset", "app/old/scores", "ada", "0.1")

    assert json.loads(user.ok("expire", "--prefix", "app/old/", "1h", "--json")) == {"keys": 2_501, "changed": 2_501}
    user.ok("copy", "--prefix", "app/old/", "app/new/")
    assert user.ok("diff", "app/old/", "app/new/") == ""
    assert 0 < int(user.ok("ttl", "app/new/scores")) <= 3_600_000
    user.ok("persist", "--prefix", "app/new/")
    assert user.ok("ttl", "app/new/K7") == "none"

    user.ok("set", "app/new/K7=changed,app/new/extra=1")
    user.ok("delete", "app/new/K8")
    differences = user.run("diff", "app/old/", "app/new/")
    assert (differences.returncode, differences.stdout) == (1, "~\tK7\n-\tK8\n+\textra\n")
    assert user.run("copy", "--prefix", "app/old/", "other/").returncode == 6


def check_clients(user: User) -> None:
    assert user.run("clients").returncode == 6
    subscriber = user.start("closed", "subscribe", "app/news", "--allow-gaps")
    user.wait_for("closed.log", "subscribed")

    with user.entry.connect() as connection:
        connection.call("CLIENT", "SETNAME", "worker")
        connection.call("SET", "app/a", 1)
        clients = json.loads(user.as_admin("clients", "--json"))["clients"]
        [worker] = [client for client in clients if client["name"] == "worker"]
        [stream] = [client for client in clients if client["state"] == "streaming"]
        assert (worker["protocol"], stream["protocol"], stream["user"]) == ("resp", "http", "app")

        user.as_admin("clients", "close", worker["address"])
        with pytest.raises(ConnectionError):
            wait_until("the connection to close", lambda: connection.call("PING") is None)

    user.as_admin("clients", "close", stream["id"])
    user.wait_for("closed.log", "subscribed again")
    assert user.entry.kvcli("clients", "close", stream["id"]).returncode == 1
    subscriber.kill()


def check_settings_and_hot_keys(user: User) -> None:
    assert user.run("config", "set", "memory.max", "1GiB").returncode == 6
    user.as_admin("config", "set", "memory.max", "1GiB")
    user.as_admin("config", "set", "maxmemory-policy", "allkeys-lru")
    user.as_admin("config", "set", "slow_log.threshold", "25ms")
    assert user.as_admin("config", "get", "maxmemory") == str(1 << 30)
    settings = json.loads(user.as_admin("config", "get", "--json"))
    assert (settings["memory.policy"], settings["slow_log.threshold"]) == ("evict", "25ms")

    leader = user.cluster.leader("app/new/K1")

    def is_hot() -> bool:
        leader.call("GET", "app/new/K1")
        return bool(leader.call("OBJECT", "FREQ", "app/new/K1") >= 10)

    wait_until("the key to be hot", is_hot, interval_s=0.01)
    cli = [program("redis-cli"), "-p", user.entry.resp_port, "-a", user.entry.token, "--no-auth-warning"]
    summary = output(*cli, "--hotkeys").partition("summary")[2]
    assert "app/new/K1" in summary.partition("hot key found")[2].splitlines()[0]
