"""Runs a command while holding a lock. The lock expires after a minute, so a holder that crashes cannot block others."""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import requests

from kvd import TIMEOUT_S, check, key_url, session


def try_acquire(key: str) -> requests.Response | None:
    """Creates the lock's key. Returns None if the key exists, which means that another client holds the lock."""
    headers = {"If-None-Match": "*", "Kvd-TTL": "1m"}
    response = session.put(key_url("keys", key), data=f"process {os.getpid()}", headers=headers, timeout=TIMEOUT_S)
    return None if response.status_code == 412 else check(response)


def release(key: str, etag: str) -> None:
    """Deletes the lock's key, unless the lock has expired. Another client may hold it by then."""
    response = session.delete(key_url("keys", key), headers={"If-Match": etag}, timeout=TIMEOUT_S)
    if response.status_code == 412:
        raise RuntimeError("the lock was lost before the work was done")
    check(response)


@contextmanager
def lock(key: str) -> Iterator[int]:
    """Waits for the lock, and yields a fencing token: a number that is higher for each new holder."""
    while (acquired := try_acquire(key)) is None:
        print("waiting for the lock", file=sys.stderr)
        time.sleep(0.5)

    try:
        yield int(acquired.headers["Kvd-Revision"])
    finally:
        release(key, acquired.headers["ETag"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("key")
    parser.add_argument("command")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()

    with lock(options.key) as fencing_token:
        environment = os.environ | {"FENCING_TOKEN": str(fencing_token)}
        return subprocess.call([options.command, *options.arguments], env=environment)


if __name__ == "__main__":
    sys.exit(main())
