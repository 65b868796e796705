"""The redis-py writer. See writers.py for its argument and environment."""

import itertools
import os
import sys
import time
from typing import Any

from redis import RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

MASTER_NAME = "mymaster"

# Without timeouts, a client waits indefinitely for a server that is stopped or unreachable.
TIMEOUT_SECONDS = float(os.environ.get("TIMEOUT_SECONDS", "2"))
TIMEOUTS: dict[str, Any] = {"socket_timeout": TIMEOUT_SECONDS, "socket_connect_timeout": TIMEOUT_SECONDS}

# By default, redis-py tries a failed Sentinel three more times, with pauses of several seconds, before it asks the next one.
SENTINEL_OPTIONS = {**TIMEOUTS, "retry": Retry(NoBackoff(), 0)}


def main() -> None:
    name = sys.argv[1]
    pause_seconds = float(os.environ["PAUSE_SECONDS"])

    addresses = [address.split(":") for address in os.environ["SENTINELS"].split(",")]
    sentinel = Sentinel([(host, int(port)) for host, port in addresses], sentinel_kwargs=SENTINEL_OPTIONS)
    master = sentinel.master_for(MASTER_NAME, **TIMEOUTS)

    with open(os.environ["RECORD"], "a", buffering=1) as record:
        for number in itertools.count():
            try:
                master.set(f"{name}:{number}", number)
            except RedisError as error:
                print(f"write {number} was not acknowledged: {error!r}", file=sys.stderr)
            else:
                record.write(f"{number}\n")
            time.sleep(pause_seconds)


if __name__ == "__main__":
    main()
