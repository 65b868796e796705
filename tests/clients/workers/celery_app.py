"""The Celery application. See applications.py for its environment.

As a program, its argument is `produce` or `list-reserved`.
"""

import base64
import itertools
import json
import os
import sys
import time

from celery import Celery  # type: ignore[import-not-found]
from kombu.exceptions import OperationalError  # type: ignore[import-not-found]
from redis import RedisError

from clients.sentinel.redis_py_writer import MASTER_NAME, SENTINEL_OPTIONS, TIMEOUT_SECONDS, TIMEOUTS

HASH_TAG = os.environ.get("HASH_TAG", "")
HELD_QUEUE = os.environ.get("HELD_QUEUE")
PAUSE_SECONDS = float(os.environ["PAUSE_SECONDS"])

app = Celery()
transport_options: dict[str, object] = {}

if "SENTINELS" in os.environ:
    app.conf.broker_url = ";".join(f"sentinel://{address}" for address in os.environ["SENTINELS"].split(","))
    transport_options.update(TIMEOUTS, master_name=MASTER_NAME, sentinel_kwargs=SENTINEL_OPTIONS)
    # A worker's BRPOP is not subject to the socket timeout. Only the health check notices that it gets no response.
    transport_options["health_check_interval"] = TIMEOUT_SECONDS
else:
    app.conf.broker_url = os.environ["SERVER_URL"]

if HASH_TAG:
    transport_options["global_keyprefix"] = HASH_TAG
app.conf.broker_transport_options = transport_options


def record(number: int) -> None:
    with open(os.environ["RECORD"], "a") as file:
        file.write(f"{number}\n")


def run_job(number: int) -> None:
    time.sleep(PAUSE_SECONDS)
    record(number)


job = app.task(run_job, name="job")


def produce() -> None:
    for number in itertools.count():
        try:
            job.apply_async([number], queue=HELD_QUEUE if number % 2 == 1 else None)
        # After a lost connection, kombu occasionally retries on a channel that it has closed, which raises AttributeError.
        except (OperationalError, RedisError, AttributeError) as error:
            print(f"job {number} was not acknowledged: {error!r}", file=sys.stderr)
        else:
            record(number)
        time.sleep(PAUSE_SECONDS)


def list_reserved() -> None:
    """Prints the jobs that a worker has taken and not acknowledged. Celery requeues them after its visibility timeout."""
    redis = app.connection().default_channel.client

    # kombu adds its key prefix to some commands, but not to HSCAN.
    for _tag, entry in redis.hscan_iter(f"{HASH_TAG}unacked"):
        message, _exchange, _routing_key = json.loads(entry)
        arguments, _keywords, _workflow = json.loads(base64.b64decode(message["body"]))
        print(arguments[0])


if __name__ == "__main__":
    commands = {"produce": produce, "list-reserved": list_reserved}
    commands[sys.argv[1]]()
