"""The Celery application of workers.py. See workers_libraries.py for its environment.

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
from redis import Redis, RedisError  # type: ignore[import-not-found]

HASH_TAG = os.environ.get("HASH_TAG", "")
PAUSE_SECONDS = float(os.environ["PAUSE_SECONDS"])

app = Celery(broker=os.environ["SERVER_URL"])
if HASH_TAG:
    app.conf.broker_transport_options = {"global_keyprefix": HASH_TAG}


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
            job.delay(number)
        # After a lost connection, kombu occasionally retries on a channel that it has closed, which raises AttributeError.
        except (OperationalError, RedisError, AttributeError) as error:
            print(f"job {number} was not acknowledged: {error!r}", file=sys.stderr)
        else:
            record(number)
        time.sleep(PAUSE_SECONDS)


def list_reserved() -> None:
    """Prints the jobs that a worker has taken and not acknowledged. Celery requeues them after its visibility timeout."""
    redis = Redis.from_url(os.environ["SERVER_URL"])

    for _tag, entry in redis.hscan_iter(f"{HASH_TAG}unacked"):
        message, _exchange, _routing_key = json.loads(entry)
        arguments, _keywords, _workflow = json.loads(base64.b64decode(message["body"]))
        print(arguments[0])


if __name__ == "__main__":
    commands = {"produce": produce, "list-reserved": list_reserved}
    commands[sys.argv[1]]()
