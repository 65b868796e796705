"""Clients that write and read unique keys, and the check that no acknowledged write was lost."""

import http.client
import json
import random
import ssl
import threading
import time
from collections.abc import Callable

from harness.checks import wait_while
from harness.resp import Connection, is_error

CLIENTS = 3
TIMEOUT_SECONDS = 15


def request(
    address: str,
    method: str,
    path: str,
    token: str = "",
    body: str | None = None,
    *,
    tls: bool = False,
    timeout: float = TIMEOUT_SECONDS,
) -> tuple[int, str]:
    """Sends a request on a new connection. The status is 0 if there was no response."""
    connection = http.client.HTTPConnection(address, 7480, timeout=timeout)
    if tls:
        # Like the kubelet's probes, these tests do not verify certificates.
        connection = http.client.HTTPSConnection(address, 7480, timeout=timeout, context=ssl._create_unverified_context())
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        connection.request(method, path, body, headers | ({"Content-Type": "application/json"} if method == "POST" else {}))
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        return 0, repr(error)
    finally:
        connection.close()


def find_master(address: str, *, tls: bool = False) -> str:
    """Returns the HOST:PORT that a node reports to Sentinel clients, or an empty string if it reports no leader."""
    with Connection(26679, address, tls=ssl._create_unverified_context() if tls else None) as connection:
        [reply] = connection.pipeline([("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")])
    return b":".join(reply).decode() if isinstance(reply, list) else ""


def find_slot_owners(address: str, token: str) -> set[str]:
    """Returns the HOST:PORT of each node that a node reports to Redis Cluster clients."""
    with Connection(6679, address) as connection:
        _, ranges = connection.pipeline([("AUTH", token), ("CLUSTER", "SLOTS")])
    if is_error(ranges):
        return set()
    return {f"{host.decode()}:{port}" for _, _, *owners in ranges for host, port, *_ in owners}


class Load:
    """Each request goes to a random one of `endpoints()`, and is retried once."""

    def __init__(self, endpoints: Callable[[], list[str]], token: str, *, tls: bool = False) -> None:
        self.endpoints, self.token, self.is_stopped = endpoints, token, False
        self.tls = tls
        self.acknowledged: list[str] = []
        self.failures: list[str] = []
        self.stale: list[str] = []
        self.threads = [threading.Thread(target=self.work, args=(number,), daemon=True) for number in range(CLIENTS)]
        for thread in self.threads:
            thread.start()

    def send(self, method: str, path: str, body: str | None = None) -> tuple[int, str]:
        status, text = 0, "no endpoint is ready"
        for _ in range(2):
            if addresses := self.endpoints():
                status, text = request(random.choice(addresses), method, path, self.token, body, tls=self.tls)
            if 0 < status < 500:
                return status, text
        self.failures.append(f"{time.strftime('%X')} {method} {path}: {status} {text}")
        return 0, text

    def work(self, client: int) -> None:
        number = 0
        while not self.is_stopped:
            number += 1
            key = f"{client}-{number}"
            if self.send("PUT", f"/v1/keys/{key}", key)[0] in (200, 201, 204):
                self.acknowledged.append(key)
                status, value = self.send("GET", f"/v1/keys/{key}")
                if status != 0 and value != key:
                    self.stale.append(f"{key}: {status} {value}")
            time.sleep(0.05)

    def check(self, step: str, *, may_fail: bool = False) -> None:
        """Checks that writes continue, and that every acknowledged one can be read. `may_fail` tolerates failed requests."""
        goal = len(self.acknowledged) + 20
        wait_while(lambda: f"{step}: writes have stopped: {self.failures[-3:]}" if len(self.acknowledged) < goal else None, 60)

        keys = list(self.acknowledged)
        for first in range(0, len(keys), 1_000):
            some = keys[first : first + 1_000]
            status, text = self.send("POST", "/v1/mget", json.dumps({"keys": some}))
            assert status == 200, f"{step}: {text}"
            assert [item.get("value") for item in json.loads(text)["items"]] == some, f"{step}: acknowledged writes were lost"

        failures, self.failures = self.failures, []
        assert not self.stale, f"{step}: reads missed a write: {self.stale[:3]}"
        assert may_fail or not failures, f"{step}: {len(failures)} requests failed twice: {failures[:3]}"
        print(f"{time.strftime('%X')} ok: {step} ({len(keys)} acknowledged writes, {len(failures)} failed requests)", flush=True)

    def stop(self) -> None:
        self.is_stopped = True
        for thread in self.threads:
            thread.join()
